//! Requests to witnesses and their answers (C2SP tlog-witness).
//!
//! Always holds: a witness accepts a checkpoint only as an extension of the last one that it cosigned, proved to be so;
//! whoever sends it.
//!
//! Not here: HTTP, and keeping the last checkpoint, which has to be safe before the answer leaves.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use thiserror::Error;

use crate::checkpoint::{Checkpoint, parse_number};
use crate::note::{NOTE_LENGTH_MAX, NoteError, NoteVerifier, NoteVerifyError, SignedNote};
use crate::proof::{ProofVerifyError, parse_hash_lines, verify_consistency};
use crate::tree::{Hash, empty_root};

/// Most hashes of a consistency proof, by the specification.
pub const PROOF_HASHES_MAX: usize = 63;

/// Longest request: a note, and a proof with its first line before it.
pub const REQUEST_LENGTH_MAX: usize = NOTE_LENGTH_MAX + 4 * 1024;

/// The kind of an answer that says how far the witness has seen the log.
pub const TREE_SIZE_CONTENT_TYPE: &str = "text/x.tlog.size";

/// What the first line begins with.
const OLD_SIZE_PREFIX: &str = "old ";

/// The body of a request `add-checkpoint`, well formed but not verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddCheckpoint {
    /// Size of the checkpoint that the witness cosigned last; 0: none.
    pub old_size: u64,
    /// Consistency proof from there.
    pub proof: Vec<Hash>,
    /// The new checkpoint, signed by the log.
    pub note: SignedNote,
}

/// A body that is not a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum AddCheckpointError {
    /// More than [`REQUEST_LENGTH_MAX`] bytes.
    #[error("the request is too long")]
    TooLong,
    /// The first line is not `old`, a space and a number.
    #[error("the first line is not `old SIZE`")]
    InvalidOldSize,
    /// A line of the proof is not base64 of 32 bytes, there are too many, or no empty line follows.
    #[error("the consistency proof is malformed, or has no empty line after it")]
    MalformedProof,
    /// The rest is not a signed note.
    #[error("the checkpoint is not a signed note")]
    Note(#[source] NoteError),
}

/// Why a witness does not cosign.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum CosignRefusal {
    /// The signed text is not a checkpoint, or a smaller one than the old size says.
    #[error("the request contradicts itself")]
    Malformed,
    /// No log of this name is known.
    #[error("this witness does not know the log")]
    UnknownLog,
    /// No known key of the log has signed.
    #[error("the checkpoint is not signed by a key of the log that this witness knows")]
    NotSigned,
    /// The witness has seen the log at another size.
    #[error("the last checkpoint here has {size} leaves")]
    OldSizeMismatch {
        /// Leaves of the last checkpoint that it cosigned.
        size: u64,
    },
    /// A log showed two trees of the same size.
    #[error("the log has shown another tree of the same size before")]
    Fork,
    /// The proof does not lead from the last checkpoint to this one.
    #[error("the log does not go on from the last checkpoint here, or the proof is wrong")]
    NotProved(#[source] ProofVerifyError),
}

impl CosignRefusal {
    /// The HTTP status by which the specification tells it.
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
    /// Name of the log that the request is about, as it says.
    #[must_use]
    pub fn origin(&self) -> &str {
        let text = self.note.unverified_text();
        text.split('\n').next().unwrap_or_default()
    }

    /// The checkpoint in it, whoever signed that; `None` if there is none.
    #[must_use]
    pub fn unverified_checkpoint(&self) -> Option<Checkpoint> {
        Checkpoint::parse(self.note.unverified_text()).ok()
    }

    /// Checks the request against the keys of the logs that are known and the last checkpoint of this one that was
    /// cosigned, and returns the checkpoint that may be cosigned now.
    ///
    /// # Errors
    /// Why not, by the first check that fails; they come in the order of the specification.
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
                // A wrong line spoils a right one.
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

/// Reads an answer of kind [`TREE_SIZE_CONTENT_TYPE`].
#[must_use]
pub fn parse_size_response(response_body: &str) -> Option<u64> {
    parse_number(response_body.strip_suffix('\n')?)
}
