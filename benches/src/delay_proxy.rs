//! A TCP proxy that emulates a wide-area link.
//!
//! A byte stream cannot lose data, so loss appears as it does to an application: the affected segment arrives after a
//! retransmission timeout, and holds up everything behind it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Linux retransmits this long after the round-trip time at the earliest.
const RETRANSMISSION_TIMEOUT_MIN: Duration = Duration::from_millis(200);
const SEGMENT_BYTES: usize = 1448;

#[derive(Debug, Clone, Copy, Default)]
pub struct Link {
    pub round_trip: Duration,
    /// Probability that a segment is lost.
    pub loss: f64,
}

impl Link {
    /// One-way delay of `bytes`, for a uniform `draw` between 0 and 1.
    fn delay(self, bytes: usize, draw: f64) -> Duration {
        let intact = (1.0 - self.loss).powf(bytes.div_ceil(SEGMENT_BYTES) as f64);
        match draw < intact {
            true => self.round_trip / 2,
            false => self.round_trip / 2 + self.round_trip + RETRANSMISSION_TIMEOUT_MIN,
        }
    }
}

/// Forwards connections to `target` under the current conditions of `link`, until the future is dropped.
pub async fn serve(listener: TcpListener, target: SocketAddr, link: watch::Receiver<Link>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        connections.spawn(relay(client, target, link.clone()));
    }
}

async fn relay(
    mut client: TcpStream,
    target: SocketAddr,
    link: watch::Receiver<Link>,
) -> io::Result<()> {
    // The TCP handshake takes one round trip.
    let round_trip = link.borrow().round_trip;
    tokio::time::sleep(round_trip).await;
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::try_join!(
        forward(from_client, to_server, &link),
        forward(from_server, to_client, &link)
    )?;
    Ok(())
}

async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    link: &watch::Receiver<Link>,
) -> io::Result<()> {
    let (queue, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(1024);
    let read = async move {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let due = Instant::now() + link.borrow().delay(length, rand::random());
            if queue.send((due, buffer[..length].to_vec())).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    let write = async move {
        while let Some((due, bytes)) = in_flight.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAR: Link = Link {
        round_trip: Duration::from_millis(300),
        loss: 0.0,
    };

    #[test]
    fn longer_messages_are_more_likely_to_wait_for_a_retransmission() {
        let lossy = Link { loss: 0.01, ..FAR };
        assert_eq!(lossy.delay(100, 0.95), Duration::from_millis(150));
        assert_eq!(lossy.delay(100, 0.995), Duration::from_millis(650));
        assert_eq!(lossy.delay(60_000, 0.95), Duration::from_millis(650));
    }

    #[tokio::test(start_paused = true)]
    async fn delays_of_consecutive_messages_overlap() {
        let (_conditions, link) = watch::channel(FAR);
        let (mut sender, from) = tokio::io::duplex(64);
        let (to, mut receiver) = tokio::io::duplex(64);
        let started = Instant::now();
        let send = async move {
            sender.write_all(b"a").await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
            sender.write_all(b"b").await.unwrap();
        };
        let (forwarded, ()) = tokio::join!(forward(from, to, &link), send);
        forwarded.unwrap();
        assert_eq!(started.elapsed(), Duration::from_millis(160));
        let mut received = String::new();
        receiver.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "ab");
    }
}
