//! A log on a web server.
//!
//! Always: TLS is checked with the machine's roots, or with those that were named; a server that is busy is asked again a
//! few times.
//!
//! Not here: believing what it says.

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

/// For one file, from connecting to the last byte.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// 256 leaves of 64 KiB, which no leaf of ours is near to, with their lengths.
const ANSWER_MAX: usize = 17 * 1024 * 1024;
/// How often a file is asked for, and the pause in between.
const TRIES: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Characters of a refusal that are shown.
const SHOWN_MAX: usize = 300;

/// The place of a log, without a slash at its end.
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
    /// Reads a URL. `ca_file` is a file with certificates that vouch for the server instead of the machine's.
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

    /// A file below the place; `None` when it is not there, or not shown.
    pub async fn get(&self, file_name: &str) -> Result<Option<Vec<u8>>, Failure> {
        let answer = self.answer(file_name).await?;
        match answer.status() {
            StatusCode::OK => Ok(Some(answer.into_body().into())),
            StatusCode::NOT_FOUND | StatusCode::FORBIDDEN => Ok(None),
            // The time of its leaves is over. A checkpoint that is gone is that of a log that ended.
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

    /// Whether the server says that a file is gone for good.
    pub async fn is_gone(&self, file_name: &str) -> Result<bool, Failure> {
        Ok(self.answer(file_name).await?.status() == StatusCode::GONE)
    }

    /// The answer of a server, which may be busy for a while.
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
        // The path was part of a URL, and names are ours.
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
