//! A listener on a busy server.

use super::*;
use crate::tls::with_operator_priority;
use crate::work_queue::{Priority, QueueWaits, WorkQueue};

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).unwrap();
    [
        &[0, 0, length, kind, flags][..],
        &stream.to_be_bytes(),
        payload,
    ]
    .concat()
}

#[tokio::test(start_paused = true)]
async fn calls_that_were_cancelled_during_a_stall_do_not_close_the_connection() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const END_HEADERS: u8 = 4;
    const CANCEL: u32 = 8;
    /// `POST`, `http` and `/` from HPACK's static table.
    const REQUEST: &[u8] = &[0x83, 0x86, 0x84];
    let running = tcp(MemoryNetwork::new(), server()).await;
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    sent.extend(frame(SETTINGS, 0, 0, &[]));
    for stream in (1..200).step_by(2) {
        sent.extend(frame(HEADERS, END_HEADERS, stream, REQUEST));
        sent.extend(frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes()));
    }
    let mut stream = running.network.connect(&running.address()).await.unwrap();
    stream.write_all(&sent).await.unwrap();
    let mut received = Vec::new();
    let closed =
        tokio::time::timeout(Duration::from_secs(5), stream.read_to_end(&mut received)).await;
    assert!(closed.is_err(), "{}", String::from_utf8_lossy(&received));
}

#[tokio::test(start_paused = true)]
async fn only_a_slow_method_outlasts_the_default_deadline() {
    for (path, expected) in [("/test/slow", "0"), ("/test/who", "4")] {
        let limits = GrpcLimits {
            default_deadline: Some(Duration::from_secs(1)),
            slow_methods: vec![(path, Duration::from_secs(5))],
            ..GrpcLimits::default()
        };
        let running = tcp(MemoryNetwork::new(), server().with_limits(limits)).await;
        assert_eq!(
            running.raw_call("slow", None).await["grpc-status"],
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_operator_connects_ahead_of_a_fleet_that_waits_in_the_shared_queue() {
    let pki = TestCa::new();
    let config = pki.server_config("localhost");
    let queue = WorkQueue::new(QueueWaits::default());
    let mut server = server().with_tls(Arc::new(move || Arc::clone(&config)));
    server.limits.connections.work_queue = Some(queue.clone());
    let running = tcp(MemoryNetwork::new(), server).await;
    let connects = async |config: Arc<rustls::ClientConfig>| {
        tokio::time::sleep(Duration::from_millis(1)).await;
        let source: crate::tls::ClientConfigSource = Arc::new(move || Arc::clone(&config));
        let channel = running.tls_channel(Some(source), ChannelOptions::default());
        let call = channel.oneshot(request("who", None));
        matches!(
            tokio::time::timeout(Duration::from_secs(2), call).await,
            Ok(Ok(_))
        )
    };
    let fleet = (0..100).map(async |node| {
        let _slot = queue
            .admit(Priority::Handshake, &format!("{node}"), 8)
            .await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    });
    let operator = with_operator_priority(Arc::unwrap_or_clone(pki.client(None)));
    let (_, agent, operator) = tokio::join!(
        futures_util::future::join_all(fleet),
        connects(pki.client(None)),
        connects(Arc::new(operator)),
    );
    assert!(operator && !agent);
}
