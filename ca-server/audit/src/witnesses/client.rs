//! Asking one witness to cosign a checkpoint (C2SP tlog-witness).
//!
//! Always: an answer counts only with a right cosignature by the witness's key, whoever gave it; so it may come over
//! plain HTTP. What a witness says instead is told in words that an operator can act on.
//!
//! Not here: when to ask, and how many witnesses it takes (`super`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::{BaseUrl, BaseUrlError};
use mintmark_runtime::http::client::{HttpClient, HttpError};
use mintmark_runtime::http::web::{system_web_trust, web_dial_target};
use mintmark_tlog::cosignature::{WITNESS_RESPONSE_LENGTH_MAX, WitnessKey, WitnessResponseError};
use mintmark_tlog::note::SignedNote;
use mintmark_tlog::witness::{AddCheckpoint, TREE_SIZE_CONTENT_TYPE, parse_size_response};
use thiserror::Error;

use crate::hashes::{HashStore, HashesError};

/// For one request, from connecting to the last byte of the answer.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Requests for one cosignature: the second begins where the witness says that it is, the third where it is then, if
/// another server asked it in between.
const TRIES: usize = 3;
/// Characters of an answer that are repeated.
const RESPONSE_EXCERPT_MAX: usize = 100;

/// Why a witness did not cosign.
#[derive(Debug, Error)]
pub enum CosignError {
    /// Its URL cannot be used.
    #[error("its URL {0}")]
    InvalidUrl(#[from] BaseUrlError),
    /// There are no roots for its certificate.
    #[error("TLS cannot be spoken with it")]
    Tls(#[source] rustls::Error),
    /// The witness did not answer.
    #[error("it does not answer")]
    Http(#[source] HttpError),
    /// The log's own hashes are not there.
    #[error("this server has no proof for it yet")]
    Proof(#[source] HashesError),
    /// The witness does not know the log: its operator has to add it.
    #[error("it does not know this log; its operator has to add the key of the log")]
    UnknownLog,
    /// It has the key of an earlier log, or of another.
    #[error("it knows another key of this log")]
    LogKeyMismatch,
    /// It has seen what is not here.
    #[error(
        "it has cosigned another history of this log, with {0} leaves; find out which servers signed that before anything \
         else"
    )]
    Fork(u64),
    /// It is too slow.
    #[error("it has not cosigned in time")]
    TimedOut,
    /// Other checkpoints reach the witness at the same time, again and again.
    #[error("it got other checkpoints at the same time")]
    ConcurrentUpdates,
    /// Its answer cannot be used.
    #[error("it answers without a right cosignature")]
    InvalidResponse(#[source] WitnessResponseError),
    /// It said no in another way.
    #[error("it answers {status}: {response_excerpt:?}")]
    Refused {
        status: StatusCode,
        /// The first words.
        response_excerpt: String,
    },
}

#[derive(Debug, Clone)]
pub struct WitnessClient {
    client: HttpClient,
    path: String,
    key: WitnessKey,
}

impl WitnessClient {
    /// The witness with this key at this URL. Certificates are checked with the roots that the machine trusts.
    ///
    /// # Errors
    /// When the URL or TLS cannot be used.
    pub fn new(host: &Host, key: WitnessKey, url: &str) -> Result<Self, CosignError> {
        // The submission prefix of its specification.
        let prefix: BaseUrl = url.parse()?;
        let trust = prefix.is_https().then(|| system_web_trust(host));
        Ok(Self {
            client: HttpClient {
                network: Arc::clone(&host.network),
                target: web_dial_target(host, prefix.host_and_port(), trust)
                    .map_err(CosignError::Tls)?,
                timeout: TIMEOUT,
                response_bytes_max: WITNESS_RESPONSE_LENGTH_MAX,
            },
            path: prefix.file_path("add-checkpoint"),
            key,
        })
    }

    /// Has a checkpoint of `size` leaves cosigned, and returns it with the cosignature. `old_size` is the size that the
    /// witness saw last, as far as anybody here knows.
    ///
    /// # Errors
    /// Why it did not.
    pub async fn cosign(
        &self,
        hashes: &HashStore,
        mut note: SignedNote,
        size: u64,
        old_size: u64,
    ) -> Result<SignedNote, CosignError> {
        let mut old_size = old_size.min(size);
        for _ in 0..TRIES {
            let proof = hashes.prove_consistency(old_size, size).await;
            let request = AddCheckpoint {
                old_size,
                proof: proof.map_err(CosignError::Proof)?,
                note: note.clone(),
            };
            let answer = self.send(&request).await.map_err(CosignError::Http)?;
            let body = String::from_utf8_lossy(answer.body());
            match answer.status() {
                StatusCode::OK => {
                    let added = self.key.add_cosignature_from_response(&mut note, &body);
                    return added.map(|_| note).map_err(CosignError::InvalidResponse);
                }
                StatusCode::CONFLICT => match known_size(&answer) {
                    // It has seen more than there is, or objects to the very size that it names.
                    Some(known) if known > size || known == old_size => {
                        return Err(CosignError::Fork(known));
                    }
                    Some(known) => old_size = known,
                    None => return Err(CosignError::Fork(old_size)),
                },
                StatusCode::NOT_FOUND => return Err(CosignError::UnknownLog),
                StatusCode::FORBIDDEN => return Err(CosignError::LogKeyMismatch),
                // The proof does not lead from what it has seen to this checkpoint.
                StatusCode::UNPROCESSABLE_ENTITY => return Err(CosignError::Fork(old_size)),
                status => {
                    let response_excerpt = body.chars().take(RESPONSE_EXCERPT_MAX).collect();
                    return Err(CosignError::Refused {
                        status,
                        response_excerpt,
                    });
                }
            }
        }
        Err(CosignError::ConcurrentUpdates)
    }

    async fn send(&self, asked: &AddCheckpoint) -> Result<Response<Bytes>, HttpError> {
        let mut request = Request::new(Bytes::from(asked.to_string()));
        *request.method_mut() = http::Method::POST;
        // It was part of a URL.
        if let Ok(path) = self.path.parse() {
            *request.uri_mut() = path;
        }
        self.client.send(request).await
    }
}

/// How far the witness says that it has seen the log.
fn known_size(answer: &Response<Bytes>) -> Option<u64> {
    let kind = answer.headers().get(header::CONTENT_TYPE)?;
    let kind = kind.to_str().ok()?.split(';').next()?.trim();
    let body = std::str::from_utf8(answer.body()).ok()?;
    (kind == TREE_SIZE_CONTENT_TYPE).then(|| parse_size_response(body))?
}
