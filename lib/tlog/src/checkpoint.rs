//! Checkpoints (C2SP tlog-checkpoint), which state the size and root of a log's tree.
//!
//! The encoding is canonical, so checkpoints for the same tree are always byte-identical. Signatures are handled by
//! [`crate::note`].

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use thiserror::Error;

use crate::note::{NoteError, NoteVerifier, NoteVerifyError, SignedNote};
use crate::tree::Hash;

/// Size and root of a log's tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// The name of the log. Ours is `<trust domain>/audit/<epoch>`.
    pub origin: String,
    /// Number of leaves.
    pub size: u64,
    /// Root hash of the tree over these leaves.
    pub root: Hash,
}

/// An error parsing a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum CheckpointError {
    /// The origin line is empty or missing.
    #[error("the checkpoint has no origin")]
    MissingOrigin,
    /// The size is not a decimal number without leading zeros.
    #[error("the tree size is not a decimal number")]
    InvalidSize,
    /// The root is not base64 of 32 bytes.
    #[error("the root is not base64 of 32 bytes")]
    InvalidRootHash,
    /// An extension line is empty, or the text does not end in a newline.
    #[error("the checkpoint does not end as it should")]
    InvalidEnding,
}

/// An error verifying a signed checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OpenCheckpointError {
    /// The note is malformed.
    #[error("the signed note is malformed")]
    Note(#[source] NoteError),
    /// The signature is missing or invalid.
    #[error("the checkpoint is not signed by the log")]
    Signature(#[source] NoteVerifyError),
    /// The signed text is not a checkpoint.
    #[error("the signed note is not a checkpoint")]
    Checkpoint(#[source] CheckpointError),
    /// The checkpoint belongs to a different log.
    #[error("the checkpoint belongs to another log")]
    OriginMismatch,
}

impl Checkpoint {
    /// Returns the text to sign. It never has extension lines, because not all cosignature formats cover them.
    #[must_use]
    pub fn to_text(&self) -> String {
        format!(
            "{}\n{}\n{}\n",
            self.origin,
            self.size,
            BASE64.encode(self.root)
        )
    }

    /// Parses a checkpoint. Extension lines are accepted and ignored, as the specification requires.
    ///
    /// # Errors
    /// If the text is malformed.
    pub fn parse(text: &str) -> Result<Self, CheckpointError> {
        let body = text
            .strip_suffix('\n')
            .ok_or(CheckpointError::InvalidEnding)?;
        let mut lines = body.split('\n');
        let origin = lines
            .next()
            .filter(|line| !line.is_empty())
            .ok_or(CheckpointError::MissingOrigin)?;
        let size = lines.next().and_then(parse_number);
        let size = size.ok_or(CheckpointError::InvalidSize)?;
        let root = lines.next().ok_or(CheckpointError::InvalidRootHash)?;
        let root = BASE64
            .decode(root)
            .map_err(|_| CheckpointError::InvalidRootHash)?;
        let root = Hash::try_from(root).map_err(|_| CheckpointError::InvalidRootHash)?;
        if lines.any(str::is_empty) {
            return Err(CheckpointError::InvalidEnding);
        }
        Ok(Self {
            origin: origin.to_owned(),
            size,
            root,
        })
    }

    /// Parses a signed note, verifies it with the log's key, and returns the checkpoint. The key's name must equal the
    /// origin.
    ///
    /// # Errors
    /// If the note is malformed, is not signed by the key, or is not a checkpoint of this log.
    pub fn open(note: &str, verifier: &NoteVerifier) -> Result<Self, OpenCheckpointError> {
        let note = SignedNote::parse(note).map_err(OpenCheckpointError::Note)?;
        let text = note
            .verify(verifier)
            .map_err(OpenCheckpointError::Signature)?;
        let checkpoint = Self::parse(text).map_err(OpenCheckpointError::Checkpoint)?;
        if checkpoint.origin != verifier.name() {
            return Err(OpenCheckpointError::OriginMismatch);
        }
        Ok(checkpoint)
    }
}

/// Reads a decimal number without leading zeros.
pub(crate) fn parse_number(digits: &str) -> Option<u64> {
    let number: u64 = digits.parse().ok()?;
    (number.to_string() == digits).then_some(number)
}
