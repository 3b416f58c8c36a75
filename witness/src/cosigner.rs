//! The witness's HTTP service (C2SP tlog-witness).
//!
//! A checkpoint is verified, stored (`witness_store`) and cosigned in one atomic step per log, which completes even if
//! the client disconnects. Concurrent requests therefore cannot cause the witness to cosign two conflicting histories
//! of a log.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use http::{StatusCode, header};
use mintmark_client::context::ClientContext;
use mintmark_client::failure::Failure;
use mintmark_runtime::caller_log::CallerLogLimiter;
use mintmark_runtime::host::Host;
use mintmark_tlog::Checkpoint;
use mintmark_tlog::cosignature::{WitnessKey, WitnessSignError, WitnessSigner};
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::witness::{
    AddCheckpoint, CosignRefusal, REQUEST_LENGTH_MAX, TREE_SIZE_CONTENT_TYPE,
};
use parking_lot::Mutex;

use crate::witness_store::{
    EvidenceKind, SaveEvidenceOutcome, Signers, WitnessStore, log_name_hash,
};

const TEXT: &str = "text/plain; charset=utf-8";

/// The state of a running witness.
#[derive(Debug)]
pub struct CosignerService {
    host: Host,
    witness_store: WitnessStore,
    signers: Signers,
    logs: BTreeMap<String, WitnessedLog>,
    lines: CallerLogLimiter,
}

/// A log that the witness is configured for.
#[derive(Debug)]
struct WitnessedLog {
    keys: Vec<NoteVerifier>,
    /// The last cosigned checkpoint. This lock also guards writes to its file.
    last: Mutex<Option<Checkpoint>>,
    /// Whether a message has already been logged about reaching the limit on saved fork evidence.
    is_full: AtomicBool,
}

#[derive(Debug, PartialEq, Eq)]
struct CosignerResponse {
    status: StatusCode,
    kind: &'static str,
    body: String,
}

impl CosignerResponse {
    fn text(status: StatusCode, body: impl std::fmt::Display) -> Self {
        Self {
            status,
            kind: TEXT,
            body: format!("{body}\n"),
        }
    }
}

impl From<CosignRefusal> for CosignerResponse {
    fn from(refusal: CosignRefusal) -> Self {
        let status = StatusCode::from_u16(refusal.status()).unwrap_or(StatusCode::BAD_REQUEST);
        match refusal {
            CosignRefusal::OldSizeMismatch { size } => Self {
                status,
                kind: TREE_SIZE_CONTENT_TYPE,
                body: format!("{size}\n"),
            },
            refusal => Self::text(status, refusal),
        }
    }
}

impl IntoResponse for CosignerResponse {
    fn into_response(self) -> Response {
        let kind = [(header::CONTENT_TYPE, self.kind)];
        (self.status, kind, self.body).into_response()
    }
}

impl CosignerService {
    /// Loads the last cosigned checkpoint of each log.
    pub fn open(
        witness_store: WitnessStore,
        logs: BTreeMap<String, Vec<NoteVerifier>>,
        name: Option<&str>,
        context: &ClientContext,
    ) -> Result<Self, Failure> {
        let signers = witness_store.signers(name, context)?;
        let [signer, _] = &signers;
        let remember = |(log, keys): (String, Vec<NoteVerifier>)| {
            let known = WitnessedLog {
                keys,
                last: Mutex::new(witness_store.last_cosigned(&log, signer.key())?),
                is_full: AtomicBool::new(false),
            };
            Ok((log, known))
        };
        let logs: Result<_, Failure> = logs.into_iter().map(remember).collect();
        Ok(Self {
            host: context.host.clone(),
            logs: logs?,
            lines: CallerLogLimiter::default(),
            signers,
            witness_store,
        })
    }

    /// Returns the witness's Ed25519 and ML-DSA-44 public keys.
    pub fn public_keys(&self) -> [&WitnessKey; 2] {
        self.signers.each_ref().map(WitnessSigner::key)
    }

    /// Returns the routes of the C2SP tlog-witness protocol.
    pub fn router(self: Arc<Self>) -> Router {
        Router::new()
            .route("/add-checkpoint", post(add_checkpoint))
            .route("/{log}/checkpoint", get(last_checkpoint))
            .route("/", get(show))
            .layer(DefaultBodyLimit::max(REQUEST_LENGTH_MAX))
            .with_state(self)
    }

    /// Cosigns or rejects a checkpoint. Blocks until the checkpoint is stored.
    fn decide(&self, body: &str) -> CosignerResponse {
        let request: AddCheckpoint = match body.parse() {
            Ok(request) => request,
            Err(error) => return CosignerResponse::text(StatusCode::BAD_REQUEST, error),
        };
        let Some(log) = self.logs.get(request.origin()) else {
            return CosignRefusal::UnknownLog.into();
        };
        let mut last = log.last.lock();
        let checkpoint = match request.check(&log.keys, last.as_ref()) {
            Ok(checkpoint) => checkpoint,
            Err(refusal) => {
                self.keep_sign(&request, log, last.as_ref(), refusal, body);
                return refusal.into();
            }
        };
        let now = self.host.clock.now().unix_secs().unsigned_abs();
        let (mut cosigned, mut lines) = (request.note, Vec::new());
        for signer in &self.signers {
            match signer.cosign(&cosigned, now) {
                Ok((line, note)) => {
                    lines.push(line.to_string());
                    cosigned = note;
                }
                // The log's name is too long for an ML-DSA-44 cosignature.
                Err(WitnessSignError::SigningFailed) => {}
                Err(error) => return CosignerResponse::text(StatusCode::BAD_REQUEST, error),
            }
        }
        // There is no need to store the same checkpoint again.
        if last.as_ref() != Some(&checkpoint) {
            if let Err(error) = self.witness_store.save_cosigned(&checkpoint, &cosigned) {
                if self.lines.may_log_deduplicated("", "not kept") {
                    tracing::error!(%error, "cannot store a checkpoint, so it was not cosigned");
                }
                let what = "this witness cannot write to its disk";
                return CosignerResponse::text(StatusCode::INTERNAL_SERVER_ERROR, what);
            }
            tracing::debug!(
                log = checkpoint.origin,
                leaves = checkpoint.size,
                "cosigned a checkpoint"
            );
            *last = Some(checkpoint);
        }
        CosignerResponse::text(StatusCode::OK, lines.join("\n"))
    }

    /// Saves evidence of a split log history. A single fork is conclusive. A failed consistency proof is inconclusive,
    /// because anyone can send a bad proof with a genuine checkpoint, so all affected checkpoints are saved, up to a
    /// limit.
    fn keep_sign(
        &self,
        request: &AddCheckpoint,
        known: &WitnessedLog,
        last: Option<&Checkpoint>,
        refusal: CosignRefusal,
        body: &str,
    ) {
        let kind = match refusal {
            CosignRefusal::Fork => EvidenceKind::Fork,
            CosignRefusal::NotProved(_) => EvidenceKind::ConsistencyUnproven,
            _ => return,
        };
        // An unnecessary proof submitted with the current checkpoint is not evidence of a fork.
        let shown = request.unverified_checkpoint();
        let Some(shown) = shown.filter(|shown| last != Some(shown)) else {
            return;
        };
        let log = request.origin();
        match self.witness_store.save_evidence(&shown, kind, body) {
            Ok(SaveEvidenceOutcome::AlreadySaved) => {}
            Ok(SaveEvidenceOutcome::LimitReached)
                if known.is_full.swap(true, Ordering::Relaxed) => {}
            Ok(SaveEvidenceOutcome::LimitReached) => tracing::error!(
                log,
                request = body,
                "received another checkpoint without a valid proof, but the limit for storing them is reached; \
                 ask the log's operator about the .unproved files, then move them elsewhere"
            ),
            Ok(SaveEvidenceOutcome::Saved(file)) if refusal == CosignRefusal::Fork => {
                tracing::error!(
                    log,
                    file = %file.display(),
                    "the log has signed two conflicting histories: this file and the checkpoint next to it are \
                     the evidence"
                )
            }
            Ok(SaveEvidenceOutcome::Saved(file)) => {
                known.is_full.store(false, Ordering::Relaxed);
                tracing::warn!(
                    log,
                    file = %file.display(),
                    "cannot verify that a checkpoint is consistent with the last cosigned one: the proof is \
                     invalid, or the log has two histories; contact its operator"
                );
            }
            Err(error) if self.lines.may_log_deduplicated("", "refused and not kept") => {
                tracing::error!(log, %error, "cannot store a rejected checkpoint");
            }
            Err(_) => {}
        }
    }

    /// Renders a status page for browsers.
    fn describe(&self) -> String {
        let mut text = format!(
            "A witness of transparency logs (C2SP tlog-witness).\n\n{}\n",
            self.public_keys().map(ToString::to_string).join("\n")
        );
        for (name, log) in &self.logs {
            let last = log.last.lock();
            let size = last.as_ref().map_or(0, |last| last.size);
            // Writing to a string cannot fail.
            let _ = write!(text, "\n{name}: {size} leaves");
        }
        text
    }
}

async fn add_checkpoint(State(desk): State<Arc<CosignerService>>, body: Bytes) -> CosignerResponse {
    let Ok(body) = String::from_utf8(body.into()) else {
        return CosignerResponse::text(StatusCode::BAD_REQUEST, "the request is not UTF-8");
    };
    let disk = Arc::clone(&desk.host.disk);
    let decided = disk.run(move || desk.decide(&body)).await;
    decided.unwrap_or_else(|error| {
        tracing::error!(%error, "failed to process a checkpoint");
        CosignerResponse::text(StatusCode::INTERNAL_SERVER_ERROR, "internal witness error")
    })
}

/// Serves the last cosigned checkpoint of a log to monitors.
async fn last_checkpoint(
    State(desk): State<Arc<CosignerService>>,
    Path(hash): Path<String>,
) -> CosignerResponse {
    let mut logs = desk.logs.keys();
    if let Some(log) = logs.find(|log| log_name_hash(log) == hash) {
        let (log, reader) = (log.clone(), Arc::clone(&desk));
        let read = desk
            .host
            .disk
            .run(move || reader.witness_store.last_cosigned_note(&log));
        if let Ok(Ok(body)) = read.await.flatten().map(String::from_utf8) {
            return CosignerResponse {
                status: StatusCode::OK,
                kind: TEXT,
                body,
            };
        }
    }
    CosignerResponse::text(StatusCode::NOT_FOUND, "no cosigned checkpoint for this log")
}

async fn show(State(desk): State<Arc<CosignerService>>) -> CosignerResponse {
    CosignerResponse::text(StatusCode::OK, desk.describe())
}

#[cfg(test)]
mod tests;
