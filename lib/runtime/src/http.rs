//! Serves an axum router over HTTP/1.1 on a [`Listener`], and provides `/live`, `/ready` and `/metrics`.
//!
//! Headers and requests have timeouts, slow peers are disconnected, and every request carries [`ConnectionInfo`]. Body
//! limits are set by the extractors.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use ::http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use axum::Router;
use axum::body::Body;
use axum::response::IntoResponse as _;
use axum::routing::get;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use tower::ServiceExt as _;

use crate::drain::DrainWatch;
use crate::metrics::{self, Metrics};
use crate::network::{BoxStream, ConnectionPeer, Listener};
use crate::readiness::Readiness;
use crate::serve::{
    ConnectionAdmission, ConnectionLifetime, ConnectionSlot, EstablishedConnection, accept_loop,
    establish_connection, serve_connection,
};
pub use crate::serve::{ConnectionInfo, ConnectionLimits, ListenerMetrics};
use crate::task::Tasks;
use crate::tls::ServerConfigSource;

pub mod address;
pub mod client;
mod host_list;
pub mod outbound;
pub(crate) mod proxy;
mod retry;
pub mod vault;
pub mod web;

/// A router and the options for serving it.
pub struct HttpServer {
    /// The routes to serve.
    pub router: Router,
    /// Connection limits.
    pub limits: ConnectionLimits,
    /// Timeout for the start of a response.
    pub request_timeout: Duration,
    /// The TLS configuration, or `None` for plaintext.
    pub tls: Option<ServerConfigSource>,
    /// Connection metrics.
    pub metrics: ListenerMetrics,
}

impl std::fmt::Debug for HttpServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpServer")
            .field("limits", &self.limits)
            .field("tls", &self.tls.is_some())
            .finish_non_exhaustive()
    }
}

/// The ALPN identifier of HTTP/1.1.
pub(crate) const ALPN_HTTP1: &[u8] = b"http/1.1";

/// The media type that scrapers use to request OpenMetrics.
const OPEN_METRICS: &str = "application/openmetrics-text";

/// Default timeout for the start of a response.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of request headers. This makes hyper's default explicit.
const HEADERS_MAX: usize = 100;

/// Maximum size of a request head, and of the read buffer. hyper's default is 400 KiB.
const HEAD_MAX: usize = 16 * 1024;

impl HttpServer {
    /// Creates a plaintext server with default limits.
    #[must_use]
    pub fn new(router: Router) -> Self {
        Self {
            router,
            limits: ConnectionLimits {
                // There are far fewer probes, scrapers and bundle readers than API clients, and they do not present
                // certificates.
                max_connections: 1024,
                max_anonymous_connections: 1024,
                // Stops a client that never reads its response from holding a slot forever.
                max_connection_age: Some(Duration::from_secs(10 * 60)),
                ..ConnectionLimits::default()
            },
            request_timeout: REQUEST_TIMEOUT,
            tls: None,
            metrics: ListenerMetrics::default(),
        }
    }

    /// Accepts connections until draining starts. Open connections keep running in `tasks`, hold a drain guard, and are
    /// closed when the drain ends. After a panic, accepting resumes on the same socket.
    pub fn serve(
        self,
        mut listener: Box<dyn Listener>,
        tasks: &Tasks,
        drain: DrainWatch,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let admission = ConnectionAdmission::new(&self.limits, self.metrics.clone());
            let handshake = self.tls.is_some();
            let shared = Arc::new((self, drain.clone()));
            let spawn = |stream: BoxStream, peer: ConnectionPeer, place: ConnectionSlot| {
                let shared = Arc::clone(&shared);
                tasks.spawn_isolated("http connection", async move {
                    let (server, drain) = &*shared;
                    server.connection(stream, peer, place, drain).await;
                });
            };
            let mut supervisor = tasks.supervisor("http listener");
            loop {
                let run = accept_loop(&mut *listener, &admission, handshake, &drain, spawn);
                if !supervisor.should_restart(Box::pin(run)).await {
                    return;
                }
            }
        })
    }

    async fn connection(
        &self,
        stream: BoxStream,
        peer: ConnectionPeer,
        slot: ConnectionSlot,
        drain: &DrainWatch,
    ) {
        let name = peer.to_string();
        let limit = self.limits.handshake_timeout;
        let tls = self.tls.as_ref();
        let established = tokio::select! {
            established = establish_connection(stream, peer, slot, tls, ALPN_HTTP1, limit) => established,
            () = drain.wait_for_start() => return,
        };
        let established = match established {
            Ok(established) => established,
            Err(error) => return error.count_and_log(&self.metrics, &name),
        };
        let service = Http1Service {
            router: self.router.clone(),
            request_timeout: self.request_timeout,
            header_read_timeout: limit,
        };
        let lifetime = ConnectionLifetime {
            max_age: self.limits.max_connection_age,
            max_age_grace: self.limits.max_connection_age_grace,
            drain: drain.clone(),
        };
        service.serve(established, lifetime, &name).await;
    }
}

/// Serves HTTP/1.1 on one connection.
pub(crate) struct Http1Service {
    pub(crate) router: Router,
    /// Timeout for the start of a response.
    pub(crate) request_timeout: Duration,
    /// Timeout for a request head, measured from the end of the previous request.
    pub(crate) header_read_timeout: Duration,
}

impl Http1Service {
    pub(crate) async fn serve(
        self,
        established: EstablishedConnection,
        lifetime: ConnectionLifetime,
        peer_name: &str,
    ) {
        let EstablishedConnection { stream, info, slot } = established;
        let service = hyper::service::service_fn(|mut request: Request<Incoming>| {
            request.extensions_mut().insert(info.clone());
            self.call(request.map(Body::new))
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .header_read_timeout(self.header_read_timeout)
            .max_headers(HEADERS_MAX)
            .max_buf_size(HEAD_MAX)
            .serve_connection(TokioIo::new(stream), service);
        // An idle connection is closed by the header timeout.
        let ceased = std::future::pending();
        let shutdown = http1::Connection::graceful_shutdown;
        match serve_connection(connection, shutdown, ceased, lifetime).await {
            Some(Err(error)) => tracing::debug!(%error, peer = peer_name, "connection failed"),
            Some(Ok(())) => {}
            None => {
                tracing::debug!(
                    peer = peer_name,
                    "connection closed with a request in progress"
                );
            }
        }
        // Hold the client's slot until the connection has closed.
        drop(slot);
    }

    async fn call(&self, request: Request<Body>) -> Result<Response<Body>, Infallible> {
        let handled = self.router.clone().oneshot(request);
        match tokio::time::timeout(self.request_timeout, handled).await {
            Ok(response) => response,
            Err(_) => Ok(StatusCode::SERVICE_UNAVAILABLE.into_response()),
        }
    }
}

/// Returns a router for `/live` (liveness), `/ready` (readiness, or 503 with the pending conditions) and `/metrics` (in
/// OpenMetrics format if the client accepts it).
pub fn probe_router(readiness: Readiness, drain: DrainWatch, metrics: Metrics) -> Router {
    let ready = move || {
        let mut pending = readiness.pending_conditions();
        if drain.is_started() {
            pending.push("draining");
        }
        let problems = readiness.problems();
        async move { ready_response(&pending, &problems) }
    };
    let text = move |headers: HeaderMap| {
        let mut accepted = headers.get_all(header::ACCEPT).iter();
        let asks = |value: &HeaderValue| {
            value
                .to_str()
                .is_ok_and(|value| value.contains(OPEN_METRICS))
        };
        let (kind, text) = if accepted.any(asks) {
            (
                metrics::OPEN_METRICS_CONTENT_TYPE,
                metrics.open_metrics_text(),
            )
        } else {
            (metrics::PROMETHEUS_CONTENT_TYPE, metrics.prometheus_text())
        };
        async move {
            match text {
                Ok(text) => ([(header::CONTENT_TYPE, kind)], text).into_response(),
                Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
            }
        }
    };
    Router::new()
        .route(
            "/live",
            get(|| async { axum::Json(serde_json::json!({"status": "live"})) }),
        )
        .route("/ready", get(ready))
        .route("/metrics", get(text))
}

fn ready_response(pending: &[&str], problems: &[&str]) -> axum::response::Response {
    let (code, status) = if pending.is_empty() {
        (StatusCode::OK, "ready")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "not ready")
    };
    let detail = match problems {
        [] => serde_json::json!({"status": status, "pending": pending}),
        _ => serde_json::json!({"status": status, "pending": pending, "problems": problems}),
    };
    (code, axum::Json(detail)).into_response()
}

#[cfg(test)]
mod tests;
