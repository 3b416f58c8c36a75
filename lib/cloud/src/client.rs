//! HTTP requests to cloud APIs and metadata services.
//!
//! Every request has a timeout and a size limit. Redirects are not followed, and callers are responsible for retrying
//! within their rate limits. Requests to metadata services never go through a proxy.

use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use mintmark_identity::text::decode_text;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::BaseUrl;
use mintmark_runtime::http::web::{Retries, WebClient};

use crate::CloudError;

/// An attestation must complete within 15 s, and may need to fetch credentials first.
const API_TIMEOUT: Duration = Duration::from_secs(8);
const API_RESPONSE_MAX: usize = 4 * 1024 * 1024;
/// A metadata service is on the same host, so waiting longer does not help.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);
const METADATA_RESPONSE_MAX: usize = 64 * 1024;
const CREDENTIAL_FILE_MAX: u64 = 1024 * 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Service {
    Api,
    Metadata,
    /// A public website with CA certificates.
    Certificates,
}

/// The base URL of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint(pub(crate) BaseUrl);

impl Endpoint {
    /// Parses the URL of an API: `https://`, or `http://` on loopback.
    ///
    /// # Errors
    /// A description of the problem, worded to follow the name of a configuration key.
    pub fn api(text: &str) -> Result<Self, String> {
        let url = Self::metadata(text)?;
        if url.is_confidential() {
            return Ok(url);
        }
        Err(format!(
            "{text:?} is not encrypted: use https://, or http:// with a loopback address"
        ))
    }

    /// Parses the URL of a metadata service. These services usually do not use TLS.
    ///
    /// # Errors
    /// As for [`Self::api`].
    pub fn metadata(text: &str) -> Result<Self, String> {
        let url = text.parse().map_err(|error| format!("{text:?} {error}"))?;
        Ok(Self(url))
    }

    /// Returns the value of the `Host` header.
    #[must_use]
    pub fn authority(&self) -> String {
        let text = self.0.host_and_port().to_string();
        let default_port = if self.0.is_https() { ":443" } else { ":80" };
        text.strip_suffix(default_port).unwrap_or(&text).to_owned()
    }

    /// Appends `path`, which may include a query string, to this endpoint's base path.
    #[must_use]
    pub fn path(&self, path: &str) -> String {
        self.0.file_path(path.trim_start_matches('/'))
    }

    /// Completes a request whose URI is relative to this endpoint.
    pub(crate) fn resolve(
        &self,
        request: Result<Request<Bytes>, http::Error>,
    ) -> Result<Request<Bytes>, CloudError> {
        let invalid = |error: http::Error| {
            CloudError::Unavailable(format!("cannot build a request to {self}: {error}"))
        };
        let mut request = request.map_err(invalid)?;
        let path = self.path(&request.uri().to_string());
        *request.uri_mut() = http::Uri::try_from(path).map_err(|error| invalid(error.into()))?;
        if request.body().is_empty() && request.method() != http::Method::GET {
            // hyper omits the header for an empty body, and some services respond with 411.
            let length = http::header::CONTENT_LENGTH;
            request.headers_mut().insert(length, 0.into());
        }
        Ok(request)
    }

    pub(crate) fn is_confidential(&self) -> bool {
        self.0.is_https() || self.0.host_and_port().is_loopback()
    }

    pub(crate) fn ip_address(&self) -> Option<IpAddr> {
        self.0.host_and_port().host().parse().ok()
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.0.is_https() { "https" } else { "http" };
        let path = self.path("");
        let path = path.trim_end_matches('/');
        write!(f, "{scheme}://{}{path}", self.authority())
    }
}

/// An HTTP client that trusts the system roots.
#[derive(Clone)]
pub struct CloudClient {
    host: Host,
}

impl fmt::Debug for CloudClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CloudClient")
    }
}

impl CloudClient {
    #[must_use]
    pub fn new(host: &Host) -> Self {
        Self { host: host.clone() }
    }

    #[must_use]
    pub const fn host(&self) -> &Host {
        &self.host
    }

    /// Sends a request to an API. The request's URI is a path with an optional query, relative to `endpoint`.
    ///
    /// # Errors
    /// [`CloudError::Unavailable`] if there is no complete response. Any HTTP status is returned as a response.
    pub async fn send(
        &self,
        endpoint: &Endpoint,
        request: http::request::Builder,
        body: impl Into<Bytes>,
    ) -> Result<Response<Bytes>, CloudError> {
        let request = request.body(body.into());
        self.exchange(endpoint, request, Service::Api).await
    }

    /// Sends a request without a body to a metadata service, with tighter limits than [`Self::send`].
    ///
    /// # Errors
    /// As for [`Self::send`].
    pub async fn send_to_metadata(
        &self,
        endpoint: &Endpoint,
        request: http::request::Builder,
    ) -> Result<Response<Bytes>, CloudError> {
        let request = request.body(Bytes::new());
        self.exchange(endpoint, request, Service::Metadata).await
    }

    /// Downloads a certificate. Unauthenticated callers can trigger this, so it has the tight limits of
    /// [`Self::send_to_metadata`], but it uses the proxy.
    pub(crate) async fn download_certificate(
        &self,
        endpoint: &Endpoint,
        path: &str,
    ) -> Result<Response<Bytes>, CloudError> {
        let request = Request::get(path).body(Bytes::new());
        self.exchange(endpoint, request, Service::Certificates)
            .await
    }

    /// Reads a token or credentials file as text, without a byte order mark or surrounding white space.
    ///
    /// # Errors
    /// [`CloudError::Credentials`] if the file is unreadable, empty or not text.
    pub fn read_credential_file(&self, path: &Path) -> Result<String, CloudError> {
        let unusable = |problem: &dyn fmt::Display| {
            CloudError::Credentials(format!("cannot use {}: {problem}", path.display()))
        };
        let mut content = Vec::new();
        let file = self.host.disk.open_read(path);
        let mut file =
            std::io::Read::take(file.map_err(|error| unusable(&error))?, CREDENTIAL_FILE_MAX);
        std::io::Read::read_to_end(&mut file, &mut content).map_err(|error| unusable(&error))?;
        if file.limit() == 0 {
            return Err(unusable(&"it is larger than 1 MiB"));
        }
        let text = decode_text(&content).map_err(|error| unusable(&error))?;
        match text.trim() {
            "" => Err(unusable(&"it is empty")),
            text => Ok(text.to_owned()),
        }
    }

    async fn exchange(
        &self,
        endpoint: &Endpoint,
        request: Result<Request<Bytes>, http::Error>,
        service: Service,
    ) -> Result<Response<Bytes>, CloudError> {
        let request = endpoint.resolve(request)?;
        let (timeout, response_bytes_max) = match service {
            Service::Api => (API_TIMEOUT, API_RESPONSE_MAX),
            Service::Metadata | Service::Certificates => (METADATA_TIMEOUT, METADATA_RESPONSE_MAX),
        };
        let web = WebClient {
            host: self.host.clone(),
            timeout,
            response_bytes_max,
        };
        let request = web.request(&endpoint.0, request).retries(Retries::NONE);
        let response = Box::pin(request.direct(service == Service::Metadata).send()).await;
        response.map_err(|error| CloudError::Unavailable(describe_with_causes(&error)))
    }
}

/// Truncates text from another service for use in an error message, and replaces control characters.
#[must_use]
pub fn excerpt(text: &str) -> String {
    let characters = text.trim().chars().take(400);
    characters
        .map(|one| if one.is_control() { ' ' } else { one })
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_api_needs_tls_unless_it_is_on_loopback() {
        for text in ["https://kms.example", "http://127.0.0.1:5000/base"] {
            assert_eq!(Endpoint::api(text).unwrap().to_string(), text);
        }
        for text in ["http://kms.example", "kms.example", "https://a@b", ""] {
            assert!(Endpoint::api(text).is_err(), "{text}");
        }
    }
}
