//! Tests the limits on a listener's memory and connection slots: each limit is enforced, and
//! legitimate clients are unaffected.

use std::net::{IpAddr, Ipv4Addr};

use bytes::{Buf as _, BufMut as _, BytesMut};
use http_body_util::StreamBody;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::codec::{DecodeBuf, Decoder};

use super::*;

/// A service that returns the length of a message.
struct Lengths;

impl Decoder for Lengths {
    type Item = usize;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<usize>, Status> {
        let length = message.remaining();
        message.advance(length);
        Ok(Some(length))
    }
}

/// The largest message of the services here, as on a server's API.
const SERVICE_MAX: usize = 4 * 1024 * 1024;

fn messages(request: Request<axum::body::Body>) -> Streaming<usize> {
    Streaming::new_request(Lengths, request.into_body(), None, Some(SERVICE_MAX))
}

/// A call with one message, whose length is answered.
async fn measure(request: Request<axum::body::Body>) -> Response<axum::body::Body> {
    let mut response = Response::new(axum::body::Body::empty());
    match messages(request).message().await {
        Ok(length) => {
            let headers = response.headers_mut();
            headers.insert("grpc-status", "0".parse().unwrap());
            headers.insert("length", length.unwrap_or_default().into());
            response
        }
        Err(status) => status.into_http(),
    }
}

/// A stream that answers each message by a byte, and ends with the first error.
async fn follow(request: Request<axum::body::Body>) -> Response<axum::body::Body> {
    let answers = futures_util::stream::unfold(messages(request), async |mut messages| {
        match messages.message().await {
            Ok(Some(_)) => Some((Ok::<_, Status>(Bytes::from_static(b".")), messages)),
            Ok(None) => None,
            Err(status) => Some((Err(status), messages)),
        }
    });
    Response::new(axum::body::Body::from_stream(answers))
}

/// As large as an answer may be that the clients here do not read.
const ANSWER: usize = 4 * 1024 * 1024;

/// A large answer in one part.
async fn large() -> Response<axum::body::Body> {
    let mut response = Response::new(axum::body::Body::from(vec![7; ANSWER]));
    response
        .headers_mut()
        .insert("grpc-status", "0".parse().unwrap());
    response
}

struct Secured {
    running: Running,
    network: MemoryNetwork,
    pki: TestCa,
}

async fn secured(change: impl FnOnce(&mut GrpcLimits)) -> Secured {
    let router = Router::new()
        .route("/test/who", post(who))
        .route("/test/measure", post(measure))
        .route("/test/follow", post(follow))
        .route("/test/large", post(large));
    let pki = TestCa::new();
    let config = pki.server_config("localhost");
    let mut server = GrpcServer::new(router.into(), Arc::new(SeededEntropy::new(1)))
        .with_tls(Arc::new(move || Arc::clone(&config)));
    change(&mut server.limits);
    let network = MemoryNetwork::new();
    let running = tcp(network.clone(), server).await;
    Secured {
        running,
        network,
        pki,
    }
}

impl Secured {
    /// A connection of its own, from this address, with a certificate if there is a name.
    fn client(&self, from: u8, name: Option<&str>) -> Channel {
        let config = self.pki.client(name);
        let target = DialTarget::Tcp {
            address: Address::new("localhost", self.running.address().port()).unwrap(),
            tls: Some(Arc::new(move || Arc::clone(&config))),
        };
        let from = IpAddr::V4(Ipv4Addr::new(192, 0, 2, from));
        let options = ChannelOptions {
            response_timeout: Duration::from_secs(7200),
            ..ChannelOptions::default()
        };
        create_channel(Arc::new(self.network.from_address(from)), target, options)
    }

    fn refused(&self, reason: &'static str) -> u64 {
        self.running.metrics.requests_refused(reason)
    }
}

/// Builds a partial message that declares `length` bytes and contains `now` of them.
fn message(length: usize, now: usize) -> Bytes {
    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).unwrap());
    bytes.put_bytes(7, now);
    bytes.freeze()
}

fn whole(length: usize) -> Bytes {
    message(length, length)
}

/// A request whose body is sent by and by.
fn sending(method: &str) -> (mpsc::Sender<Bytes>, Request<Body>) {
    let (sender, parts) = mpsc::channel(1);
    let parts = tokio_stream::StreamExt::map(ReceiverStream::new(parts), |bytes| {
        Ok::<_, Status>(http_body::Frame::data(bytes))
    });
    let request = request(method, None).map(|_| Body::new(StreamBody::new(parts)));
    (sender, request)
}

/// The answer to a request with these bytes; the body does not end.
async fn ask(channel: &Channel, method: &str, bytes: Bytes) -> Result<HeaderMap, Status> {
    let (sender, request) = sending(method);
    sender.send(bytes).await.unwrap();
    let answer = answer(channel, request).await;
    drop(sender);
    answer
}

async fn answer(channel: &Channel, request: Request<Body>) -> Result<HeaderMap, Status> {
    let response = channel.clone().oneshot(request).await;
    let response = response.map_err(|error| Status::from_error(Box::new(error)))?;
    let (parts, body) = response.into_parts();
    body.collect().await?;
    match Status::from_header_map(&parts.headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(parts.headers),
    }
}

/// Waits for the next byte of an open stream.
async fn next(body: &mut Body) -> Option<Result<Bytes, Status>> {
    let frame = body.frame().await?;
    Some(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

#[tokio::test(start_paused = true)]
async fn only_a_client_with_a_certificate_sends_large_messages() {
    let server = secured(|_| {}).await;
    let (stranger, agent) = (server.client(1, None), server.client(1, Some("agent")));
    let small = ask(&stranger, "measure", whole(100 * 1024)).await.unwrap();
    assert_eq!(small["length"], "102400");
    let large = ask(&stranger, "measure", message(100 * 1024 + 1, 0)).await;
    assert_eq!(code(large), Code::OutOfRange);
    assert_eq!(server.refused("too_large"), 1);
    let large = ask(&agent, "measure", whole(SERVICE_MAX)).await.unwrap();
    assert_eq!(large["length"], SERVICE_MAX.to_string().as_str());
    // The service enforces its own size limit.
    let larger = ask(&agent, "measure", message(SERVICE_MAX + 1, 0)).await;
    assert_eq!(code(larger), Code::OutOfRange);
    assert_eq!(server.refused("too_large"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_message_that_does_not_end_is_given_up() {
    let server = secured(|limits| limits.default_deadline = None).await;
    for (name, seconds) in [(None, 10), (Some("agent"), 30)] {
        let client = server.client(1, name);
        for begun in [
            Bytes::new(),
            Bytes::from_static(&[0, 0]),
            message(9000, 8999),
        ] {
            let began = Instant::now();
            let unfinished = ask(&client, "measure", begun).await;
            assert_eq!(code(unfinished), Code::DeadlineExceeded, "{name:?}");
            assert_eq!(began.elapsed().as_secs(), seconds, "{name:?}");
        }
    }
    assert_eq!(server.refused("too_slow"), 6);
}

#[tokio::test(start_paused = true)]
async fn a_stream_may_be_silent_between_messages_but_not_within_one() {
    let server = secured(|_| {}).await;
    let agent = server.client(1, Some("agent"));
    let (sender, request) = sending("follow");
    sender.send(whole(100)).await.unwrap();
    let response = agent.clone().oneshot(request).await.unwrap();
    let mut answers = response.into_body();
    assert_eq!(next(&mut answers).await.unwrap().unwrap(), ".");
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_secs(3600)).await;
        sender.send(whole(0)).await.unwrap();
        assert_eq!(next(&mut answers).await.unwrap().unwrap(), ".");
    }
    tokio::time::sleep(Duration::from_secs(3600)).await;
    let began = Instant::now();
    sender.send(message(100, 99)).await.unwrap();
    let end = next(&mut answers).await;
    assert!(!matches!(end, Some(Ok(_))), "{end:?}");
    assert_eq!(began.elapsed().as_secs(), 30);
    assert_eq!(server.refused("too_slow"), 1);
    assert_eq!(server.running.metrics.accepted.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_large_request_that_comes_slowly_and_steadily_is_answered() {
    let server = secured(|_| {}).await;
    let agent = server.client(1, Some("agent"));
    let (sender, request) = sending("measure");
    let bytes = whole(SERVICE_MAX);
    let send = async {
        for part in bytes.chunks(bytes.len().div_ceil(25)) {
            tokio::time::sleep(Duration::from_secs(1)).await;
            sender.send(Bytes::copy_from_slice(part)).await.unwrap();
        }
    };
    let (answered, ()) = tokio::join!(answer(&agent, request), send);
    assert_eq!(
        answered.unwrap()["length"],
        SERVICE_MAX.to_string().as_str()
    );
}

#[tokio::test(start_paused = true)]
async fn what_one_client_has_under_way_is_bounded_and_costs_nobody_else() {
    let server = secured(|_| {}).await;
    let greedy = server.client(1, None);
    let tasks = &server.running.tasks;
    let (ended, mut refusals) = mpsc::channel(16);
    for _ in 0..6 {
        let (greedy, ended) = (greedy.clone(), ended.clone());
        tasks.spawn("unfinished", async move {
            let unfinished = ask(&greedy, "measure", message(100 * 1024, 50_000)).await;
            ended.send(code(unfinished)).await.unwrap();
        });
    }
    let began = Instant::now();
    // Four messages of 100 KiB fit into half a MiB, including the per-call overhead.
    for _ in 0..2 {
        assert_eq!(refusals.recv().await, Some(Code::ResourceExhausted));
    }
    assert!(began.elapsed() < Duration::from_secs(1));
    assert_eq!(server.refused("connection"), 2);
    for client in [server.client(1, None), server.client(1, Some("agent"))] {
        assert!(ask(&client, "measure", whole(100 * 1024)).await.is_ok());
    }
    for _ in 0..4 {
        assert_eq!(refusals.recv().await, Some(Code::DeadlineExceeded));
    }
    let later = ask(&greedy, "measure", whole(100 * 1024)).await;
    assert!(later.is_ok(), "what was given up is free again: {later:?}");
}

#[tokio::test(start_paused = true)]
async fn answers_that_nobody_reads_are_bounded_and_cost_nobody_else() {
    let server = secured(|limits| {
        limits.connections.max_request_bytes_per_client = 4 * ANSWER;
        limits.connections.max_request_bytes_per_connection = 4 * ANSWER;
    })
    .await;
    let greedy = server.client(1, Some("greedy"));
    let mut unread = Vec::new();
    for _ in 0..8 {
        unread.push(begin(&greedy, "large").await.unwrap());
    }
    // The per-call overhead leaves room for three complete messages.
    assert_eq!(server.refused("connection"), 5);
    let neighbour = server.client(1, Some("neighbour"));
    assert_eq!(code(call(&neighbour, "large").await), Code::Ok);
    let mut refused = 0;
    for response in unread {
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        match Status::from_header_map(&parts.headers) {
            Some(status) if status.code() != Code::Ok => {
                assert_eq!(status.code(), Code::ResourceExhausted);
                refused += 1;
            }
            _ => assert_eq!(bytes.len(), ANSWER),
        }
    }
    assert_eq!(refused, 5);
    assert_eq!(code(call(&greedy, "large").await), Code::Ok, "it reads now");
}

#[tokio::test(start_paused = true)]
async fn an_agent_makes_256_calls_at_one_time() {
    let server = secured(|_| {}).await;
    let agent = server.client(1, Some("agent"));
    let calls = (0..256).map(|_| ask(&agent, "measure", whole(64 * 1024)));
    for answered in futures_util::future::join_all(calls).await {
        assert_eq!(answered.unwrap()["length"], "65536");
    }
    assert_eq!(server.running.metrics.accepted.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stranger_without_calls_is_let_go_and_an_agent_is_not() {
    let server = secured(|_| {}).await;
    let metrics = &server.running.metrics;
    let address = Address::new("localhost", server.running.address().port()).unwrap();
    for (name, expected) in [(None, 0), (Some("agent"), 1)] {
        let stream = server.network.connect(&address).await.unwrap();
        let config = crate::tls::with_default_client_alpn(server.pki.client(name), ALPN_H2);
        let host = rustls_pki_types::ServerName::try_from("localhost").unwrap();
        let limit = Duration::from_secs(10);
        let secured = crate::tls::connect(stream, config, host, limit).await;
        let executor = TaskExecutor::new(server.running.tasks.clone(), "client");
        let stream = TokioIo::new(secured.unwrap().stream);
        let handshake = hyper::client::conn::http2::handshake::<_, _, Body>(executor, stream);
        let (_sender, connection) = handshake.await.unwrap();
        server.running.tasks.spawn("client", async {
            let _ = connection.await;
        });
        tokio::time::sleep(Duration::from_secs(9)).await;
        assert_eq!(metrics.open.get(), 1, "{name:?}");
        tokio::time::sleep(Duration::from_secs(600)).await;
        assert_eq!(metrics.open.get(), expected, "{name:?}");
    }
    assert_eq!(metrics.idle_connections_closed.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stranger_makes_several_calls_on_one_connection() {
    let server = secured(|_| {}).await;
    let metrics = &server.running.metrics;
    // As command lines do: a stream that stays open, and calls beside it, with pauses.
    let curious = server.client(1, None);
    let (sender, request) = sending("follow");
    sender.send(whole(10)).await.unwrap();
    let response = curious.clone().oneshot(request).await.unwrap();
    let mut answers = response.into_body();
    assert_eq!(next(&mut answers).await.unwrap().unwrap(), ".");
    for pause in [0, 50, 600] {
        tokio::time::sleep(Duration::from_secs(pause)).await;
        assert_eq!(code(call(&curious, "who").await), Code::Ok);
    }
    drop((sender, answers));
    tokio::time::sleep(Duration::from_secs(50)).await;
    assert_eq!(code(call(&curious, "who").await), Code::Ok);
    assert_eq!((metrics.accepted.get(), metrics.open.get()), (1, 1));
    tokio::time::sleep(Duration::from_secs(70)).await;
    assert_eq!(metrics.open.get(), 0);
    // A client that returns later is unaffected.
    assert_eq!(code(call(&curious, "who").await), Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn an_address_that_takes_all_it_can_keeps_nobody_out() {
    let server = secured(|limits| {
        limits.connections.max_anonymous_connections_per_ip = 3;
        limits.connections.max_anonymous_connections = 5;
    })
    .await;
    let metrics = &server.running.metrics;
    let mut greedy = Vec::new();
    for gets_in in [true, true, true, false] {
        let client = server.client(1, None);
        assert_eq!(call(&client, "who").await.is_ok(), gets_in);
        greedy.push(client);
    }
    assert!(metrics.connections_refused("address") > 0);
    // Agents at the same address, and unauthenticated callers at another, can still connect.
    let mut others = Vec::new();
    for name in ["one", "two", "three", "four", "five", "six"] {
        let agent = server.client(1, Some(name));
        assert_eq!(code(call(&agent, "who").await), Code::Ok, "{name}");
        others.push(agent);
    }
    let neighbour = server.client(2, None);
    assert_eq!(code(call(&neighbour, "who").await), Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn handshakes_that_are_never_finished_keep_nobody_out() {
    let server = secured(|limits| limits.connections.max_handshakes = 8).await;
    let address = server.running.address();
    let connect = |from: u8| {
        let from = IpAddr::V4(Ipv4Addr::new(192, 0, 2, from));
        let network = server.network.from_address(from);
        let address = address.clone();
        async move { network.connect(&address).await.unwrap() }
    };
    let mut silent = Vec::new();
    for _ in 0..6 {
        silent.push(connect(1).await);
    }
    let agent = server.client(2, Some("agent"));
    assert_eq!(code(call(&agent, "who").await), Code::Ok);
    let metrics = &server.running.metrics;
    assert_eq!(metrics.connections_refused("handshakes"), 2);
    // Those that hold the places give way long before their time is up.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let neighbour = server.client(1, Some("neighbour"));
    assert_eq!(code(call(&neighbour, "who").await), Code::Ok);
    assert_eq!(metrics.handshakes_failed.get(), 0);
}
