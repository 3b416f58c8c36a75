//! A gRPC channel for tonic's generated clients.
//!
//! tonic fails a call that races the server's GOAWAY frame. This channel resends it, but only if HTTP/2 guarantees that
//! the server has not processed it (RFC 9113, section 8.7).

use std::error::Error as StdError;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::uri::Scheme;
use http::{Request, Response, Uri};
use hyper_util::rt::TokioIo;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::transport::Endpoint;
use tower::{BoxError, Layer as _, Service, ServiceExt as _};

use super::pool::Pool;
use crate::jwt_layers::AttachJwt;
use crate::{AttachJwtLayer, Error, MutualTls};

mod replay;

const ATTEMPTS_MAX: u32 = 4;

/// A gRPC channel over mutual TLS. It connects on first use and reconnects as needed. Clones share the connection.
#[derive(Debug, Clone)]
pub struct Channel(Arc<Pool<tonic::transport::Channel>>);

impl MutualTls {
    /// Returns a gRPC channel to `url`, such as `https://web.example.org:8443`.
    ///
    /// # Errors
    /// [`Error::Url`] unless `url` is an `https` URL.
    pub fn channel(&self, url: &str) -> Result<Channel, Error> {
        self.channel_with(url, |endpoint| endpoint)
    }

    /// Like [`Self::channel`], with tonic's options, such as timeouts and HTTP/2 keep-alive. Its TCP and TLS options
    /// have no effect.
    ///
    /// # Errors
    /// [`Error::Url`] unless `url` is an `https` URL.
    pub fn channel_with(
        &self,
        url: &str,
        configure: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, Error> {
        let origin = url.parse::<Uri>().ok();
        let origin = origin.filter(is_https_origin);
        let origin = origin.ok_or_else(|| Error::Url(url.to_owned()))?;
        // For an `https` endpoint, tonic would add a second layer of TLS.
        let endpoint =
            configure(Endpoint::from_static("http://unused.invalid").origin(origin.clone()));
        let pool = Pool::new(self, "h2", move |dialer| {
            let origin = origin.clone();
            let connector = tower::service_fn(move |_| dialer.clone().dial(origin.clone()));
            endpoint.connect_with_connector_lazy(connector.map_response(TokioIo::new))
        });
        Ok(Channel(Arc::new(pool)))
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
        let pool = Arc::clone(&self.0);
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let (recording, mut body) = replay::record(body);
            let mut attempts = 1;
            loop {
                let request = Request::from_parts(head.clone(), body);
                match pool.client().oneshot(request).await {
                    Err(error) if attempts < ATTEMPTS_MAX && is_unprocessed(&error) => {
                        body = recording.replay().ok_or(error)?;
                        attempts += 1;
                    }
                    result => return Ok(result?),
                }
            }
        })
    }
}

/// `Uri` treats an invalid port as absent, which would send the calls to port 443.
fn is_https_origin(uri: &Uri) -> bool {
    uri.scheme() == Some(&Scheme::HTTPS)
        && uri.authority().is_some_and(|authority| {
            let host = authority.host();
            !host.is_empty() && (authority.port_u16().is_some() || authority.as_str() == host)
        })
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
