//! Fetches a log from a web server.
//!
//! TLS is verified against the system roots or the specified ones, and transient failures are retried a few times. The
//! content is not verified here.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use mintmark_client::failure::{Exit, Failure};
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::{BaseUrl, BaseUrlError};
use mintmark_runtime::http::client::{HttpClient, HttpError};
use mintmark_runtime::http::web::{system_web_trust, web_dial_target};
use mintmark_runtime::tls::web::WebTrust;
use rustls_pki_types::CertificateDer;

use crate::layout::CHECKPOINT_PATH;

/// Timeout per file, from connecting to the last byte.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Enough for 256 length-prefixed leaves of 64 KiB, which is far larger than any Mintmark leaf.
const RESPONSE_BYTES_MAX: usize = 17 * 1024 * 1024;
/// Maximum attempts per file.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of characters shown from an error response.
const SHOWN_MAX: usize = 300;

/// A log at a base URL, which has no trailing slash.
#[derive(Debug)]
pub struct WebLog {
    client: HttpClient,
    url: String,
    base: BaseUrl,
}

impl fmt::Display for WebLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl WebLog {
    /// Parses a URL. If `roots` is given, it replaces the system roots.
    pub fn parse(
        url: &str,
        roots: Option<Vec<CertificateDer<'static>>>,
        host: &Host,
    ) -> Result<Self, Failure> {
        let base: BaseUrl = url.parse().map_err(|why: BaseUrlError| {
            Failure::new("MM-3505", Exit::Usage, format!("{url} {why}"))
        })?;
        let trust = match roots {
            _ if !base.is_https() => None,
            Some(roots) => Some(WebTrust {
                roots,
                ..WebTrust::default()
            }),
            None => Some(system_web_trust(host)),
        };
        let target = web_dial_target(host, base.host_and_port(), trust).map_err(|error| {
            let what = "no certificate can vouch for the web server";
            Failure::new("MM-3505", Exit::Usage, what)
                .with_cause(&error)
                .with_next_step("name a file with its authority: --ca FILE")
        })?;
        Ok(Self {
            client: HttpClient {
                network: Arc::clone(&host.network),
                target,
                timeout: FETCH_TIMEOUT,
                response_bytes_max: RESPONSE_BYTES_MAX,
            },
            url: url.trim_end_matches('/').to_owned(),
            base,
        })
    }

    /// Fetches a file under the base URL, returning `None` if it is missing or forbidden.
    pub async fn get(&self, file_name: &str) -> Result<Option<Vec<u8>>, Failure> {
        let response = self.send_with_retries(file_name).await?;
        match response.status() {
            StatusCode::OK => Ok(Some(response.into_body().into())),
            StatusCode::NOT_FOUND | StatusCode::FORBIDDEN => Ok(None),
            // The leaves are past their retention period. For the checkpoint, this status means that the log has ended.
            StatusCode::GONE if file_name != CHECKPOINT_PATH => Ok(None),
            status => {
                let text = String::from_utf8_lossy(response.body());
                let text: String = text.trim().chars().take(SHOWN_MAX).collect();
                Err(self
                    .failed(file_name)
                    .with_reason(format!("{status}: {text}")))
            }
        }
    }

    /// Returns true if the server responds with 410 Gone.
    pub async fn is_gone(&self, file_name: &str) -> Result<bool, Failure> {
        Ok(self.send_with_retries(file_name).await?.status() == StatusCode::GONE)
    }

    /// Sends a request, retrying on transport and server errors.
    async fn send_with_retries(&self, name: &str) -> Result<Response<Bytes>, Failure> {
        let mut attempts = 1;
        loop {
            let outcome = self.send(name).await;
            let is_busy = match &outcome {
                Ok(response) => response.status().is_server_error(),
                Err(_) => true,
            };
            if !is_busy || attempts == ATTEMPTS_MAX {
                return outcome.map_err(|error| self.failed(name).with_cause(&error));
            }
            attempts += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn send(&self, name: &str) -> Result<Response<Bytes>, HttpError> {
        let mut request = Request::new(Bytes::new());
        // The path came from a valid URL, and the file names are trusted.
        if let Ok(uri) = self.base.file_path(name).parse() {
            *request.uri_mut() = uri;
        }
        self.client.send(request).await
    }

    fn failed(&self, name: &str) -> Failure {
        let what = format!("cannot get {}/{name}", self.url);
        Failure::new("MM-3506", Exit::Unavailable, what)
    }
}
