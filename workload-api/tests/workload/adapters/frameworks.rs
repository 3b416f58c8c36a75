//! Each test runs against an adapter and against plain tonic, axum or reqwest, with the same expectations.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::response::Response;
use axum::routing::get;
use http::{HeaderMap, Method, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mintmark_workload_api::{Connection, Listener, MutualTls, rustls};
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_rustls::LazyConfigAcceptor;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, ServiceExt as _, service_fn};

use super::{app, setup, skip, soon};

const ANY_PORT: &str = "127.0.0.1:0";

type GrpcService = BoxCloneSyncService<http::Request<Body>, Response, BoxError>;
type HttpClient = BoxCloneSyncService<reqwest::Request, reqwest::Response, BoxError>;

#[derive(Clone, Copy, PartialEq)]
enum Stack {
    Plain,
    Adapter,
}

macro_rules! on_both_stacks {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            #[tokio::test]
            async fn plain() {
                Box::pin(super::$test(super::Stack::Plain)).await;
            }

            #[tokio::test]
            async fn adapter() {
                Box::pin(super::$test(super::Stack::Adapter)).await;
            }
        }
    )*};
}

on_both_stacks!(
    a_call_is_served_beside_300_streams,
    the_error_of_a_layer_becomes_a_status,
    the_shorter_of_the_callers_and_the_servers_timeouts_applies,
    a_slow_request_outlasts_idle_timeouts_and_a_shutdown,
    http_statuses_and_default_headers_arrive,
    an_http_client_closes_a_connection_after_90_idle_seconds,
    an_http_client_sends_the_host_name_and_tcp_keep_alives,
    a_channel_applies_its_tcp_keep_alive_options,
);

struct AxumListener(Listener);

impl axum::serve::Listener for AxumListener {
    type Io = Connection;
    type Addr = ();

    async fn accept(&mut self) -> (Connection, ()) {
        (self.0.accept().await.unwrap(), ())
    }

    fn local_addr(&self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Stack {
    async fn serve_grpc(self, tls: &MutualTls, service: GrpcService) -> SocketAddr {
        let timeout = Duration::from_mins(1);
        if self == Self::Plain {
            let listener = tls.listen(ANY_PORT).await.unwrap();
            let address = listener.local_addr();
            let server = tonic::transport::Server::builder().timeout(timeout);
            tokio::spawn(server.serve_with_incoming(service, listener));
            return address;
        }
        let server = tls.bind(ANY_PORT).await.unwrap();
        let address = server.local_addr();
        let limited = tower::timeout::Timeout::new(service, timeout)
            .map_request(|request: http::Request<hyper::body::Incoming>| request.map(Body::new));
        tokio::spawn(server.serve(limited));
        address
    }

    async fn serve_http(
        self,
        tls: &MutualTls,
        app: Router,
        stop: CancellationToken,
    ) -> (SocketAddr, JoinHandle<()>) {
        let signal = stop.cancelled_owned();
        if self == Self::Plain {
            let listener = tls.listen(ANY_PORT).await.unwrap();
            let address = listener.local_addr();
            let server = axum::serve(AxumListener(listener), app).with_graceful_shutdown(signal);
            return (address, tokio::spawn(async { server.await.unwrap() }));
        }
        let server = tls.bind(ANY_PORT).await.unwrap();
        (
            server.local_addr(),
            tokio::spawn(server.serve_with_shutdown(app, signal)),
        )
    }

    fn http_client(self, tls: &MutualTls) -> HttpClient {
        if self == Self::Adapter {
            return HttpClient::new(tls.http_client().unwrap().map_err(BoxError::from));
        }
        let builder = reqwest::Client::builder()
            .no_proxy()
            .tls_backend_preconfigured(tls.client_config().unwrap());
        HttpClient::new(builder.build().unwrap().map_err(BoxError::from))
    }
}

fn send(
    client: &HttpClient,
    target: impl std::fmt::Display,
) -> JoinHandle<Result<reqwest::Response, BoxError>> {
    let url = format!("https://{target}").parse().unwrap();
    tokio::spawn(
        client
            .clone()
            .oneshot(reqwest::Request::new(Method::GET, url)),
    )
}

async fn a_call_is_served_beside_300_streams(stack: Stack) {
    let (_, server, client) = setup().await;
    let service = GrpcService::new(app().into_service::<Body>().map_err(BoxError::from));
    let address = stack.serve_grpc(&server.tls, service).await;
    let mut grpc = HealthClient::new(client.tls.channel(&format!("https://{address}")).unwrap());
    let mut streams = Vec::new();
    for _ in 0..300 {
        streams.push(
            soon(grpc.watch(HealthCheckRequest::default()))
                .await
                .unwrap(),
        );
    }
    soon(grpc.check(HealthCheckRequest::default()))
        .await
        .unwrap();
}

fn failing(error: fn() -> BoxError) -> GrpcService {
    GrpcService::new(service_fn(move |_| std::future::ready(Err(error()))))
}

async fn the_error_of_a_layer_becomes_a_status(stack: Stack) {
    let (_, server, client) = setup().await;
    for (service, code) in [
        (failing(|| Status::not_found("").into()), Code::NotFound),
        (failing(|| Status::unknown("").into()), Code::Unknown),
        (
            failing(|| tower::load_shed::error::Overloaded::new().into()),
            Code::ResourceExhausted,
        ),
        (failing(|| "not a status".into()), Code::Internal),
    ] {
        let address = stack.serve_grpc(&server.tls, service).await;
        let mut grpc =
            HealthClient::new(client.tls.channel(&format!("https://{address}")).unwrap());
        let status = grpc.check(HealthCheckRequest::default()).await.unwrap_err();
        assert_eq!(status.code(), code, "{status:?}");
        // An HTTP client must not get the 200 OK that carries a status.
        send(&stack.http_client(&client.tls), address)
            .await
            .unwrap()
            .unwrap_err();
    }
}

async fn the_shorter_of_the_callers_and_the_servers_timeouts_applies(stack: Stack) {
    let (_, server, client) = setup().await;
    let started = Arc::new(Notify::new());
    let notify = Arc::clone(&started);
    let hanging = service_fn(move |_| {
        notify.notify_one();
        pending()
    });
    let address = stack
        .serve_grpc(&server.tls, GrpcService::new(hanging))
        .await;
    // tonic's client would enforce the deadline itself.
    let io = TokioIo::new(client.tls.connect(address).await.unwrap());
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
        .await
        .unwrap();
    tokio::spawn(connection);
    for (header, seconds) in [
        ("30S", 30),
        ("30000m", 30),
        ("30000000u", 30),
        ("2M", 60),
        ("99999999H", 60),
        ("", 60),
        ("-1S", 60),
        ("1", 60),
    ] {
        let request = http::Request::post(format!("https://{address}"))
            .header("content-type", "application/grpc")
            .header("grpc-timeout", header);
        let mut response = Box::pin(sender.send_request(request.body(String::new()).unwrap()));
        started.notified().await;
        skip(Duration::from_secs(seconds - 10)).await;
        tokio::time::timeout(Duration::from_millis(10), &mut response)
            .await
            .expect_err(header);
        skip(Duration::from_secs(10)).await;
        let status = Status::from_header_map(soon(response).await.unwrap().headers());
        assert_eq!(status.unwrap().code(), Code::Cancelled, "{header}");
    }
}

async fn a_slow_request_outlasts_idle_timeouts_and_a_shutdown(stack: Stack) {
    let (_, server, client) = setup().await;
    let started = Arc::new(Notify::new());
    let notify = Arc::clone(&started);
    let slow = Router::new().fallback(move || {
        notify.notify_one();
        tokio::time::sleep(Duration::from_secs(610))
    });
    let stop = CancellationToken::new();
    let (address, serving) = stack.serve_http(&server.tls, slow, stop.clone()).await;
    let response = send(&stack.http_client(&client.tls), address);
    started.notified().await;
    skip(Duration::from_secs(600)).await;
    stop.cancel();
    tokio::task::yield_now().await;
    assert!(!serving.is_finished());
    skip(Duration::from_secs(10)).await;
    assert_eq!(soon(response).await.unwrap().unwrap().status(), 200);
    soon(serving).await.unwrap();
}

async fn http_statuses_and_default_headers_arrive(stack: Stack) {
    let (_, server, client) = setup().await;
    let busy = async |headers: HeaderMap| {
        (
            StatusCode::TOO_MANY_REQUESTS,
            headers["accept"].as_bytes().to_vec(),
        )
    };
    let routes = app().route("/busy", get(busy));
    let (address, _) = stack
        .serve_http(&server.tls, routes, CancellationToken::new())
        .await;
    let http = stack.http_client(&client.tls);
    assert_eq!(send(&http, address).await.unwrap().unwrap().status(), 405);
    let response = send(&http, format!("{address}/busy"))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(response.status(), 429);
    assert_eq!(response.text().await.unwrap(), "*/*");
}

async fn an_http_client_closes_a_connection_after_90_idle_seconds(stack: Stack) {
    let (_, server, client) = setup().await;
    let mut listener = server.tls.listen(ANY_PORT).await.unwrap();
    let http = stack.http_client(&client.tls);
    let response = send(&http, listener.local_addr());
    let mut connection = listener.accept().await.unwrap();
    assert_ne!(connection.read(&mut [0; 1024]).await.unwrap(), 0);
    connection
        .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
        .await
        .unwrap();
    response.await.unwrap().unwrap();
    skip(Duration::from_secs(80)).await;
    tokio::time::timeout(Duration::from_millis(10), connection.read_u8())
        .await
        .unwrap_err();
    skip(Duration::from_secs(101)).await;
    soon(connection.read_u8()).await.unwrap_err();
}

/// Reads options of this process's socket that is connected to `listener`. No client exposes its sockets.
#[expect(unsafe_code, reason = "only a raw descriptor reaches the socket")]
fn client_keep_alive(listener: &TcpListener) -> (u64, u64, u32, Option<Duration>) {
    let options = std::fs::read_dir("/proc/self/fd")
        .unwrap()
        .find_map(|entry| {
            let number = entry.ok()?.file_name().to_str()?.parse().ok()?;
            // SAFETY: the descriptor is only queried, which fails harmlessly if another test has closed it.
            let descriptor = unsafe { std::os::fd::BorrowedFd::borrow_raw(number) };
            let socket = SockRef::from(&descriptor);
            let is_client =
                socket.peer_addr().ok()?.as_socket()?.port() == listener.local_addr().ok()?.port();
            (is_client && socket.keepalive().unwrap()).then(|| {
                (
                    socket.tcp_keepalive_time().unwrap().as_secs(),
                    socket.tcp_keepalive_interval().unwrap().as_secs(),
                    socket.tcp_keepalive_retries().unwrap(),
                    socket.tcp_user_timeout().unwrap(),
                )
            })
        });
    options.expect("the client enables keep-alive")
}

async fn an_http_client_sends_the_host_name_and_tcp_keep_alives(stack: Stack) {
    let (_, _, client) = setup().await;
    for (host, name) in [
        ("localhost", Some("localhost")),
        ("127.0.0.1", None),
        ("[::ffff:127.0.0.1]", None),
    ] {
        let listener = TcpListener::bind(ANY_PORT).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        send(&stack.http_client(&client.tls), format!("{host}:{port}"));
        let (stream, _) = soon(listener.accept()).await.unwrap();
        let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream)
            .await
            .unwrap();
        assert_eq!(start.client_hello().server_name(), name);
        assert_eq!(
            client_keep_alive(&listener),
            (15, 15, 3, Some(Duration::from_secs(30)))
        );
    }
}

async fn a_channel_applies_its_tcp_keep_alive_options(stack: Stack) {
    let (_, _, client) = setup().await;
    let listener = TcpListener::bind(ANY_PORT).await.unwrap();
    let address = listener.local_addr().unwrap();
    let configure = |endpoint: Endpoint| {
        endpoint
            .tcp_keepalive(Some(Duration::from_secs(7)))
            .tcp_keepalive_interval(Some(Duration::from_secs(6)))
            .tcp_keepalive_retries(Some(5))
    };
    let request = http::Request::new(Body::empty());
    if stack == Stack::Plain {
        let endpoint = configure(format!("http://{address}").parse().unwrap());
        tokio::spawn(endpoint.connect_lazy().oneshot(request));
    } else {
        let channel = client
            .tls
            .channel_with(&format!("https://{address}"), configure);
        tokio::spawn(channel.unwrap().oneshot(request));
    }
    let _accepted = soon(listener.accept()).await.unwrap();
    assert_eq!(client_keep_alive(&listener), (7, 6, 5, None));
}
