//! A client for one witness (C2SP tlog-witness).
//!
//! A response is accepted only if it has a valid cosignature from the witness's key, so plain HTTP is safe. Other
//! responses are mapped to errors that an operator can act on.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::{BaseUrl, BaseUrlError};
use mintmark_runtime::http::web::{WebClient, WebError};
use mintmark_tlog::cosignature::{WITNESS_RESPONSE_LENGTH_MAX, WitnessKey, WitnessResponseError};
use mintmark_tlog::note::SignedNote;
use mintmark_tlog::witness::{AddCheckpoint, TREE_SIZE_CONTENT_TYPE, parse_size_response};
use thiserror::Error;

use crate::hashes::{HashStore, HashesError};
use crate::tail::LeavesError;

/// Timeout per request, from connecting to the last byte of the response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of requests per cosignature. The second request uses the size reported by the witness, and the third
/// covers a concurrent update by another server.
const TRIES: usize = 3;
/// Number of response characters quoted in an error.
const RESPONSE_EXCERPT_MAX: usize = 100;

/// An error requesting a cosignature.
#[derive(Debug, Error)]
pub enum CosignError {
    /// The witness's URL is invalid.
    #[error("its URL {0}")]
    InvalidUrl(#[from] BaseUrlError),
    /// The witness did not respond.
    #[error("it does not answer")]
    Http(#[source] WebError),
    /// This server lacks the hashes for a consistency proof.
    #[error("this server has no proof for it yet")]
    Proof(#[source] HashesError),
    /// The hashes that connect the witness's last checkpoint to this one no longer exist.
    #[error(
        "its last checkpoint, with {0} events, is in the dropped part of the log; its operator has to reset this log"
    )]
    BehindDroppedEvents(u64),
    /// The log is not registered with the witness. The witness's operator must add it.
    #[error("it does not know this log; its operator has to add the key of the log")]
    UnknownLog,
    /// The witness has a different key for this log.
    #[error("it knows another key of this log")]
    LogKeyMismatch,
    /// The witness has cosigned a history that is inconsistent with this log.
    #[error(
        "it has cosigned another history of this log, with {0} leaves; find out which servers signed that before anything \
         else"
    )]
    Fork(u64),
    /// The witness did not cosign in time.
    #[error("it has not cosigned in time")]
    TimedOut,
    /// Every attempt conflicted with a concurrent update.
    #[error("it got other checkpoints at the same time")]
    ConcurrentUpdates,
    /// The response has no valid cosignature.
    #[error("it answers without a right cosignature")]
    InvalidResponse(#[source] WitnessResponseError),
    /// The witness returned another error status.
    #[error("it answers {status}: {response_excerpt:?}")]
    Refused {
        status: StatusCode,
        /// The start of the response body.
        response_excerpt: String,
    },
}

#[derive(Debug, Clone)]
pub struct WitnessClient {
    web: WebClient,
    prefix: BaseUrl,
    key: WitnessKey,
}

impl WitnessClient {
    /// Creates a client that verifies TLS against the system roots.
    ///
    /// # Errors
    /// If the URL is invalid.
    pub fn new(host: &Host, key: WitnessKey, url: &str) -> Result<Self, CosignError> {
        // The specification calls this the submission prefix.
        let prefix: BaseUrl = url.parse()?;
        Ok(Self {
            web: WebClient {
                host: host.clone(),
                timeout: TIMEOUT,
                response_bytes_max: WITNESS_RESPONSE_LENGTH_MAX,
            },
            prefix,
            key,
        })
    }

    /// Requests a cosignature for a checkpoint of `size` leaves, and returns the cosigned note. `old_size` is the last
    /// size that the witness is known to have seen.
    ///
    /// # Errors
    /// See [`CosignError`].
    pub async fn cosign(
        &self,
        hashes: &HashStore,
        mut note: SignedNote,
        size: u64,
        old_size: u64,
    ) -> Result<SignedNote, CosignError> {
        let mut old_size = old_size.min(size);
        for attempt in 0..TRIES {
            let proof = hashes.prove_consistency(old_size, size).await;
            if let Err(HashesError::Leaves(LeavesError::Dropped { .. })) = proof {
                if attempt > 0 {
                    return Err(CosignError::BehindDroppedEvents(old_size));
                }
                // The witness may have been reset since. If not, it responds with its size.
                old_size = 0;
                continue;
            }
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
                    // The witness is ahead of the log, or has rejected the same size that it reports.
                    Some(known) if known > size || known == old_size => {
                        return Err(CosignError::Fork(known));
                    }
                    Some(known) => old_size = known,
                    None => return Err(CosignError::Fork(old_size)),
                },
                StatusCode::NOT_FOUND => return Err(CosignError::UnknownLog),
                StatusCode::FORBIDDEN => return Err(CosignError::LogKeyMismatch),
                // The consistency proof from the witness's last checkpoint to this checkpoint is invalid.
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

    async fn send(&self, asked: &AddCheckpoint) -> Result<Response<Bytes>, WebError> {
        let mut request = Request::new(Bytes::from(asked.to_string()));
        *request.method_mut() = http::Method::POST;
        // The path came from a valid URL, so it parses.
        if let Ok(path) = self.prefix.file_path("add-checkpoint").parse() {
            *request.uri_mut() = path;
        }
        self.web.request(&self.prefix, request).send().await
    }
}

/// Parses the tree size from a conflict response.
fn known_size(answer: &Response<Bytes>) -> Option<u64> {
    let kind = answer.headers().get(header::CONTENT_TYPE)?;
    let kind = kind.to_str().ok()?.split(';').next()?.trim();
    let body = std::str::from_utf8(answer.body()).ok()?;
    (kind == TREE_SIZE_CONTENT_TYPE).then(|| parse_size_response(body))?
}
