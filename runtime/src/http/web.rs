//! Simple requests to web servers that are verified against the system roots, such as identity providers.
//!
//! Every request is limited in time and size, and redirects are not followed.

use std::sync::Arc;
use std::time::Duration;

use ::http::{HeaderValue, Method, Request, Response, header};
use bytes::Bytes;

use super::address::WebAddress;
use super::client::{HttpClient, HttpError};
use crate::dial::DialTarget;
use crate::host::Host;
use crate::network::Address;
use crate::tls::system_roots::load_system_roots;
use crate::tls::web::{WebTrust, web_client_config};

/// Returns trust settings with the system roots.
#[must_use]
pub fn system_web_trust(host: &Host) -> WebTrust {
    WebTrust {
        roots: load_system_roots(&*host.disk),
        ..WebTrust::default()
    }
}

/// Builds a target that uses TLS if `trust` is given, and plaintext otherwise.
///
/// # Errors
/// If `trust` does not form a valid TLS configuration, for example without roots.
pub fn web_dial_target(
    host: &Host,
    address: &Address,
    trust: Option<WebTrust>,
) -> Result<DialTarget, rustls::Error> {
    let config = trust.map(|trust| web_client_config(Arc::clone(&host.clock), trust));
    Ok(DialTarget::tcp(address.clone(), config.transpose()?))
}

/// A client for web servers.
#[derive(Debug, Clone)]
pub struct WebClient {
    /// The network, clock and disk to use.
    pub host: Host,
    /// Overall timeout, from connecting to the last byte of the response.
    pub timeout: Duration,
    /// Maximum size of a response body.
    pub response_bytes_max: usize,
}

/// An error that prevented a response.
#[derive(Debug, thiserror::Error)]
pub enum WebError {
    /// The request could not be built, for example because the host has no root certificates.
    #[error("this machine cannot call {address}")]
    RequestSetup {
        /// The request's URL.
        address: String,
        /// The underlying error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The request failed.
    #[error(transparent)]
    Http(#[from] HttpError),
}

impl WebClient {
    /// Sends a GET request.
    ///
    /// # Errors
    /// [`WebError`] if there is no response. An HTTP error status is returned as a response.
    pub async fn get(&self, address: &WebAddress) -> Result<Response<Bytes>, WebError> {
        self.send(Method::GET, address, Bytes::new(), None).await
    }

    /// Sends a GET request with a bearer token.
    ///
    /// # Errors
    /// As for [`Self::get`].
    pub async fn get_with_bearer(
        &self,
        address: &WebAddress,
        token: &str,
    ) -> Result<Response<Bytes>, WebError> {
        self.send(Method::GET, address, Bytes::new(), Some(token))
            .await
    }

    /// Posts a URL-encoded form.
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
        self.send(Method::POST, address, form.into(), None).await
    }

    async fn send(
        &self,
        method: Method,
        address: &WebAddress,
        body: Bytes,
        bearer: Option<&str>,
    ) -> Result<Response<Bytes>, WebError> {
        let unable = |source: Box<dyn std::error::Error + Send + Sync>| WebError::RequestSetup {
            address: address.to_string(),
            source,
        };
        let trust = address.is_https().then(|| system_web_trust(&self.host));
        let target = web_dial_target(&self.host, address.host_and_port(), trust);
        let client = HttpClient {
            network: Arc::clone(&self.host.network),
            target: target.map_err(|error| unable(error.into()))?,
            timeout: self.timeout,
            response_bytes_max: self.response_bytes_max,
        };
        let is_form = method == Method::POST;
        let mut request = Request::new(body);
        *request.method_mut() = method;
        let path = address.path().parse();
        *request.uri_mut() = path.map_err(|error: ::http::uri::InvalidUri| unable(error.into()))?;
        let headers = request.headers_mut();
        let json = HeaderValue::from_static("application/json");
        headers.insert(header::ACCEPT, json);
        if let Some(token) = bearer {
            let mut value = HeaderValue::from_str(&format!("Bearer {token}"))
                .map_err(|error| unable(error.into()))?;
            value.set_sensitive(true);
            headers.insert(header::AUTHORIZATION, value);
        }
        if is_form {
            let form = HeaderValue::from_static("application/x-www-form-urlencoded");
            headers.insert(header::CONTENT_TYPE, form);
        }
        Ok(client.send(request).await?)
    }
}
