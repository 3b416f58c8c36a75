//! The HTTP client shared by the `http` and `otlp` sinks.
//!
//! Events sent to another host are encrypted in transit, and the receiver is verified against the configured roots.
//! Files are reread for each request, so that certificates and secrets can be rotated. A secret file that is readable
//! by other users is rejected. An HTML page is never treated as an acknowledgement. Errors include an excerpt of the
//! response.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::{pem, text};
use mintmark_runtime::config::SYSTEMD_CREDENTIALS_DIRECTORY;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::http::web::{WebClient, retry_after};
use rustls_pki_types::CertificateDer;

use super::remote::DeliveryError;
use super::{SinkError, failed};

/// Timeout per request, generous enough for a slow receiver.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum response size. Responses are expected to contain no more than an error message.
const ANSWER_MAX: usize = 64 * 1024;
/// Upper bound on a receiver's `Retry-After`.
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// Number of response characters quoted in an error.
const RESPONSE_EXCERPT_MAX: usize = 200;

/// A receiver's URL and credential files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebEndpoint {
    /// URL that batches are posted to.
    pub address: WebAddress,
    /// PEM file with the CAs that the receiver is verified against.
    pub ca: Option<PathBuf>,
    /// Secret file with headers to send, one `Name: value` per line.
    pub headers_file: Option<PathBuf>,
}

impl WebEndpoint {
    /// Posts a body, and returns the response if it was accepted.
    ///
    /// # Errors
    /// [`DeliveryError::RejectedRecords`] if the receiver rejects the body itself.
    pub async fn post(
        &self,
        host: &Host,
        extra_headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response<Bytes>, DeliveryError> {
        let roots = self.roots(host).map_err(DeliveryError::Temporary)?;
        let mut headers = self.headers(host).map_err(DeliveryError::Temporary)?;
        headers.extend(extra_headers);
        let mut request = Request::new(body);
        *request.method_mut() = http::Method::POST;
        let path = self.address.path().parse();
        *request.uri_mut() =
            path.map_err(|error| DeliveryError::Temporary(self.sink_error(error)))?;
        *request.headers_mut() = headers;
        let web = WebClient {
            host: host.clone(),
            timeout: TIMEOUT,
            response_bytes_max: ANSWER_MAX,
        };
        let answer = web
            .request(&self.address, request)
            .roots(roots)
            .send()
            .await;
        let answer = answer.map_err(|error| DeliveryError::Temporary(self.sink_error(error)))?;
        let status = answer.status();
        let is_page = is_web_page(&answer);
        if status.is_success() && !is_page {
            return Ok(answer);
        }
        let said = String::from_utf8_lossy(answer.body());
        let said: String = said.chars().take(RESPONSE_EXCERPT_MAX).collect();
        let how = if is_page { " with a web page" } else { "" };
        let said = format!("it answers {status}{how}: {said:?}");
        let error = match retry_after(answer.headers(), host.clock.now()) {
            Some(pause) => SinkError::Busy {
                resource: self.address.to_string(),
                retry_after: pause.min(PAUSE_MAX),
                source: said.into(),
            },
            None => self.sink_error(said),
        };
        Err(match status {
            StatusCode::BAD_REQUEST
            | StatusCode::PAYLOAD_TOO_LARGE
            | StatusCode::UNPROCESSABLE_ENTITY => DeliveryError::RejectedRecords(error),
            _ => DeliveryError::Temporary(error),
        })
    }

    fn roots(&self, host: &Host) -> Result<Option<Vec<CertificateDer<'static>>>, SinkError> {
        match &self.ca {
            _ if !self.address.is_https() => Ok(None),
            Some(ca) => load_root_certificates(&*host.disk, ca).map(Some),
            None => Err(self.sink_error("no root certificates are configured")),
        }
    }

    fn headers(&self, host: &Host) -> Result<HeaderMap, SinkError> {
        match &self.headers_file {
            Some(file) => headers(file, &load_secret(&*host.disk, file)?),
            None => Ok(HeaderMap::new()),
        }
    }

    pub(super) fn sink_error(
        &self,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> SinkError {
        SinkError::Failed {
            resource: self.address.to_string(),
            source: source.into(),
        }
    }
}

/// Returns true if the response is an HTML page. In that case, both the body and the status come from a proxy or login
/// page. Some frameworks label all text as HTML, so the body must also contain a tag.
fn is_web_page(answer: &Response<Bytes>) -> bool {
    let kind = answer.headers().get(header::CONTENT_TYPE);
    let is_html = kind.is_some_and(|kind| {
        let kind = kind.as_bytes().to_ascii_lowercase();
        kind.starts_with(b"text/html") || kind.starts_with(b"application/xhtml")
    });
    is_html && answer.body().contains(&b'<')
}

/// Reads the certificates in a PEM file.
///
/// # Errors
/// If the file cannot be read or has no certificate.
pub(super) fn load_root_certificates(
    disk: &dyn Disk,
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, SinkError> {
    let content = disk.read(path).map_err(|error| failed(path, error))?;
    let roots = pem::parse_certificates(&content).map_err(|error| failed(path, error))?;
    if roots.is_empty() {
        return Err(failed(path, "it contains no certificate"));
    }
    Ok(roots)
}

/// Reads a secret file, which must be accessible only to its owner. Permissions are not checked for systemd
/// credentials, because systemd protects them.
///
/// # Errors
/// If the file cannot be read, or is accessible to others.
pub(super) fn load_secret(disk: &dyn Disk, path: &Path) -> Result<SecretBytes, SinkError> {
    let exposed = disk
        .mode_if_exposed(path)
        .map_err(|error| failed(path, error))?;
    if let Some(mode) = exposed.filter(|_| !path.starts_with(SYSTEMD_CREDENTIALS_DIRECTORY)) {
        let problem = format!("its mode is {mode:o}; it must be 0600");
        return Err(failed(path, problem));
    }
    let content = disk.read(path).map_err(|error| failed(path, error))?;
    Ok(SecretBytes::from(content))
}

/// Parses a headers file.
fn headers(path: &Path, content: &SecretBytes) -> Result<HeaderMap, SinkError> {
    let text = text::decode_text(content.expose()).map_err(|error| failed(path, error))?;
    let mut headers = HeaderMap::new();
    for (number, line) in (1..).zip(text.lines()) {
        if line.trim().is_empty() {
            continue;
        }
        let parts = line.split_once(':').and_then(|(name, value)| {
            let name: HeaderName = name.trim().parse().ok()?;
            let mut value: HeaderValue = value.trim().parse().ok()?;
            value.set_sensitive(true);
            // These are set by the HTTP client.
            let is_ours = [
                header::HOST,
                header::CONTENT_LENGTH,
                header::TRANSFER_ENCODING,
            ];
            (!is_ours.contains(&name)).then_some((name, value))
        });
        let (name, value) = parts
            .ok_or_else(|| failed(path, format!("line {number} is not a valid HTTP header")))?;
        headers.append(name, value);
    }
    Ok(headers)
}

#[cfg(test)]
mod tests;
