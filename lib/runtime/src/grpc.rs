//! Serves tonic services on any [`Listener`], and creates gRPC channels over any [`Network`](crate::network::Network).
//!
//! tonic's built-in server is not used, because it adds a `date` header from the real clock, which breaks replay in the
//! simulator, and because its TLS identity cannot be changed after construction.
//!
//! - Every call either has a deadline or is a stream with keep-alive probes.
//! - Memory use is bounded per client.
//! - A handler panic returns `INTERNAL` to one caller and does not stop the process.
//!
//! Services set their own message size limits and do their own authorization.

use std::convert::Infallible;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::TokioIo;
use mintmark_identity::entropy::{Entropy, draw_u64};
use tokio::sync::Notify;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt as _;

use self::close_policy::CloseCheck;
use self::coalesced_stream::CoalescedStream;
use self::deadline::CallDeadlines;
use self::keep_alive_timer::KeepAliveTimer;
use self::open_calls::OpenCalls;
use self::preface::{HttpVersion, detect_http_version};
use self::request_body::{CallMemoryReservation, MessageLimits, RequestBody};
use self::response_body::reserve_response_memory;
use crate::backoff::random_fraction;
use crate::drain::DrainWatch;
use crate::http::{Http1Service, REQUEST_TIMEOUT};
use crate::network::{BoxStream, ConnectionPeer, Listener};
use crate::serve::{
    ConnectionAdmission, ConnectionLifetime, ConnectionSlot, EstablishError, EstablishedConnection,
    accept_loop, establish_connection, serve_connection,
};
pub use crate::serve::{ConnectionCache, ConnectionInfo, ConnectionLimits, ListenerMetrics};
use crate::task::{TaskExecutor, Tasks, panic_message};
use crate::tls::ServerConfigSource;

pub mod authority_header;
mod channel;
mod close_policy;
mod coalesced_stream;
mod deadline;
mod filtered_stream;
mod hpack;
mod introspection;
mod keep_alive_timer;
mod open_calls;
mod preface;
mod request_body;
mod response_body;
pub mod status;

pub use self::channel::{
    ChannelOptions, DialTarget, NewTlsConnection, create_channel, single_connection_channel,
};
pub use self::close_policy::ClosePolicy;
pub use self::introspection::{ReflectionError, ServiceHealth, with_health, with_reflection};

/// Limits of one gRPC listener.
#[derive(Clone, Debug)]
pub struct GrpcLimits {
    /// Connection limits.
    pub connections: ConnectionLimits,
    /// Maximum concurrent calls per connection.
    pub max_concurrent_streams: u32,
    /// Interval between keep-alive probes of an idle TCP peer.
    pub keep_alive_interval: Duration,
    /// Timeout for a keep-alive probe.
    pub keep_alive_timeout: Duration,
    /// Deadline for the start of the response, for calls that do not set their own deadline.
    pub default_deadline: Option<Duration>,
    /// The paths of the methods that have another default deadline, with the deadline of each.
    pub slow_methods: Vec<(&'static str, Duration)>,
    /// Maximum size of the request headers, in bytes.
    pub max_header_list_size: u32,
    /// Timeout for receiving a complete request message. It runs from the start of the call for the first message, and
    /// from the first byte for later ones.
    pub message_timeout: Duration,
    /// Maximum bytes received on a connection but not yet read by a service. A small window limits throughput on
    /// high-latency links.
    pub flow_control_window_bytes: u32,
    /// Overrides for connections on which the client was asked for a certificate and presented none.
    pub anonymous_clients: AnonymousClientLimits,
}

/// Limits for clients that do not present a certificate on a listener that requests one. Legitimate requests from these
/// clients are small.
#[derive(Clone, Debug)]
pub struct AnonymousClientLimits {
    /// Maximum concurrent calls per connection.
    pub max_concurrent_streams: u32,
    /// Maximum size of the request headers, in bytes.
    pub max_header_list_size: u32,
    /// Maximum size of a message, in bytes.
    pub max_message_size: usize,
    /// The paths of the methods that accept larger messages, with the limit of each.
    pub large_methods: Vec<(&'static str, usize)>,
    /// Timeout for receiving a complete message.
    pub message_timeout: Duration,
    /// Time allowed before the first call.
    pub first_call_timeout: Duration,
    /// Idle time allowed between calls.
    pub between_calls_timeout: Duration,
}

impl Default for AnonymousClientLimits {
    fn default() -> Self {
        Self {
            max_concurrent_streams: 16,
            max_header_list_size: 8 * 1024,
            max_message_size: 100 * 1024,
            large_methods: Vec::new(),
            message_timeout: Duration::from_secs(10),
            first_call_timeout: Duration::from_secs(10),
            between_calls_timeout: Duration::from_secs(60),
        }
    }
}

impl Default for GrpcLimits {
    fn default() -> Self {
        Self {
            connections: ConnectionLimits::default(),
            max_concurrent_streams: 256,
            keep_alive_interval: Duration::from_secs(20),
            keep_alive_timeout: Duration::from_secs(10),
            default_deadline: Some(Duration::from_secs(30)),
            slow_methods: Vec::new(),
            max_header_list_size: 16 * 1024,
            message_timeout: Duration::from_secs(30),
            flow_control_window_bytes: 1024 * 1024,
            anonymous_clients: AnonymousClientLimits::default(),
        }
    }
}

/// The initial window of an HTTP/2 connection (RFC 9113 section 6.9.2), which cannot be reduced.
const WINDOW_MIN: u32 = 65_535;

/// The limits that apply to one connection.
struct ConnectionPolicy {
    max_concurrent_streams: u32,
    max_header_list_size: u32,
    flow_control_window_bytes: u32,
    messages: MessageLimits,
}

impl GrpcLimits {
    fn default_deadline_of(&self, path: &str) -> Option<Duration> {
        let slow = self.slow_methods.iter().find(|(method, _)| *method == path);
        slow.map(|(_, deadline)| *deadline)
            .or(self.default_deadline)
    }

    fn terms(&self, stranger: bool) -> ConnectionPolicy {
        let strangers = &self.anonymous_clients;
        if stranger {
            return ConnectionPolicy {
                max_concurrent_streams: strangers.max_concurrent_streams,
                max_header_list_size: strangers.max_header_list_size,
                flow_control_window_bytes: WINDOW_MIN,
                messages: MessageLimits {
                    max_size: strangers.max_message_size,
                    timeout: strangers.message_timeout,
                },
            };
        }
        ConnectionPolicy {
            max_concurrent_streams: self.max_concurrent_streams,
            max_header_list_size: self.max_header_list_size,
            flow_control_window_bytes: self.flow_control_window_bytes.max(WINDOW_MIN),
            messages: MessageLimits {
                // A larger message could never be buffered. Services set much lower limits.
                max_size: self.connections.max_request_bytes_per_connection / 2,
                timeout: self.message_timeout,
            },
        }
    }
}

/// A set of gRPC services, ready to be served on a listener.
pub struct GrpcServer {
    /// The gRPC services that this listener offers.
    pub routes: Routes,
    /// Serves HTTP/1.1 clients, which are otherwise rejected. TLS connections always use HTTP/2.
    pub http1_router: Option<axum::Router>,
    /// How many connections, calls and bytes callers may use.
    pub limits: GrpcLimits,
    /// TLS configuration, or `None` for plaintext (Unix sockets).
    pub tls: Option<ServerConfigSource>,
    /// Source of jitter for the maximum connection age.
    pub entropy: Arc<dyn Entropy>,
    /// Connection metrics.
    pub metrics: ListenerMetrics,
    /// Selects the calls after which the server sends GOAWAY.
    pub close_policy: Option<ClosePolicy>,
}

impl std::fmt::Debug for GrpcServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GrpcServer")
            .field("limits", &self.limits)
            .field("tls", &self.tls.is_some())
            .finish_non_exhaustive()
    }
}

/// State shared by all connections of a listener.
struct ListenerContext {
    keep_alive_timer: KeepAliveTimer,
    routes: Routes,
    http1_router: Option<axum::Router>,
    limits: GrpcLimits,
    tls: Option<ServerConfigSource>,
    entropy: Arc<dyn Entropy>,
    metrics: ListenerMetrics,
    close_policy: Option<ClosePolicy>,
    tasks: Tasks,
    drain: DrainWatch,
}

impl GrpcServer {
    /// Creates a server with default limits and no TLS.
    #[must_use]
    pub fn new(routes: Routes, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            routes,
            http1_router: None,
            limits: GrpcLimits::default(),
            tls: None,
            entropy,
            metrics: ListenerMetrics::default(),
            close_policy: None,
        }
    }

    /// Sets the limits.
    #[must_use]
    pub fn with_limits(mut self, limits: GrpcLimits) -> Self {
        self.limits = limits;
        self
    }

    /// Sets the router for HTTP/1.1 clients.
    #[must_use]
    pub fn with_http1(mut self, router: axum::Router) -> Self {
        self.http1_router = Some(router);
        self
    }

    /// Enables TLS. The source is called for each connection.
    #[must_use]
    pub fn with_tls(mut self, tls: ServerConfigSource) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Sets the connection metrics.
    #[must_use]
    pub fn with_metrics(mut self, metrics: ListenerMetrics) -> Self {
        self.metrics = metrics;
        self
    }

    /// Sets the policy for closing a connection after a call.
    #[must_use]
    pub fn with_close_policy(mut self, policy: ClosePolicy) -> Self {
        self.close_policy = Some(policy);
        self
    }

    /// Accepts connections until draining starts. Open connections keep running in `tasks`, hold a drain guard, and
    /// close when the drain ends.
    pub fn serve(
        self,
        mut listener: Box<dyn Listener>,
        tasks: &Tasks,
        drain: DrainWatch,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let admission =
                ConnectionAdmission::new(&self.limits.connections, self.metrics.clone());
            let shared = Arc::new(ListenerContext {
                keep_alive_timer: KeepAliveTimer::new(self.limits.keep_alive_interval),
                routes: self.routes.prepare(),
                http1_router: self.http1_router,
                limits: self.limits,
                tls: self.tls,
                entropy: self.entropy,
                metrics: self.metrics,
                close_policy: self.close_policy,
                tasks: tasks.clone(),
                drain: drain.clone(),
            });
            let handshake = shared.tls.is_some();
            accept_loop(
                &mut *listener,
                &admission,
                handshake,
                &drain,
                |stream, peer, place| {
                    let connection = Arc::clone(&shared).connection(stream, peer, place);
                    tasks.spawn_isolated("grpc connection", connection);
                },
            )
            .await;
        })
    }
}

/// How long a drain waits for the first bytes of a local client that has already connected.
const LOCAL_PREFACE_GRACE: Duration = Duration::from_secs(1);

/// ALPN name of HTTP/2.
pub(crate) const ALPN_H2: &[u8] = b"h2";

/// State shared by all calls on a connection.
struct Connection {
    info: ConnectionInfo,
    slot: Arc<ConnectionSlot>,
    messages: MessageLimits,
    /// Tracked only if the connection is to be closed when idle.
    calls: Option<OpenCalls>,
    close: Arc<Notify>,
}

impl ListenerContext {
    async fn connection(
        self: Arc<Self>,
        stream: BoxStream,
        peer: ConnectionPeer,
        slot: ConnectionSlot,
    ) {
        let name = peer.to_string();
        // A local client has no other server to turn to, so a drain still serves the request that it is about to send.
        let local_guard = peer.unix().map(|_| self.drain.guard());
        let abandoned = Box::pin(async {
            self.drain.wait_for_start().await;
            if local_guard.is_some() {
                tokio::time::sleep(LOCAL_PREFACE_GRACE).await;
            }
        });
        // Box the short-lived and rare phases, because a task's future stays as large as its largest state for the
        // task's whole lifetime.
        let established = tokio::select! {
            established = Box::pin(self.establish_connection(stream, peer, slot)) => established,
            () = abandoned => return,
        };
        match established {
            Ok((established, None)) => self.serve(established, &name).await,
            Ok((established, Some(router))) => {
                let service = Http1Service {
                    router,
                    request_timeout: REQUEST_TIMEOUT,
                    header_read_timeout: self.limits.connections.handshake_timeout,
                };
                Box::pin(service.serve(established, self.lifetime(), &name)).await;
            }
            Err(error) => error.count_and_log(&self.metrics, &name),
        }
    }

    /// Also returns the router if the client speaks HTTP/1.1.
    async fn establish_connection(
        &self,
        stream: BoxStream,
        peer: ConnectionPeer,
        slot: ConnectionSlot,
    ) -> Result<(EstablishedConnection, Option<axum::Router>), EstablishError> {
        let limit = self.limits.connections.handshake_timeout;
        let mut established =
            establish_connection(stream, peer, slot, self.tls.as_ref(), ALPN_H2, limit).await?;
        let (version, stream) = detect_http_version(established.stream, limit).await?;
        if version == HttpVersion::Http1 {
            let Some(router) = self.http1_router.clone() else {
                let message = "the peer does not speak HTTP/2";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message).into());
            };
            established.stream = stream;
            return Ok((established, Some(router)));
        }
        // Over TCP, the authority is the host that was dialled.
        established.stream = match established.info.peer {
            ConnectionPeer::Unix(_) => {
                authority_header::filter_authority(stream, self.limits.max_header_list_size)
            }
            ConnectionPeer::Tcp(_) => stream,
        };
        Ok((established, None))
    }

    /// This is not an `async fn`, so that the future does not capture the builder and the arguments.
    fn serve<'a>(
        self: &'a Arc<Self>,
        established: EstablishedConnection,
        name: &'a str,
    ) -> impl Future<Output = ()> + use<'a> {
        let EstablishedConnection {
            stream,
            info,
            slot: place,
        } = established;
        let is_strangers = place.is_anonymous();
        let terms = self.limits.terms(is_strangers);
        let executor = TaskExecutor::new(self.tasks.clone(), "grpc call");
        // The kernel closes the connection of a local peer that exits.
        let is_remote = matches!(info.peer, ConnectionPeer::Tcp(_));
        let mut builder = http2::Builder::new(executor);
        builder
            .timer(self.keep_alive_timer)
            .auto_date_header(false)
            .max_concurrent_streams(terms.max_concurrent_streams)
            // After a stall, every call may already have been cancelled. The default limit treats 20 of those as an
            // attack and closes the connection, which costs a handshake, or a Raft peer's link.
            .max_pending_accept_reset_streams(
                usize::try_from(terms.max_concurrent_streams)
                    .ok()
                    .filter(|_| !is_strangers),
            )
            .max_header_list_size(terms.max_header_list_size)
            .max_frame_size(authority_header::FRAME_SIZE_MAX)
            .initial_connection_window_size(terms.flow_control_window_bytes)
            .initial_stream_window_size(terms.flow_control_window_bytes)
            .keep_alive_interval(is_remote.then_some(self.limits.keep_alive_interval))
            .keep_alive_timeout(self.limits.keep_alive_timeout);
        let calls = is_strangers.then(OpenCalls::default);
        let close = Arc::new(Notify::new());
        let connection = Arc::new(Connection {
            info,
            slot: Arc::new(place),
            messages: terms.messages,
            calls: calls.clone(),
            close: Arc::clone(&close),
        });
        let shared = Arc::clone(self);
        let service = hyper::service::service_fn(move |request| {
            // Box the future so that it is freed when the response starts, since a streaming task keeps running after
            // that.
            Box::pin(Arc::clone(&shared).call(Arc::clone(&connection), request))
        });
        let stream = CoalescedStream::new(stream);
        // Box the connection, because otherwise every future that it is moved through would reserve space for a copy.
        let connection = Box::new(builder.serve_connection(TokioIo::new(stream.clone()), service));
        async move {
            let served = pin!(serve_connection(
                connection,
                |connection| Pin::new(&mut **connection.get_mut()).graceful_shutdown(),
                self.wait_until_closed_or_idle(calls, &close),
                self.lifetime(),
            ));
            match stream.drive(served).await {
                Ok(Some(Ok(()))) => {}
                Ok(Some(Err(error))) => tracing::debug!(%error, peer = name, "connection failed"),
                Ok(None) => {
                    tracing::debug!(peer = name, "connection closed with calls in progress");
                }
                Err(error) => tracing::debug!(%error, peer = name, "connection failed"),
            }
        }
    }

    /// Completes when `close` is notified, or a connection with call tracking has been idle for too long.
    async fn wait_until_closed_or_idle(&self, calls: Option<OpenCalls>, close: &Notify) {
        let Some(calls) = calls else {
            return close.notified().await;
        };
        let strangers = &self.limits.anonymous_clients;
        let (first, next) = (
            strangers.first_call_timeout,
            strangers.between_calls_timeout,
        );
        tokio::select! {
            biased;
            () = close.notified() => {}
            () = calls.wait_until_idle(first, next) => {
                self.metrics.idle_connections_closed.inc();
            }
        }
    }

    fn lifetime(&self) -> ConnectionLifetime {
        let limits = &self.limits.connections;
        let max_age = limits.max_connection_age.map(|max_age| {
            let jitter = random_fraction(max_age / 10, draw_u64(&*self.entropy));
            max_age.saturating_add(jitter)
        });
        ConnectionLifetime {
            max_age,
            max_age_grace: limits.max_connection_age_grace,
            drain: self.drain.clone(),
        }
    }

    async fn call(
        self: Arc<Self>,
        connection: Arc<Connection>,
        mut request: Request<Incoming>,
    ) -> Result<Response<Body>, Infallible> {
        let _close_check = self.close_policy.as_ref().map(|policy| CloseCheck {
            policy,
            uri: request.uri().clone(),
            close: &connection.close,
        });
        let open = connection.calls.as_ref().map(OpenCalls::begin);
        let headers = request.headers();
        let mut messages = connection.messages;
        for (path, limit) in &self.limits.anonymous_clients.large_methods {
            if *path == request.uri().path() {
                messages.max_size = messages.max_size.max(*limit);
            }
        }
        let default_deadline = self.limits.default_deadline_of(request.uri().path());
        let begun = CallDeadlines::from_headers(headers, default_deadline).and_then(|deadlines| {
            let call = CallMemoryReservation::begin(&connection.slot, headers, messages, open)?;
            Ok((deadlines, call))
        });
        let (deadlines, call) = match begun {
            Ok(begun) => begun,
            Err(status) => return Ok(status.into_http()),
        };
        request.extensions_mut().insert(connection.info.clone());
        let request = request.map(|body| Body::new(RequestBody::new(body, Arc::clone(&call))));
        let handled = AssertUnwindSafe(self.routes.clone().oneshot(request)).catch_unwind();
        match deadlines.await_within_deadline(handled).await {
            Err(status) => Ok(status.into_http()),
            Ok(Ok(Ok(response))) => {
                Ok(reserve_response_memory(deadlines.apply_deadline_to_body(response), call).await)
            }
            Ok(Err(panic)) => {
                let message = panic_message(panic.as_ref());
                self.tasks.record_panic("grpc call", &message);
                Ok(Status::internal("internal error").into_http())
            }
        }
    }
}

#[cfg(test)]
mod tests;
