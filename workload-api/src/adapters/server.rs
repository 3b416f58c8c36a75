//! An HTTP and gRPC server. It drives hyper directly, because neither axum's nor tonic's server can drain a single
//! connection on demand.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use http::header::CONNECTION;
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body::Body;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::net::ToSocketAddrs;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tower::{BoxError, Service, ServiceExt as _};

use crate::{Connection, Error, Listener, MutualTls};

/// How long a retiring HTTP/1 connection waits for a response that can announce the close. Closing it unannounced would
/// fail a request that is in transit.
const HTTP1_NOTICE: Duration = Duration::from_secs(2);

/// Serves an axum `Router`, tonic's `Routes` or any other Tower service over mutual TLS, with HTTP/1.1 and HTTP/2.
#[derive(Debug)]
pub struct Server {
    listener: Listener,
    http: Builder<TokioExecutor>,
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
        // hyper panics if an application sets a timeout without a timer. The default timeout would close idle connections.
        http.http1()
            .timer(TokioTimer::new())
            .header_read_timeout(None);
        http.http2().timer(TokioTimer::new());
        Ok(Server { listener, http })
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

    /// Serves requests until `signal` completes, then stops listening and waits for the running requests.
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
                    let (http, draining) = (self.http.clone(), shutdown.child_token());
                    connections.spawn(serve_connection(Box::new(connection), http, service.clone(), draining));
                }
            }
        }
        drop(self.listener);
        shutdown.cancel();
        while connections.join_next().await.is_some() {}
    }
}

async fn serve_connection<S, B>(
    connection: Box<Connection>,
    http: Builder<TokioExecutor>,
    service: S,
    draining: CancellationToken,
) where
    S: Service<Request<Incoming>, Response = Response<B>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    let (retiring, ended) = (connection.retiring(), connection.ended());
    let peer = connection.peer().clone();
    #[cfg(feature = "axum")]
    let address = connection.peer_addr().ok();
    let uses_http2 = CancellationToken::new();
    let handler = hyper::service::service_fn({
        let (peer, draining, uses_http2) = (peer.clone(), draining.clone(), uses_http2.clone());
        move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(peer.clone());
            #[cfg(feature = "axum")]
            if let Some(address) = address {
                request
                    .extensions_mut()
                    .insert(axum::extract::ConnectInfo(address));
            }
            let is_http2 = request.version() == Version::HTTP_2;
            if is_http2 {
                uses_http2.cancel();
            }
            let (response, draining) = (service.clone().oneshot(request), draining.clone());
            async move {
                let mut response = response.await.map_err(io::Error::other)?;
                let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
                if !is_http2 && !is_upgrade && draining.is_cancelled() {
                    response
                        .headers_mut()
                        .insert(CONNECTION, HeaderValue::from_static("close"));
                }
                io::Result::Ok(response)
            }
        }
    });
    let notice = async {
        draining.run_until_cancelled(retiring).await;
        draining.cancel();
        uses_http2
            .run_until_cancelled(tokio::time::sleep(HTTP1_NOTICE))
            .await;
    };
    let mut serving = pin!(http.serve_connection_with_upgrades(TokioIo::new(connection), handler));
    let drained = async {
        tokio::select! {
            result = &mut serving => return result,
            () = notice => {}
        }
        serving.as_mut().graceful_shutdown();
        serving.await
    };
    tokio::select! {
        // hyper does not poll the socket while a handler leaves its request body unread.
        () = ended => {}
        result = drained => if let Err(error) = result {
            tracing::debug!(%peer, %error, "a connection failed");
        }
    }
}
