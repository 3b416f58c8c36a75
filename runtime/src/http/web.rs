//! Small requests to web servers that the machine's roots vouch for, such as identity providers.
//!
//! Responsible for: getting a document, and sending a form. Always holds: limits of time and size, as for every request;
//! a redirect is an answer. Not here: what an answer means.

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

/// Trust in the roots of the machine.
#[must_use]
pub fn system_web_trust(host: &Host) -> WebTrust {
    WebTrust {
        roots: load_system_roots(&*host.disk),
        ..WebTrust::default()
    }
}

/// A web server to call: with `trust` by TLS, else in plain text.
///
/// # Errors
/// When nobody can be trusted by it.
pub fn web_dial_target(
    host: &Host,
    address: &Address,
    trust: Option<WebTrust>,
) -> Result<DialTarget, rustls::Error> {
    let config = trust.map(|trust| web_client_config(Arc::clone(&host.clock), trust));
    Ok(DialTarget::tcp(address.clone(), config.transpose()?))
}

/// Calls web servers.
#[derive(Debug, Clone)]
pub struct WebClient {
    /// Network, clock and files that its calls use.
    pub host: Host,
    /// For everything, from connecting to the last byte of the answer.
    pub timeout: Duration,
    /// Bytes of an answer.
    pub response_bytes_max: usize,
}

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum WebError {
    /// This machine has no roots, or the address cannot be asked for.
    #[error("this machine cannot call {address}")]
    RequestSetup {
        /// The address that could not be called.
        address: String,
        /// What is missing, or wrong with the address.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The request failed.
    #[error(transparent)]
    Http(#[from] HttpError),
}

impl WebClient {
    /// Gets a document.
    ///
    /// # Errors
    /// [`WebError`] when there is no answer; one with another status than 200 is an answer.
    pub async fn get(&self, address: &WebAddress) -> Result<Response<Bytes>, WebError> {
        self.send(Method::GET, address, Bytes::new(), None).await
    }

    /// Gets a document that is only for those who know a word.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_with_bearer(
        &self,
        address: &WebAddress,
        token: &str,
    ) -> Result<Response<Bytes>, WebError> {
        self.send(Method::GET, address, Bytes::new(), Some(token))
            .await
    }

    /// Sends a form.
    ///
    /// # Errors
    /// As [`Self::get`].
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
