//! An HTTP and gRPC server. It drives hyper directly, because neither axum's nor tonic's server can drain a single
//! connection on demand.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use http::header::CONNECTION;
use http::{Extensions, HeaderValue, Request, Response, StatusCode, Version};
use http_body::Body;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::net::ToSocketAddrs;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tower::{BoxError, Service};

use crate::{Connection, Error, Listener, MutualTls};

mod grpc;

/// How long a retiring HTTP/1 connection waits for a response that can announce the close. Closing it unannounced would
/// fail a request that is in transit.
const HTTP1_NOTICE: Duration = Duration::from_secs(2);
/// Longer than the 90 s after which reqwest and Go close an idle connection, because a client can do so without a race.
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);
/// Shorter than the 30 s after which Kubernetes kills a pod.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);

/// A request extension that tells a long-running handler, such as that of a WebSocket, when its client should reconnect.
#[derive(Debug, Clone)]
pub struct Retiring {
    lease: CancellationToken,
    shutdown: CancellationToken,
}

impl Retiring {
    /// Completes when the request's connection [retires](Connection::retiring), or the server starts to shut down.
    pub async fn wait(&self) {
        self.shutdown
            .run_until_cancelled(self.lease.cancelled())
            .await;
    }

    fn has_begun(&self) -> bool {
        self.lease.is_cancelled() || self.shutdown.is_cancelled()
    }
}

/// Serves an axum `Router`, tonic's `Routes` or any other Tower service over mutual TLS, with HTTP/1.1 and HTTP/2.
#[derive(Debug)]
pub struct Server {
    listener: Listener,
    http: Builder<TokioExecutor>,
    idle_timeout: Duration,
    shutdown_timeout: Duration,
}

impl MutualTls {
    /// Binds an HTTP and gRPC server for the allowed peers.
    ///
    /// # Errors
    /// [`Error::Listen`] if the address cannot be bound.
    pub async fn bind(&self, address: impl ToSocketAddrs + Display) -> Result<Server, Error> {
        let tls = self.clone().supervised().protocols(["h2", "http/1.1"]);
        let listener = tls.listen(address).await?;
        let mut http = Builder::new(TokioExecutor::new());
        http.http1().timer(TokioTimer::new());
        // As in tonic. At hyper's limit of 200, further calls would wait silently behind long-lived streams.
        http.http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(None);
        let server = Server {
            listener,
            http,
            idle_timeout: Duration::MAX,
            shutdown_timeout: SHUTDOWN_TIMEOUT,
        };
        Ok(server.idle_timeout(Some(IDLE_TIMEOUT)))
    }
}

impl Server {
    /// Returns the bound address, including the assigned port if port 0 was requested.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.listener.local_addr()
    }

    /// Returns hyper's options, such as keep-alive intervals and the limit of concurrent streams.
    pub const fn http_options(&mut self) -> &mut Builder<TokioExecutor> {
        &mut self.http
    }

    /// Sets how long a client may be silent, by default two minutes. The server then closes a connection that has had no
    /// request, or is waiting for an HTTP/1 request. Other HTTP/2 connections stay open if they respond to a ping.
    ///
    /// This overwrites `header_read_timeout` and `keep_alive_interval` in [`Self::http_options`].
    #[must_use]
    pub fn idle_timeout(mut self, timeout: Option<Duration>) -> Self {
        self.http.http1().header_read_timeout(timeout);
        self.http.http2().keep_alive_interval(timeout);
        self.idle_timeout = timeout.unwrap_or(Duration::MAX);
        self
    }

    /// Sets how long a shutdown waits for running requests before it closes their connections, by default 25 seconds.
    #[must_use]
    pub fn shutdown_timeout(mut self, timeout: Option<Duration>) -> Self {
        self.shutdown_timeout = timeout.unwrap_or(Duration::MAX);
        self
    }

    /// Serves requests until the future is dropped.
    pub async fn serve<S, B>(self, service: S)
    where
        S: Service<Request<Incoming>, Response = Response<B>> + Clone + Send + 'static,
        S::Future: Send,
        S::Error: Into<BoxError>,
        B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
    {
        self.serve_with_shutdown(service, std::future::pending())
            .await;
    }

    /// Serves requests until `signal` completes, then stops listening and [waits](Self::shutdown_timeout) for the running requests.
    pub async fn serve_with_shutdown<S, B>(mut self, service: S, signal: impl Future<Output = ()>)
    where
        S: Service<Request<Incoming>, Response = Response<B>> + Clone + Send + 'static,
        S::Future: Send,
        S::Error: Into<BoxError>,
        B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
    {
        let shutdown = CancellationToken::new();
        let mut connections = JoinSet::new();
        let mut signal = pin!(signal);
        loop {
            tokio::select! {
                () = &mut signal => break,
                Some(_) = connections.join_next() => {}
                accepted = self.listener.accept() => {
                    let Some(connection) = accepted else { break };
                    let retiring = Retiring { lease: connection.retiring_token(), shutdown: shutdown.child_token() };
                    let http = self.http.clone();
                    connections.spawn(serve_connection(Box::new(connection), http, service.clone(), retiring, self.idle_timeout));
                }
            }
        }
        drop(self.listener);
        shutdown.cancel();
        let drained = async { while connections.join_next().await.is_some() {} };
        if tokio::time::timeout(self.shutdown_timeout, drained)
            .await
            .is_err()
        {
            tracing::warn!(
                connections = connections.len(),
                "closing busy connections: raise Server::shutdown_timeout to wait longer"
            );
            connections.shutdown().await;
        }
    }
}

fn request_extensions(connection: &Connection, retiring: Retiring) -> Extensions {
    let mut extensions = Extensions::new();
    extensions.insert(connection.peer().clone());
    extensions.insert(connection.addresses());
    extensions.insert(retiring);
    #[cfg(feature = "axum")]
    if let Ok(address) = connection.peer_addr() {
        extensions.insert(axum::extract::ConnectInfo(address));
    }
    extensions
}

/// Completes if no request has arrived after `limit`. hyper's own timeouts start only once it knows the protocol.
async fn unused_for(limit: Duration, used: &CancellationToken) {
    if tokio::time::timeout(limit, used.cancelled()).await.is_ok() {
        std::future::pending().await
    }
}

async fn serve_connection<S, B>(
    connection: Box<Connection>,
    http: Builder<TokioExecutor>,
    service: S,
    retiring: Retiring,
    idle_timeout: Duration,
) where
    S: Service<Request<Incoming>, Response = Response<B>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    let ended = connection.ended();
    let peer = connection.peer().clone();
    let extensions = request_extensions(&connection, retiring.clone());
    let used = CancellationToken::new();
    let uses_http2 = CancellationToken::new();
    let handler = hyper::service::service_fn({
        let retiring = retiring.clone();
        let used = used.clone();
        let uses_http2 = uses_http2.clone();
        move |mut request: Request<Incoming>| {
            used.cancel();
            request.extensions_mut().extend(extensions.clone());
            let is_http2 = request.version() == Version::HTTP_2;
            if is_http2 {
                uses_http2.cancel();
            }
            let response = grpc::call(service.clone(), request);
            let retiring = retiring.clone();
            async move {
                let mut response = response.await.map_err(io::Error::other)?;
                let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
                if !is_http2 && !is_upgrade && retiring.has_begun() {
                    response
                        .headers_mut()
                        .insert(CONNECTION, HeaderValue::from_static("close"));
                }
                io::Result::Ok(response)
            }
        }
    });
    let notice = async {
        retiring.wait().await;
        uses_http2
            .run_until_cancelled(tokio::time::sleep(HTTP1_NOTICE))
            .await;
    };
    let mut serving = pin!(http.serve_connection_with_upgrades(TokioIo::new(connection), handler));
    let drained = async {
        tokio::select! {
            result = &mut serving => return result,
            () = notice => {}
            () = unused_for(idle_timeout, &used) => {}
        }
        serving.as_mut().graceful_shutdown();
        serving.await
    };
    tokio::select! {
        // hyper does not poll the socket while a handler leaves its request body unread.
        () = ended => {}
        // A client that stalls in the HTTP/2 handshake never completes a graceful shutdown.
        () = unused_for(idle_timeout.saturating_mul(2), &used) => {}
        result = drained => if let Err(error) = result {
            tracing::debug!(%peer, %error, "a connection failed");
        }
    }
}
