//! Probes and limits, over a network in memory.
#![allow(clippy::unwrap_used, reason = "tests")]

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::drain::{DrainTrigger, drain};
use crate::network::{Address, Network as _};
use crate::testing::MemoryNetwork;

struct Running {
    network: MemoryNetwork,
    address: Address,
    tasks: Tasks,
    drain: DrainTrigger,
    metrics: ListenerMetrics,
}

async fn serve(make: impl FnOnce(DrainWatch) -> HttpServer) -> Running {
    let network = MemoryNetwork::new();
    let listener = network
        .listen(&Address::parse("127.0.0.1:0").unwrap())
        .await
        .unwrap();
    let address = Address::parse(&listener.local_address()).unwrap();
    let (tasks, (drain, watch)) = (Tasks::new(), drain());
    let server = make(watch.clone());
    let metrics = server.metrics.clone();
    let owner = tasks.clone();
    tasks.spawn("http", async move {
        server.serve(listener, &owner, watch).await;
    });
    Running {
        network,
        address,
        tasks,
        drain,
        metrics,
    }
}

impl Running {
    async fn connect(&self) -> BoxStream {
        self.network.connect(&self.address).await.unwrap()
    }

    /// The whole answer to one request on a connection of its own.
    async fn get(&self, path: &str) -> String {
        self.get_accepting(path, "*/*").await
    }

    async fn get_accepting(&self, path: &str, accept: &str) -> String {
        let mut stream = self.connect().await;
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: x\r\nAccept: {accept}\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }
}

#[tokio::test(start_paused = true)]
async fn probes_tell_life_readiness_and_numbers() {
    let readiness = Readiness::new();
    let gate = readiness.add_condition("leader");
    let metrics = Metrics::new("mintmark");
    let running = serve(|drain| HttpServer::new(probe_router(readiness, drain, metrics))).await;

    let live = running.get("/live").await;
    assert!(live.starts_with("HTTP/1.1 200 OK\r\n"), "{live}");
    assert!(!live.to_lowercase().contains("\r\ndate:"), "{live}");

    let ready = running.get("/ready").await;
    assert!(ready.starts_with("HTTP/1.1 503 "), "{ready}");
    assert!(
        ready.ends_with(r#"{"pending":["leader"],"status":"not ready"}"#),
        "{ready}"
    );
    gate.complete();
    let ready = running.get("/ready").await;
    assert!(ready.starts_with("HTTP/1.1 200 "), "{ready}");
    assert!(
        ready.ends_with(r#"{"pending":[],"status":"ready"}"#),
        "{ready}"
    );

    let text = running.get("/metrics").await;
    assert!(text.contains(metrics::PROMETHEUS_CONTENT_TYPE), "{text}");
    assert!(!text.contains("# EOF"), "{text}");
    let prometheus = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;q=0.3";
    let text = running.get_accepting("/metrics", prometheus).await;
    assert!(text.contains(metrics::OPEN_METRICS_CONTENT_TYPE), "{text}");
    assert!(text.contains("# EOF"), "{text}");
    assert!(running.get("/else").await.starts_with("HTTP/1.1 404 "));
    assert_eq!(running.metrics.accepted.get(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_draining_process_is_not_ready_and_ends_idle_connections() {
    let metrics = Metrics::new("mintmark");
    let running =
        serve(|drain| HttpServer::new(probe_router(Readiness::new(), drain, metrics))).await;
    let mut open = running.connect().await;
    open.write_all(b"GET /ready HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .unwrap();
    let mut start = [0; 12];
    open.read_exact(&mut start).await.unwrap();
    assert_eq!(&start, b"HTTP/1.1 200");
    running.drain.start(Duration::from_secs(30));
    let mut rest = String::new();
    open.read_to_string(&mut rest).await.unwrap();
    assert!(running.drain.wait_until_finished().await);
    running.tasks.wait_until_all_ended().await;
    assert!(running.network.connect(&running.address).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn slow_peers_and_slow_answers_are_given_up() {
    let slow = || async { std::future::pending::<()>().await };
    let router = Router::new().route("/slow", get(slow));
    let running = serve(|_| HttpServer::new(router)).await;
    let began = tokio::time::Instant::now();
    assert!(running.get("/slow").await.starts_with("HTTP/1.1 503 "));
    assert_eq!(began.elapsed(), Duration::from_secs(30));

    let mut silent = running.connect().await;
    silent.write_all(b"GET / HT").await.unwrap();
    let mut rest = String::new();
    let began = tokio::time::Instant::now();
    silent.read_to_string(&mut rest).await.unwrap();
    assert_eq!(began.elapsed(), Duration::from_secs(10));
}

#[tokio::test(start_paused = true)]
async fn a_panicking_handler_costs_one_connection() {
    async fn bad() -> &'static str {
        panic!("bad luck")
    }
    let router = Router::new()
        .route("/bad", get(bad))
        .route("/good", get(|| async { "good" }));
    let running = serve(|_| HttpServer::new(router)).await;
    assert_eq!(running.get("/bad").await, "");
    assert!(running.get("/good").await.ends_with("good"));
    assert_eq!(running.tasks.panic_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn handlers_know_who_connected_and_connections_are_bounded() {
    let who = |axum::Extension(info): axum::Extension<ConnectionInfo>| async move {
        info.peer.to_string()
    };
    let router = Router::new().route("/who", get(who));
    let running = serve(|_| {
        let mut server = HttpServer::new(router);
        server.limits.max_connections = 1;
        server
    })
    .await;
    assert!(running.get("/who").await.contains("127.0.0.1:"));
    let mut first = running.connect().await;
    first
        .write_all(b"GET /who HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .unwrap();
    let mut start = [0; 12];
    first.read_exact(&mut start).await.unwrap();
    let mut second = running.connect().await;
    let mut rest = Vec::new();
    second.read_to_end(&mut rest).await.unwrap();
    assert!(rest.is_empty(), "closed without an answer");
    assert_eq!(running.metrics.connections_refused("listener"), 1);
    drop(first);
}

#[tokio::test(start_paused = true)]
async fn an_address_that_takes_all_it_can_keeps_nobody_out() {
    let router = Router::new().route("/", get(|| async { "here" }));
    let running = serve(|_| {
        let mut server = HttpServer::new(router);
        server.limits.max_anonymous_connections_per_ip = 2;
        server
    })
    .await;
    let mut greedy = Vec::new();
    for _ in 0..3 {
        greedy.push(running.connect().await);
    }
    let mut rest = Vec::new();
    let refused = greedy.last_mut().unwrap().read_to_end(&mut rest).await;
    assert_eq!(refused.unwrap(), 0);
    assert_eq!(running.metrics.connections_refused("address"), 1);
    let neighbour = Running {
        network: running.network.from_address("192.0.2.1".parse().unwrap()),
        ..running
    };
    assert!(neighbour.get("/").await.ends_with("here"));
}

#[tokio::test(start_paused = true)]
async fn who_does_not_read_and_who_writes_without_end_are_given_up() {
    let router = Router::new().route("/", get(|| async { "x".repeat(1 << 20) }));
    let running = serve(|_| HttpServer::new(router)).await;
    let began = tokio::time::Instant::now();
    let mut deaf = running.connect().await;
    let request = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";
    deaf.write_all(request).await.unwrap();
    tokio::time::sleep(Duration::from_secs(599)).await;
    assert_eq!(running.metrics.open.get(), 1);
    tokio::time::sleep(Duration::from_secs(32)).await;
    assert_eq!(running.metrics.open.get(), 0);
    assert!(began.elapsed() < Duration::from_secs(640));

    let mut endless = running.connect().await;
    let began = tokio::time::Instant::now();
    let mut answer = String::new();
    endless.write_all(b"GET / HTTP/1.1\r\nX: ").await.unwrap();
    endless.write_all(&[b'x'; 32 * 1024]).await.unwrap();
    endless.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 431 "), "{answer}");
    assert_eq!(began.elapsed(), Duration::ZERO);
}
