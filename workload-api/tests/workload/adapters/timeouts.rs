//! The server's limits for clients that stall.

use std::time::Duration;

use axum::{Extension, Router};
use mintmark_workload_api::adapters::Retiring;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::{HOUR, app, setup, skip, soon};

/// The last bytes that each client sends.
const STALLS: [&[u8]; 6] = [
    b"",
    b"GET /port HT",
    b"GET /port HTTP/1.1\r\n\r\n",
    b"PRI * HT",
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    // The preface, empty settings, and a request for `/`.
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x03\x01\x05\0\0\0\x01\x82\x87\x84",
];

#[tokio::test]
async fn a_stalled_client_is_disconnected_and_cannot_block_a_shutdown() {
    for (shutdown_after, expected) in [(HOUR, 110..250), (Duration::from_secs(10), 5..40)] {
        for bytes in STALLS {
            let (_, web, client) = setup().await;
            let server = web.tls.bind("127.0.0.1:0").await.unwrap();
            let mut connection = client.tls.connect(server.local_addr()).await.unwrap();
            let signal = tokio::time::sleep(shutdown_after);
            let serving = tokio::spawn(server.serve_with_shutdown(app(), signal));
            connection.write_all(bytes).await.unwrap();

            tokio::time::pause();
            let start = Instant::now();
            // Small steps keep the clock from jumping ahead of the socket.
            let step = Duration::from_millis(500);
            while timeout(step, connection.read_to_end(&mut Vec::new()))
                .await
                .is_err()
            {}
            let seconds = start.elapsed().as_secs();
            assert!(
                expected.contains(&seconds),
                "{seconds} s for {}",
                bytes.escape_ascii()
            );
            assert_eq!(timeout(step, serving).await.is_ok(), shutdown_after < HOUR);
            tokio::time::resume();
        }
    }
}

#[tokio::test]
async fn a_handler_gets_notice_and_its_caller_gets_unavailable() {
    for is_shutdown in [true, false] {
        let ([_, new], web, client) = setup().await;
        let (sender, mut calls) = mpsc::unbounded_channel();
        let hanging = Router::new().fallback(move |Extension::<Retiring>(retiring)| {
            sender.send(retiring).unwrap();
            std::future::pending::<()>()
        });
        let server = web
            .tls
            .bind("127.0.0.1:0")
            .await
            .unwrap()
            .shutdown_timeout(Some(Duration::from_millis(50)));
        let url = format!("https://{}", server.local_addr());
        let stop = CancellationToken::new();
        tokio::spawn(server.serve_with_shutdown(hanging, stop.clone().cancelled_owned()));
        let mut grpc = HealthClient::new(client.tls.channel(&url).unwrap());
        let call = tokio::spawn(async move { grpc.check(HealthCheckRequest::default()).await });
        let retiring = calls.recv().await.unwrap();

        // A quiet call is not idle while its client responds to pings.
        for _ in 0..3 {
            skip(Duration::from_mins(2)).await;
            for _ in 0..5 {
                timeout(Duration::from_millis(1), retiring.wait())
                    .await
                    .unwrap_err();
            }
        }
        assert!(!call.is_finished());

        if is_shutdown {
            stop.cancel();
        } else {
            web.update(&new, &[&new], HOUR).await;
        }
        soon(retiring.wait()).await;
        let status = soon(call).await.unwrap().unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}");
    }
}
