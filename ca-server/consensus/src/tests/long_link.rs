//! A TCP connection over a long distance: delayed, and stalled by retransmissions.

#![allow(clippy::disallowed_methods, reason = "the relay ends with its streams")]

use std::time::Duration;

use mintmark_runtime::network::BoxStream;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::Instant;

pub const ROUND_TRIP: Duration = Duration::from_millis(300);
const SEGMENT_LEN: usize = 1460;
const LOSS: f64 = 0.01;
/// Linux's retransmission timeout at this round trip.
const RETRANSMISSION: Duration = Duration::from_millis(500);

/// Puts the link between the caller and `far_end`, after the time that TCP's handshake takes.
pub async fn connect(far_end: BoxStream, seed: u64) -> BoxStream {
    tokio::time::sleep(ROUND_TRIP).await;
    let (near_end, relay) = tokio::io::duplex(64 * 1024);
    let (from_near, to_near) = tokio::io::split(relay);
    let (from_far, to_far) = tokio::io::split(far_end);
    tokio::spawn(carry(from_near, to_far, seed));
    tokio::spawn(carry(from_far, to_near, !seed));
    Box::new(near_end)
}

async fn carry(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, seed: u64) {
    let (sender, mut in_transit) = mpsc::channel(4096);
    let sending = async move {
        let mut draws = SmallRng::seed_from_u64(seed);
        let mut segment = [0; SEGMENT_LEN];
        while let Ok(length @ 1..) = from.read(&mut segment).await {
            let mut arrival = Instant::now() + ROUND_TRIP / 2;
            let mut timeout = RETRANSMISSION;
            while draws.gen_bool(LOSS) {
                arrival += timeout;
                timeout *= 2;
            }
            if sender
                .send((arrival, segment[..length].to_vec()))
                .await
                .is_err()
            {
                return;
            }
        }
    };
    let delivering = async move {
        while let Some((arrival, segment)) = in_transit.recv().await {
            tokio::time::sleep_until(arrival).await;
            if to.write_all(&segment).await.is_err() {
                return;
            }
        }
        let _ = to.shutdown().await;
    };
    tokio::join!(sending, delivering);
}
