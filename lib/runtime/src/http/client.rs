//! An HTTP/1.1 client that uses one connection per request, unless the caller keeps a pool.
//!
//! Buffered responses are subject to a size limit and a timeout. This client provides only the transport, without
//! proxies, retries or redirects, and is intended for local services. Requests to third parties use [`super::web`].

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use ::http::{HeaderValue, Request, Response, header};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

use super::ALPN_HTTP1;
use crate::dial::{DialTarget, dial};
use crate::network::{Address, Network};

mod streamed;

pub use self::streamed::StreamedResponse;

/// Web application firewalls commonly reject requests without a `User-Agent`.
pub(super) const USER_AGENT: &str = concat!("mintmark/", env!("CARGO_PKG_VERSION"));

/// The future that drives a connection's I/O.
type HttpConnection = BoxFuture<'static, hyper::Result<()>>;

/// A connection that can take a request.
pub(super) type OpenConnection = (http1::SendRequest<Full<Bytes>>, HttpConnection);

/// A client for one target, with its limits.
#[derive(Clone)]
pub struct HttpClient {
    /// Network that the client connects through.
    pub network: Arc<dyn Network>,
    /// The server to connect to.
    pub target: DialTarget,
    /// Overall timeout, from connecting to the last byte of the response.
    pub timeout: Duration,
    /// Maximum size of a response body.
    pub response_bytes_max: usize,
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HttpClient").field(&self.target).finish()
    }
}

/// An error that prevented a response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The connection could not be opened.
    #[error("{target} cannot be reached")]
    Connect {
        /// The target address.
        target: String,
        /// The underlying I/O or TLS error.
        source: io::Error,
    },
    /// The connection failed, or the server does not speak HTTP.
    #[error("{target} returned an invalid or incomplete HTTP response")]
    ConnectionBroken {
        /// The target address.
        target: String,
        /// The underlying error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The request timed out.
    #[error("{target} did not respond within {} s", limit.as_secs_f32())]
    TimedOut {
        /// The target address.
        target: String,
        /// The timeout.
        limit: Duration,
    },
    /// The response was too large.
    #[error("{target} returned more than {limit} bytes")]
    TooLong {
        /// The target address.
        target: String,
        /// The size limit in bytes.
        limit: usize,
    },
}

impl HttpError {
    /// Replaces the cause of a failure to connect.
    #[must_use]
    pub fn map_connect(self, map: impl FnOnce(io::Error) -> io::Error) -> Self {
        match self {
            Self::Connect { target, source } => Self::Connect {
                target,
                source: map(source),
            },
            other => other,
        }
    }

    /// Replaces the description of the target.
    pub(crate) fn with_target(mut self, description: String) -> Self {
        let (Self::Connect { target, .. }
        | Self::ConnectionBroken { target, .. }
        | Self::TimedOut { target, .. }
        | Self::TooLong { target, .. }) = &mut self;
        *target = description;
        self
    }
}

impl HttpClient {
    /// Sends a request and returns the response, regardless of its status. The request URI is the path, unless the
    /// target is a proxy. Sets `Host`, and also sets `User-Agent` if it is missing.
    ///
    /// # Errors
    /// [`HttpError`] if no complete response is received.
    pub fn send(
        &self,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Result<Response<Bytes>, HttpError>> {
        Box::pin(async move { self.send_on(&mut None, request).await })
    }

    /// Like [`Self::send`], but uses the connection in `slot` if there is one, and leaves a reusable connection there.
    pub(super) fn send_on<'a>(
        &'a self,
        slot: &'a mut Option<OpenConnection>,
        request: Request<Bytes>,
    ) -> BoxFuture<'a, Result<Response<Bytes>, HttpError>> {
        Box::pin(async move {
            match tokio::time::timeout(self.timeout, self.exchange(slot, request)).await {
                Ok(answer) => answer,
                Err(_) => Err(HttpError::TimedOut {
                    target: self.target.to_string(),
                    limit: self.timeout,
                }),
            }
        })
    }

    async fn exchange(
        &self,
        slot: &mut Option<OpenConnection>,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, HttpError> {
        let broken = |source: hyper::Error| self.broken(source);
        let is_reused = slot.is_some();
        let (mut sender, mut connection) = match slot.take() {
            Some(open) => open,
            None => self.connect().await?,
        };
        let request = self.with_headers(request);
        let mut answering = Box::pin(async {
            if is_reused {
                sender.ready().await.map_err(broken)?;
            }
            let answer = sender.send_request(request.map(Full::new)).await;
            let (head, body) = answer.map_err(broken)?.into_parts();
            let body = Limited::new(body, self.response_bytes_max).collect().await;
            let body = body.map_err(|error| self.unread(error))?;
            Ok(Response::from_parts(head, body.to_bytes()))
        });
        // Drive the connection, which may finish before the response has been fully read.
        let answer: Option<Result<_, HttpError>> = tokio::select! {
            answer = &mut answering => Some(answer),
            _ = &mut connection => None,
        };
        let Some(answer) = answer else {
            // This fails a request that the connection never picked up.
            drop(connection);
            return answering.await;
        };
        drop(answering);
        *slot = answer.is_ok().then_some((sender, connection));
        answer
    }

    async fn connect(&self) -> Result<OpenConnection, HttpError> {
        let dialed = dial(&*self.network, &self.target, ALPN_HTTP1, self.timeout).await;
        let stream = dialed.map_err(|source| HttpError::Connect {
            target: self.target.to_string(),
            source,
        })?;
        let opened = http1::handshake(TokioIo::new(stream.stream)).await;
        let (sender, connection) = opened.map_err(|source| self.broken(source))?;
        Ok((sender, Box::pin(connection)))
    }

    fn with_headers(&self, mut request: Request<Bytes>) -> Request<Bytes> {
        let host = match (request.uri().authority(), &self.target) {
            (Some(destination), _) => HeaderValue::from_str(destination.as_str()).ok(),
            (None, DialTarget::Tcp { address, tls }) => {
                HeaderValue::from_str(&authority(address, tls.is_some())).ok()
            }
            (None, DialTarget::NamedTls { address, .. }) => {
                HeaderValue::from_str(&authority(address, true)).ok()
            }
            (None, DialTarget::Unix(_) | DialTarget::UnixOfUser(..)) => None,
        };
        let host = host.unwrap_or_else(|| HeaderValue::from_static("localhost"));
        let headers = request.headers_mut();
        headers.insert(header::HOST, host);
        let user_agent = HeaderValue::from_static(USER_AGENT);
        headers.entry(header::USER_AGENT).or_insert(user_agent);
        request
    }

    fn broken(&self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> HttpError {
        HttpError::ConnectionBroken {
            target: self.target.to_string(),
            source: source.into(),
        }
    }

    fn unread(&self, error: Box<dyn std::error::Error + Send + Sync>) -> HttpError {
        if error.is::<LengthLimitError>() {
            HttpError::TooLong {
                target: self.target.to_string(),
                limit: self.response_bytes_max,
            }
        } else {
            self.broken(error)
        }
    }
}

/// Formats an authority without the default port (RFC 9110 section 7.2), since some servers derive their own URLs from
/// it.
pub(super) fn authority(address: &Address, is_secure: bool) -> String {
    let text = address.to_string();
    let usual = if is_secure { ":443" } else { ":80" };
    text.strip_suffix(usual).unwrap_or(&text).to_owned()
}

#[cfg(test)]
mod tests;
