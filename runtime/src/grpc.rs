//! Serving and calling gRPC.
//!
//! Responsible for running tonic services on any [`Listener`] and for channels over any
//! [`Network`](crate::network::Network). tonic's own server is not used: it adds a `date` header
//! from the real clock, which breaks replay in the simulator, and fixes TLS identities at build
//! time. Always holds: every call has a deadline or is a stream whose peer is probed; what clients
//! make the server hold is bounded for each of them; a panicking handler costs one caller an
//! `INTERNAL`, not the process. Not here: message size limits of single services, which they set,
//! and authorisation.

use std::convert::Infallible;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use mintmark_identity::entropy::{Entropy, draw_u64};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt as _;

use self::deadline::CallDeadlines;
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
mod deadline;
mod filtered_stream;
mod hpack;
mod introspection;
mod open_calls;
mod preface;
mod request_body;
mod response_body;

pub use self::channel::{ChannelOptions, DialTarget, NewTlsConnection, create_channel};
pub use self::introspection::{ReflectionError, ServiceHealth, with_health, with_reflection};

/// Bounds on one gRPC listener.
#[derive(Clone, Debug)]
pub struct GrpcLimits {
    /// Bounds on its connections.
    pub connections: ConnectionLimits,
    /// Calls at one time on one connection.
    pub max_concurrent_streams: u32,
    /// How often an idle peer is probed.
    pub keep_alive_interval: Duration,
    /// How long a probed peer may take to answer.
    pub keep_alive_timeout: Duration,
    /// Deadline for the response to begin, for calls that bring none of their own.
    pub default_deadline: Option<Duration>,
    /// Bytes of request headers.
    pub max_header_list_size: u32,
    /// Time for a message of a request to come whole: the first one from the call's beginning, any
    /// other from its first byte.
    pub message_timeout: Duration,
    /// Bytes that a connection may have sent and no service has read; what is lost when it is small is
    /// speed on a long way.
    pub flow_control_window_bytes: u32,
    /// What is different on a connection on which the client could have shown a certificate and did
    /// not.
    pub anonymous_clients: AnonymousClientLimits,
}

/// Bounds on a client without a certificate, where others have one. What such a client may ask for is
/// small.
#[derive(Clone, Debug)]
pub struct AnonymousClientLimits {
    /// Calls at one time on one connection.
    pub max_concurrent_streams: u32,
    /// Bytes of request headers.
    pub max_header_list_size: u32,
    /// Bytes of a message.
    pub max_message_size: usize,
    /// Time for a message to come whole.
    pub message_timeout: Duration,
    /// Time for the first call.
    pub first_call_timeout: Duration,
    /// Time from the end of a call to the next one.
    pub between_calls_timeout: Duration,
}

impl Default for AnonymousClientLimits {
    fn default() -> Self {
        Self {
            max_concurrent_streams: 16,
            max_header_list_size: 8 * 1024,
            max_message_size: 100 * 1024,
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
            max_header_list_size: 16 * 1024,
            message_timeout: Duration::from_secs(30),
            flow_control_window_bytes: 1024 * 1024,
            anonymous_clients: AnonymousClientLimits::default(),
        }
    }
}

/// The window that every HTTP/2 connection begins with, RFC 9113 section 6.9.2; none can be smaller.
const WINDOW_MIN: u32 = 65_535;

/// What holds for one connection.
struct ConnectionPolicy {
    max_concurrent_streams: u32,
    max_header_list_size: u32,
    flow_control_window_bytes: u32,
    messages: MessageLimits,
}

impl GrpcLimits {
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
                // One that is larger could never be held. Services set limits far below.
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
    /// For clients that speak HTTP/1.1, which are turned away without it. With TLS, all speak HTTP/2.
    pub http1_router: Option<axum::Router>,
    /// How many connections, calls and bytes callers may use.
    pub limits: GrpcLimits,
    /// TLS; without it, plain text (Unix sockets).
    pub tls: Option<ServerConfigSource>,
    /// Draws the jitter of connection ages.
    pub entropy: Arc<dyn Entropy>,
    /// Counts connections.
    pub metrics: ListenerMetrics,
}

impl std::fmt::Debug for GrpcServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GrpcServer")
            .field("limits", &self.limits)
            .field("tls", &self.tls.is_some())
            .finish_non_exhaustive()
    }
}

/// What every connection of a listener shares.
struct ListenerContext {
    routes: Routes,
    http1_router: Option<axum::Router>,
    limits: GrpcLimits,
    tls: Option<ServerConfigSource>,
    entropy: Arc<dyn Entropy>,
    metrics: ListenerMetrics,
    tasks: Tasks,
    drain: DrainWatch,
}

impl GrpcServer {
    /// Services with default limits and without TLS.
    #[must_use]
    pub fn new(routes: Routes, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            routes,
            http1_router: None,
            limits: GrpcLimits::default(),
            tls: None,
            entropy,
            metrics: ListenerMetrics::default(),
        }
    }

    /// With other limits.
    #[must_use]
    pub fn with_limits(mut self, limits: GrpcLimits) -> Self {
        self.limits = limits;
        self
    }

    /// With something for clients that speak HTTP/1.1.
    #[must_use]
    pub fn with_http1(mut self, router: axum::Router) -> Self {
        self.http1_router = Some(router);
        self
    }

    /// With TLS. The source is asked for each connection.
    #[must_use]
    pub fn with_tls(mut self, tls: ServerConfigSource) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Counting into `metrics`.
    #[must_use]
    pub fn with_metrics(mut self, metrics: ListenerMetrics) -> Self {
        self.metrics = metrics;
        self
    }

    /// Serves until the drain begins. Returns when no further connection is taken; those that are
    /// open run on in `tasks`, hold a guard of the drain, and end with it.
    pub async fn serve(self, mut listener: Box<dyn Listener>, tasks: &Tasks, drain: DrainWatch) {
        let admission = ConnectionAdmission::new(&self.limits.connections, self.metrics.clone());
        let shared = Arc::new(ListenerContext {
            routes: self.routes.prepare(),
            http1_router: self.http1_router,
            limits: self.limits,
            tls: self.tls,
            entropy: self.entropy,
            metrics: self.metrics,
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
    }
}

/// ALPN name of HTTP/2.
const ALPN_H2: &[u8] = b"h2";

/// What the calls of one connection share.
struct Connection {
    info: ConnectionInfo,
    slot: Arc<ConnectionSlot>,
    messages: MessageLimits,
    /// Counted only where a connection without calls is closed.
    calls: Option<OpenCalls>,
}

impl ListenerContext {
    async fn connection(
        self: Arc<Self>,
        stream: BoxStream,
        peer: ConnectionPeer,
        slot: ConnectionSlot,
    ) {
        let name = peer.to_string();
        // Short and rare phases are boxed: a task keeps the memory of its largest state for as long as it lives.
        let established = tokio::select! {
            established = Box::pin(self.establish_connection(stream, peer, slot)) => established,
            () = self.drain.wait_for_start() => return,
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

    /// With a connection of HTTP/1.1 comes the router for it.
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
        // Over TCP an authority names the host that was dialled.
        established.stream = match established.info.peer {
            ConnectionPeer::Unix(_) => {
                authority_header::filter_authority(stream, self.limits.max_header_list_size)
            }
            ConnectionPeer::Tcp(_) => stream,
        };
        Ok((established, None))
    }

    /// Not an `async fn`, so that the future does not keep the builder and the arguments.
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
        let mut builder = http2::Builder::new(executor);
        builder
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .max_concurrent_streams(terms.max_concurrent_streams)
            .max_header_list_size(terms.max_header_list_size)
            .max_frame_size(authority_header::FRAME_SIZE_MAX)
            .initial_connection_window_size(terms.flow_control_window_bytes)
            .initial_stream_window_size(terms.flow_control_window_bytes)
            .keep_alive_interval(self.limits.keep_alive_interval)
            .keep_alive_timeout(self.limits.keep_alive_timeout);
        let calls = is_strangers.then(OpenCalls::default);
        let connection = Arc::new(Connection {
            info,
            slot: Arc::new(place),
            messages: terms.messages,
            calls: calls.clone(),
        });
        let shared = Arc::clone(self);
        let service = hyper::service::service_fn(move |request| {
            // Boxed, so that it is freed when the response begins. A stream's task lives on.
            Box::pin(Arc::clone(&shared).call(Arc::clone(&connection), request))
        });
        // Boxed, because every future that it passes through would reserve room for a copy.
        let connection = Box::new(builder.serve_connection(TokioIo::new(stream), service));
        async move {
            let served = serve_connection(
                connection,
                |connection| Pin::new(&mut **connection.get_mut()).graceful_shutdown(),
                self.ceased(calls),
                self.lifetime(),
            );
            match served.await {
                Some(Ok(())) => {}
                Some(Err(error)) => tracing::debug!(%error, peer = name, "connection failed"),
                None => tracing::debug!(peer = name, "connection closed with calls in progress"),
            }
        }
    }

    /// Returns when a connection whose calls are counted has been without any for too long.
    async fn ceased(&self, calls: Option<OpenCalls>) {
        let Some(calls) = calls else {
            return std::future::pending().await;
        };
        let strangers = &self.limits.anonymous_clients;
        let (first, next) = (
            strangers.first_call_timeout,
            strangers.between_calls_timeout,
        );
        calls.wait_until_idle(first, next).await;
        self.metrics.idle_connections_closed.inc();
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
        let open = connection.calls.as_ref().map(OpenCalls::begin);
        let headers = request.headers();
        let begun = CallDeadlines::from_headers(headers, self.limits.default_deadline).and_then(
            |deadlines| {
                let call = CallMemoryReservation::begin(
                    &connection.slot,
                    headers,
                    connection.messages,
                    open,
                )?;
                Ok((deadlines, call))
            },
        );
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
