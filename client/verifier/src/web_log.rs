//! Fetches a log from a web server.
//!
//! The server's TLS certificate is verified against the system roots, or against custom roots if specified. Transient
//! failures are retried a few times. This module does not verify the content.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::{BaseUrl, BaseUrlError};
use mintmark_runtime::http::web::{Redirects, Retries, WebClient};
use mintmark_runtime::tls::web::third_party_config;
use rustls_pki_types::CertificateDer;

use crate::layout::CHECKPOINT_PATH;

/// Timeout per file, from connecting to the last byte.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Large enough for 256 length-prefixed leaves of 64 KiB each. Actual Mintmark leaves are far smaller.
const RESPONSE_BYTES_MAX: usize = 17 * 1024 * 1024;
const RETRIES: Retries = Retries {
    attempts: 5,
    within: Duration::from_secs(120),
};
/// Maximum number of characters shown from an error response.
const SHOWN_MAX: usize = 300;

/// A log served at a base URL, stored without a trailing slash.
#[derive(Debug)]
pub struct WebLog {
    web: WebClient,
    roots: Option<Vec<CertificateDer<'static>>>,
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
            Failure::new(code::LOG_URL_INVALID, format!("{url} {why}"))
        })?;
        if base.is_https() {
            third_party_config(host, base.host_and_port(), roots.clone()).map_err(|error| {
                let what = "no CA certificate is available to verify the web server";
                Failure::new(code::LOG_URL_INVALID, what)
                    .with_cause(&error)
                    .with_next_step("specify its CA certificate with --ca FILE")
            })?;
        }
        Ok(Self {
            web: WebClient {
                host: host.clone(),
                timeout: FETCH_TIMEOUT,
                response_bytes_max: RESPONSE_BYTES_MAX,
            },
            roots,
            url: url.trim_end_matches('/').to_owned(),
            base,
        })
    }

    /// Fetches a file under the base URL, returning `None` if it is missing or forbidden.
    pub async fn get(&self, file_name: &str) -> Result<Option<Vec<u8>>, Failure> {
        let response = self.send(file_name).await?;
        match response.status() {
            StatusCode::OK => Ok(Some(response.into_body().into())),
            StatusCode::NOT_FOUND | StatusCode::FORBIDDEN => Ok(None),
            // The leaves are past their retention period. When returned for the checkpoint, this status instead means
            // that the log has been closed.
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
        Ok(self.send(file_name).await?.status() == StatusCode::GONE)
    }

    async fn send(&self, name: &str) -> Result<Response<Bytes>, Failure> {
        let mut request = Request::new(Bytes::new());
        // The path came from a valid URL, and the file names are trusted.
        if let Ok(uri) = self.base.file_path(name).parse() {
            *request.uri_mut() = uri;
        }
        let request = self
            .web
            .request(&self.base, request)
            .roots(self.roots.clone());
        let request = request.retries(RETRIES).redirects(Redirects::Download);
        let outcome = request.send().await;
        outcome.map_err(|error| self.failed(name).with_cause(&error))
    }

    fn failed(&self, name: &str) -> Failure {
        let what = format!("cannot get {}/{name}", self.url);
        Failure::new(code::LOG_UNAVAILABLE, what)
    }
}
