//! Clients that speak HTTP/1.1 to a gRPC listener.

use super::*;

/// All that a server answers to a request of HTTP/1.1.
async fn ask(running: &Running) -> String {
    let mut stream = running.network.connect(&running.address()).await.unwrap();
    let request = b"GET /who HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer).await;
    answer
}

#[tokio::test(start_paused = true)]
async fn http1_is_served_only_where_something_is_offered_for_it() {
    let running = tcp(MemoryNetwork::new(), server()).await;
    assert_eq!(ask(&running).await, "");
    assert_eq!(running.metrics.handshakes_failed.get(), 1);

    let peer = async |info: axum::Extension<ConnectionInfo>| info.peer.to_string();
    let router = Router::new().route("/who", axum::routing::get(peer));
    let running = tcp(MemoryNetwork::new(), server().with_http1(router)).await;
    let answer = ask(&running).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert!(answer.ends_with(|c: char| c.is_ascii_digit()), "{answer}");
    // The services go on beside it.
    assert!(call(&running.channel(), "who").await.is_ok());
    assert_eq!(running.metrics.handshakes_failed.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_of_http1_gives_up_its_place() {
    let router = Router::new();
    let running = tcp(MemoryNetwork::new(), server().with_http1(router)).await;
    let mut stream = running.network.connect(&running.address()).await.unwrap();
    stream.write_all(b"GET /").await.unwrap();
    let began = tokio::time::Instant::now();
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    assert!(began.elapsed() <= ConnectionLimits::default().handshake_timeout * 2);
    running.drain.start(Duration::ZERO);
    running.tasks.wait_until_all_ended().await;
    assert_eq!(running.metrics.open.get(), 0);
}
