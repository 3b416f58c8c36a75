//! Requests and responses of the witness protocol (C2SP tlog-witness).
//!
//! A witness accepts a checkpoint from any sender, but only with a proof that it extends the last checkpoint that the
//! witness cosigned. The caller handles HTTP, and must persist the new checkpoint before responding.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use thiserror::Error;

use crate::checkpoint::{Checkpoint, parse_number};
use crate::note::{NOTE_LENGTH_MAX, NoteError, NoteVerifier, NoteVerifyError, SignedNote};
use crate::proof::{ProofVerifyError, parse_hash_lines, verify_consistency};
use crate::tree::{Hash, empty_root};

/// Maximum number of hashes in a consistency proof, as set by the specification.
pub const PROOF_HASHES_MAX: usize = 63;

/// Maximum length of a request: a note, preceded by the size line and the proof.
pub const REQUEST_LENGTH_MAX: usize = NOTE_LENGTH_MAX + 4 * 1024;

/// The content type of a response that reports the witness's latest tree size.
pub const TREE_SIZE_CONTENT_TYPE: &str = "text/x.tlog.size";

const OLD_SIZE_PREFIX: &str = "old ";

/// The body of an `add-checkpoint` request, well formed but not verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddCheckpoint {
    /// Size of the last checkpoint that the witness cosigned, or 0 if there is none.
    pub old_size: u64,
    /// The consistency proof from the last cosigned checkpoint to the new checkpoint.
    pub proof: Vec<Hash>,
    /// The new checkpoint, signed by the log.
    pub note: SignedNote,
}

/// An error parsing a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum AddCheckpointError {
    /// More than [`REQUEST_LENGTH_MAX`] bytes.
    #[error("the request is too long")]
    TooLong,
    /// The first line is not `old`, a space and a number.
    #[error("the first line is not `old SIZE`")]
    InvalidOldSize,
    /// A proof line is not a base64-encoded 32-byte hash, there are too many lines, or the proof is not followed by an
    /// empty line.
    #[error("the consistency proof is malformed, or has no empty line after it")]
    MalformedProof,
    /// The remainder of the request is not a signed note.
    #[error("the checkpoint is not a signed note")]
    Note(#[source] NoteError),
}

/// The reason why a witness refuses to cosign.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum CosignRefusal {
    /// The signed text is not a checkpoint, or its size is less than the old size.
    #[error("the request is inconsistent")]
    Malformed,
    /// The log is unknown.
    #[error("this witness does not know the log")]
    UnknownLog,
    /// The checkpoint has no valid signature from any of the log's known keys.
    #[error("the checkpoint is not signed by a log key that this witness trusts")]
    NotSigned,
    /// The old size does not match the witness's last checkpoint.
    #[error("the last cosigned checkpoint has tree size {size}")]
    OldSizeMismatch {
        /// The tree size of the last checkpoint that the witness cosigned.
        size: u64,
    },
    /// The log presented two different trees of the same size.
    #[error("the log previously presented a different tree of the same size")]
    Fork,
    /// The consistency proof from the last checkpoint is invalid.
    #[error("the checkpoint is inconsistent with the last cosigned one, or the proof is invalid")]
    NotProved(#[source] ProofVerifyError),
}

impl CosignRefusal {
    /// Returns the HTTP status that the specification defines for this rejection.
    #[must_use]
    pub fn status(self) -> u16 {
        match self {
            Self::Malformed => 400,
            Self::NotSigned => 403,
            Self::UnknownLog => 404,
            Self::OldSizeMismatch { .. } => 409,
            Self::Fork | Self::NotProved(_) => 422,
        }
    }
}

impl AddCheckpoint {
    /// Returns the unverified origin of the checkpoint.
    #[must_use]
    pub fn origin(&self) -> &str {
        let text = self.note.unverified_text();
        text.split('\n').next().unwrap_or_default()
    }

    /// Parses the checkpoint without verifying its signature. Returns `None` if it is malformed.
    #[must_use]
    pub fn unverified_checkpoint(&self) -> Option<Checkpoint> {
        Checkpoint::parse(self.note.unverified_text()).ok()
    }

    /// Verifies the request against the known log keys and the last checkpoint cosigned for this log, and returns the
    /// checkpoint to cosign.
    ///
    /// # Errors
    /// The error for the first failed check. Checks run in the order given in the specification.
    pub fn check(
        &self,
        log_verifiers: &[NoteVerifier],
        last_cosigned: Option<&Checkpoint>,
    ) -> Result<Checkpoint, CosignRefusal> {
        let origin = self.origin();
        let mut text = Err(CosignRefusal::UnknownLog);
        for key in log_verifiers.iter().filter(|log| log.name() == origin) {
            match self.note.verify(key) {
                Ok(signed) => text = Ok(signed),
                // A single invalid signature causes the note to be rejected, even if another signature is valid.
                Err(NoteVerifyError::WrongSignature) => return Err(CosignRefusal::NotSigned),
                Err(NoteVerifyError::NotSigned) => text = text.or(Err(CosignRefusal::NotSigned)),
            }
        }
        let new = Checkpoint::parse(text?).map_err(|_| CosignRefusal::Malformed)?;
        if self.old_size > new.size {
            return Err(CosignRefusal::Malformed);
        }
        let (size, root) = last_cosigned.map_or((0, empty_root()), |last_cosigned| {
            (last_cosigned.size, last_cosigned.root)
        });
        if self.old_size != size {
            return Err(CosignRefusal::OldSizeMismatch { size });
        }
        if size == new.size && root != new.root {
            return Err(CosignRefusal::Fork);
        }
        let proved = verify_consistency(size, &root, new.size, &new.root, &self.proof);
        proved.map_err(CosignRefusal::NotProved)?;
        Ok(new)
    }
}

impl fmt::Display for AddCheckpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{OLD_SIZE_PREFIX}{}", self.old_size)?;
        for hash in &self.proof {
            writeln!(f, "{}", BASE64.encode(hash))?;
        }
        write!(f, "\n{}", self.note)
    }
}

impl FromStr for AddCheckpoint {
    type Err = AddCheckpointError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > REQUEST_LENGTH_MAX {
            return Err(AddCheckpointError::TooLong);
        }
        let first = text
            .strip_prefix(OLD_SIZE_PREFIX)
            .and_then(|it| it.split_once('\n'));
        let (digits, rest) = first.ok_or(AddCheckpointError::InvalidOldSize)?;
        let old_size = parse_number(digits).ok_or(AddCheckpointError::InvalidOldSize)?;
        let lines = parse_hash_lines(rest, PROOF_HASHES_MAX);
        let (proof, note) = lines.ok_or(AddCheckpointError::MalformedProof)?;
        Ok(Self {
            old_size,
            proof,
            note: SignedNote::parse(note).map_err(AddCheckpointError::Note)?,
        })
    }
}

/// Parses a response of type [`TREE_SIZE_CONTENT_TYPE`].
#[must_use]
pub fn parse_size_response(response_body: &str) -> Option<u64> {
    parse_number(response_body.strip_suffix('\n')?)
}
