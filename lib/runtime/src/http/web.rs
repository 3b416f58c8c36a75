//! The HTTP client for all requests to third parties, from the CLI, the agent and the server.
//!
//! The client applies the host's [outbound settings](super::outbound), retries temporary failures, and explains TLS
//! failures. Every request has a timeout and a size limit. Redirects are only followed if the caller opts in.

use std::io;
use std::time::Duration;

use ::http::{HeaderValue, Method, Request, Response, header};
use bytes::Bytes;

use super::address::{WebAddress, WebLocation};
use super::client::HttpError;
use crate::host::Host;
use crate::tls::failure::is_untrusted_issuer;

mod pool;
mod request;

pub use self::pool::ConnectionPool;
pub use self::request::{Redirects, WebRequest};
pub use super::retry::{Retries, retry_after};

/// A client for web servers.
#[derive(Debug, Clone)]
pub struct WebClient {
    /// The network, clock and disk to use.
    pub host: Host,
    /// Timeout per attempt, from connecting to the last byte of the response.
    pub timeout: Duration,
    /// Maximum size of a response body.
    pub response_bytes_max: usize,
}

/// An error that prevented a response.
#[derive(Debug, thiserror::Error)]
pub enum WebError {
    /// The request could not be built, for example because the host has no root certificates.
    #[error("cannot create a request to {address}")]
    RequestSetup {
        /// The request's URL.
        address: String,
        /// The underlying error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The request failed.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// A redirect's target is invalid, or would weaken the encryption.
    #[error("{address} redirects to {location:?}, which is not an https:// URL")]
    Redirect {
        /// The server that redirected.
        address: String,
        /// The target, without its query.
        location: String,
    },
    /// The redirect limit was exceeded.
    #[error("{address} redirects too many times")]
    TooManyRedirects {
        /// The first server.
        address: String,
    },
}

impl WebError {
    /// Returns true if no trusted authority signed the server's certificate.
    #[must_use]
    pub fn is_untrusted_issuer(&self) -> bool {
        matches!(self, Self::Http(HttpError::Connect { source, .. }) if is_untrusted_issuer(source))
    }

    /// Returns true if a retry may succeed without any configuration change.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        use io::ErrorKind::{InvalidData, InvalidInput, PermissionDenied};
        match self {
            Self::Http(HttpError::Connect { source, .. }) => {
                !matches!(source.kind(), InvalidData | InvalidInput | PermissionDenied)
            }
            Self::Http(HttpError::ConnectionBroken { .. } | HttpError::TimedOut { .. }) => true,
            Self::Http(HttpError::TooLong { .. })
            | Self::RequestSetup { .. }
            | Self::Redirect { .. }
            | Self::TooManyRedirects { .. } => false,
        }
    }
}

impl WebClient {
    /// Prepares a request to the scheme, host and port of `server`. The request's URI is the full path with its query.
    pub fn request<P>(&self, server: &WebLocation<P>, request: Request<Bytes>) -> WebRequest<'_> {
        WebRequest::new(self, server.origin(), request)
    }

    /// Prepares a GET request for a JSON document.
    ///
    /// # Errors
    /// [`WebError::RequestSetup`] if the path is invalid.
    pub fn get_request(&self, address: &WebAddress) -> Result<WebRequest<'_>, WebError> {
        Ok(self.request(address, json_request(address)?))
    }

    /// Prepares a GET request for a JSON document, with a bearer token.
    ///
    /// # Errors
    /// [`WebError::RequestSetup`] if the path or the token is invalid.
    pub fn bearer_request(
        &self,
        address: &WebAddress,
        token: &str,
    ) -> Result<WebRequest<'_>, WebError> {
        let mut request = json_request(address)?;
        let value = HeaderValue::from_str(&format!("Bearer {token}"));
        let mut value = value.map_err(|error| setup_error(address, error.into()))?;
        value.set_sensitive(true);
        request.headers_mut().insert(header::AUTHORIZATION, value);
        Ok(self.request(address, request))
    }

    /// Sends a GET request for a JSON document.
    ///
    /// # Errors
    /// Returns a [`WebError`] if no response is received. An HTTP error status is returned as a normal response.
    pub async fn get(&self, address: &WebAddress) -> Result<Response<Bytes>, WebError> {
        self.get_request(address)?.send().await
    }

    /// Posts a URL-encoded form, without retries.
    ///
    /// # Errors
    /// As for [`Self::get`].
    pub async fn post_form(
        &self,
        address: &WebAddress,
        fields: &[(&str, &str)],
    ) -> Result<Response<Bytes>, WebError> {
        let form = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(fields)
            .finish();
        let mut request = json_request(address)?;
        *request.method_mut() = Method::POST;
        *request.body_mut() = form.into();
        let kind = HeaderValue::from_static("application/x-www-form-urlencoded");
        request.headers_mut().insert(header::CONTENT_TYPE, kind);
        self.request(address, request).send().await
    }
}

fn json_request(address: &WebAddress) -> Result<Request<Bytes>, WebError> {
    let request = Request::get(address.path()).header(header::ACCEPT, "application/json");
    let request = request.body(Bytes::new());
    request.map_err(|error| setup_error(address, error))
}

fn setup_error(address: &WebAddress, error: ::http::Error) -> WebError {
    WebError::RequestSetup {
        address: address.to_string(),
        source: error.into(),
    }
}

#[cfg(test)]
mod tests;
