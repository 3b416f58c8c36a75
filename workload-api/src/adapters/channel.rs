//! A gRPC channel for tonic's generated clients.
//!
//! tonic fails a call that races the server's GOAWAY frame. This channel resends it, but only if HTTP/2 guarantees that
//! the server has not processed it (RFC 9113, section 8.7).

use std::error::Error as StdError;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Request, Response, Uri};
use http_body_util::BodyExt as _;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::transport::Endpoint;
use tonic::{Code, ConnectError, Status};
use tower::{BoxError, Layer as _, Service, ServiceExt as _};
use url::Url;

use super::pool::Pool;
use crate::jwt_layers::AttachJwt;
use crate::{AttachJwtLayer, Error, MutualTls};

mod replay;

const ATTEMPTS_MAX: u32 = 4;

/// A gRPC channel over mutual TLS. It connects on first use and reconnects as needed. Clones share the connection.
#[derive(Debug, Clone)]
pub struct Channel {
    pool: Arc<Pool<tonic::transport::Channel>>,
    /// The path of the URL, without a trailing slash.
    prefix: Arc<str>,
}

impl MutualTls {
    /// Returns a gRPC channel to `url`, such as `https://web.example.org:8443`. A path in it prefixes every method.
    ///
    /// # Errors
    /// [`Error::Url`] unless `url` is an `https` URL.
    pub fn channel(&self, url: &str) -> Result<Channel, Error> {
        self.channel_with(url, |endpoint| endpoint)
    }

    /// Like [`Self::channel`], with tonic's options, such as timeouts and keep-alives. Its TLS options, `tcp_nodelay` and
    /// `local_address` have no effect.
    ///
    /// # Errors
    /// [`Error::Url`] unless `url` is an `https` URL.
    pub fn channel_with(
        &self,
        url: &str,
        configure: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, Error> {
        let (origin, prefix) = split_url(url).ok_or_else(|| Error::Url(url.to_owned()))?;
        // For an `https` endpoint, tonic would add a second layer of TLS.
        let endpoint =
            configure(Endpoint::from_static("http://unused.invalid").origin(origin.clone()));
        let mut tcp = HttpConnector::new();
        tcp.set_keepalive(endpoint.get_tcp_keepalive());
        tcp.set_keepalive_interval(endpoint.get_tcp_keepalive_interval());
        tcp.set_keepalive_retries(endpoint.get_tcp_keepalive_retries());
        let pool = Pool::new(self, tcp, "h2", move |dialer| {
            let origin = origin.clone();
            let connector = tower::service_fn(move |_| dialer.clone().dial(origin.clone()));
            endpoint.connect_with_connector_lazy(connector.map_response(TokioIo::new))
        });
        Ok(Channel {
            pool: Arc::new(pool),
            prefix,
        })
    }
}

impl Channel {
    /// Attaches a JWT-SVID to every call.
    #[must_use]
    pub fn with_jwt(self, jwt: AttachJwtLayer) -> AttachJwt<Self> {
        jwt.assume_encrypted().layer(self)
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<Self::Response, BoxError>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Self { pool, prefix } = self.clone();
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            // A client from `with_origin` has applied its own prefix.
            if !prefix.is_empty() && head.uri.authority().is_none() {
                head.uri = format!("{prefix}{}", head.uri).parse()?;
            }
            let (recording, mut body) = replay::record(body);
            let mut attempts = 1;
            loop {
                let request = Request::from_parts(head.clone(), body);
                match pool.client().oneshot(request).await {
                    Err(error) if attempts < ATTEMPTS_MAX && is_unprocessed(&error) => {
                        body = recording.replay().ok_or(error)?;
                        attempts += 1;
                    }
                    Err(error) if is_connection_lost(&error) => {
                        return Err(unavailable(error).into());
                    }
                    result => return Ok(result?.map(report_lost_connection)),
                }
            }
        })
    }
}

/// Returns the origin and the path prefix of an `https` URL.
fn split_url(text: &str) -> Option<(Uri, Arc<str>)> {
    let url = Url::parse(text).ok()?;
    // The URL standard allows an empty port, but it usually comes from an unset variable.
    if url.scheme() != "https" || text.split('/').nth(2)?.ends_with(':') {
        return None;
    }
    let origin = url.origin().ascii_serialization().parse().ok()?;
    Some((origin, url.path().trim_end_matches('/').into()))
}

fn report_lost_connection(body: Body) -> Body {
    // The server's own status arrives in trailers, so every error here is from the transport.
    Body::new(body.map_err(|status| match status.code() {
        Code::Unknown => unavailable(status),
        _ => status,
    }))
}

/// tonic reports a lost connection as `Unknown`, which retry policies do not cover. Here it is routine, because SVIDs expire.
fn unavailable(cause: impl StdError + Send + Sync + 'static) -> Status {
    let mut status = Status::unavailable(
        "the connection closed, possibly because an SVID expired or was rejected: retry, or check the server's log",
    );
    status.set_source(Arc::new(cause));
    status
}

fn is_connection_lost(error: &(dyn StdError + 'static)) -> bool {
    error.is::<io::Error>()
        || error.downcast_ref().is_some_and(h2::Error::is_io)
        || !error.is::<ConnectError>() && error.source().is_some_and(is_connection_lost)
}

fn is_unprocessed(error: &(dyn StdError + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<h2::Error>() {
        let is_drained = error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
        return error.is_remote()
            && (is_drained || error.reason() == Some(h2::Reason::REFUSED_STREAM));
    }
    // hyper cancels the requests that are still in its queue when a connection closes.
    error.downcast_ref().is_some_and(hyper::Error::is_canceled)
        || error.source().is_some_and(is_unprocessed)
}
