//! Fetches a log from a web server.
//!
//! TLS is verified against the system roots or the specified ones, and transient failures are retried a few times. The
//! content is not verified here.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use mintmark_runtime::http::address::{BaseUrl, BaseUrlError};
use mintmark_runtime::http::client::{HttpClient, HttpError};
use mintmark_runtime::http::web::{system_web_trust, web_dial_target};
use mintmark_runtime::tls::web::WebTrust;

use super::log_source::CHECKPOINT_PATH;
use crate::command::x509::inspect;
use crate::context::Context;
use crate::failure::{Exit, Failure};

/// Timeout per file, from connecting to the last byte.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Enough for 256 length-prefixed leaves of 64 KiB, which is far larger than any Mintmark leaf.
const ANSWER_MAX: usize = 17 * 1024 * 1024;
/// Maximum attempts per file.
const TRIES: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of characters shown from an error response.
const SHOWN_MAX: usize = 300;

/// A log at a base URL, which has no trailing slash.
#[derive(Debug)]
pub struct WebLog {
    client: HttpClient,
    url: String,
    place: BaseUrl,
}

impl fmt::Display for WebLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl WebLog {
    /// Parses a URL. If `ca_file` is given, its certificates replace the system roots.
    pub fn parse(url: &str, ca_file: Option<&Path>, context: &Context) -> Result<Self, Failure> {
        let place: BaseUrl = url.parse().map_err(|why: BaseUrlError| {
            Failure::new("MM-3505", Exit::Usage, format!("{url} {why}"))
        })?;
        let trust = match ca_file {
            _ if !place.is_https() => None,
            Some(file) => Some(WebTrust {
                roots: inspect::read_certificates(file, context)?,
                ..WebTrust::default()
            }),
            None => Some(system_web_trust(&context.host)),
        };
        let target =
            web_dial_target(&context.host, place.host_and_port(), trust).map_err(|error| {
                let what = "no certificate can vouch for the web server";
                Failure::new("MM-3505", Exit::Usage, what)
                    .with_cause(&error)
                    .with_next_step("name a file with its authority: --ca FILE")
            })?;
        Ok(Self {
            client: HttpClient {
                network: Arc::clone(&context.host.network),
                target,
                timeout: FETCH_TIMEOUT,
                response_bytes_max: ANSWER_MAX,
            },
            url: url.trim_end_matches('/').to_owned(),
            place,
        })
    }

    /// Fetches a file under the base URL, returning `None` if it is missing or forbidden.
    pub async fn get(&self, file_name: &str) -> Result<Option<Vec<u8>>, Failure> {
        let answer = self.answer(file_name).await?;
        match answer.status() {
            StatusCode::OK => Ok(Some(answer.into_body().into())),
            StatusCode::NOT_FOUND | StatusCode::FORBIDDEN => Ok(None),
            // The leaves are past their retention period. For the checkpoint, this status means that the log has ended.
            StatusCode::GONE if file_name != CHECKPOINT_PATH => Ok(None),
            status => {
                let text = String::from_utf8_lossy(answer.body());
                let text: String = text.trim().chars().take(SHOWN_MAX).collect();
                Err(self
                    .failed(file_name)
                    .with_reason(format!("{status}: {text}")))
            }
        }
    }

    /// Returns true if the server responds with 410 Gone.
    pub async fn is_gone(&self, file_name: &str) -> Result<bool, Failure> {
        Ok(self.answer(file_name).await?.status() == StatusCode::GONE)
    }

    /// Sends a request, retrying on transport and server errors.
    async fn answer(&self, name: &str) -> Result<Response<Bytes>, Failure> {
        let mut tries = 1;
        loop {
            let outcome = self.ask(name).await;
            let is_busy = match &outcome {
                Ok(answer) => answer.status().is_server_error(),
                Err(_) => true,
            };
            if !is_busy || tries == TRIES {
                return outcome.map_err(|error| self.failed(name).with_cause(&error));
            }
            tries += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn ask(&self, name: &str) -> Result<Response<Bytes>, HttpError> {
        let mut request = Request::new(Bytes::new());
        // The path came from a valid URL, and the file names are trusted.
        if let Ok(uri) = self.place.file_path(name).parse() {
            *request.uri_mut() = uri;
        }
        self.client.send(request).await
    }

    fn failed(&self, name: &str) -> Failure {
        let what = format!("cannot get {}/{name}", self.url);
        Failure::new("MM-3506", Exit::Unavailable, what)
    }
}
