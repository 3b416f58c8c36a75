//! Proofs in a file (C2SP tlog-proof): that a leaf is in a log, for somebody who has only the log's public key.
//!
//! Always holds: a proof writes exactly one text, and only that text parses to it; [`OfflineProof::verify`] believes
//! nothing but the key, and what it returns is signed.
//!
//! Not here: what is in the leaf, and what the extra data are for.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use thiserror::Error;

use crate::checkpoint::{Checkpoint, OpenCheckpointError, parse_number};
use crate::note::{NOTE_LENGTH_MAX, NoteVerifier};
use crate::proof::{ProofVerifyError, parse_hash_lines, verify_inclusion};
use crate::tree::Hash;

/// The first line.
const HEADER: &str = "c2sp.org/tlog-proof@v1\n";

/// What the line of extra data begins with.
const EXTRA_PREFIX: &str = "extra ";

/// What the line of the index begins with.
const INDEX_PREFIX: &str = "index ";

/// A tree of 2^64 leaves is so high.
const HASHES_MAX: usize = 64;

/// Longest text that is parsed: a checkpoint, and as much before it.
const LENGTH_MAX: usize = 2 * NOTE_LENGTH_MAX;

/// A proof with the checkpoint that it leads to; not verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfflineProof {
    /// For whoever verifies the proof. Nobody vouches for it.
    pub extra: Vec<u8>,
    /// Position of the leaf.
    pub index: u64,
    /// Siblings on the way up, nearest first.
    pub hashes: Vec<Hash>,
    /// The signed checkpoint, as the log wrote it.
    pub checkpoint: String,
}

/// A text that is not a proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OfflineProofError {
    /// The first line is another one, or the text is far too long.
    #[error("this is not a C2SP tlog-proof")]
    InvalidHeader,
    /// The extra data are not base64, or empty.
    #[error("the line `extra` is malformed")]
    InvalidExtraData,
    /// The index is missing, or not a decimal number without leading zeros.
    #[error("the line `index` is missing or malformed")]
    InvalidIndex,
    /// A hash is not base64 of 32 bytes, there are too many, or the text ends among them.
    #[error("a hash of the proof is malformed")]
    InvalidHash,
}

/// Why a proof does not prove that a leaf is in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OfflineVerifyError {
    /// The checkpoint is not the log's.
    #[error("the checkpoint in the proof is not to be believed")]
    Checkpoint(#[source] OpenCheckpointError),
    /// The hashes do not lead from this leaf to the checkpoint.
    #[error("the leaf is not the one that the checkpoint vouches for")]
    Leaf(#[source] ProofVerifyError),
}

impl OfflineProof {
    /// Checks that the leaf with this [`crate::leaf_hash`] is in the log that `verifier` stands for, and returns the
    /// checkpoint that says so.
    ///
    /// # Errors
    /// Why it is not proved.
    pub fn verify(
        &self,
        leaf: &Hash,
        verifier: &NoteVerifier,
    ) -> Result<Checkpoint, OfflineVerifyError> {
        let checkpoint =
            Checkpoint::open(&self.checkpoint, verifier).map_err(OfflineVerifyError::Checkpoint)?;
        let (size, root) = (checkpoint.size, &checkpoint.root);
        verify_inclusion(leaf, self.index, size, &self.hashes, root)
            .map_err(OfflineVerifyError::Leaf)?;
        Ok(checkpoint)
    }
}

impl fmt::Display for OfflineProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HEADER)?;
        if !self.extra.is_empty() {
            writeln!(f, "{EXTRA_PREFIX}{}", BASE64.encode(&self.extra))?;
        }
        writeln!(f, "{INDEX_PREFIX}{}", self.index)?;
        for hash in &self.hashes {
            writeln!(f, "{}", BASE64.encode(hash))?;
        }
        write!(f, "\n{}", self.checkpoint)
    }
}

impl FromStr for OfflineProof {
    type Err = OfflineProofError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let rest = text.strip_prefix(HEADER);
        let mut rest = rest
            .filter(|rest| rest.len() <= LENGTH_MAX)
            .ok_or(OfflineProofError::InvalidHeader)?;
        let mut extra = Vec::new();
        if let Some(line) = rest.strip_prefix(EXTRA_PREFIX) {
            let (value, after) = line
                .split_once('\n')
                .ok_or(OfflineProofError::InvalidExtraData)?;
            extra = BASE64
                .decode(value)
                .map_err(|_| OfflineProofError::InvalidExtraData)?;
            if extra.is_empty() {
                return Err(OfflineProofError::InvalidExtraData);
            }
            rest = after;
        }
        let line = rest
            .strip_prefix(INDEX_PREFIX)
            .and_then(|it| it.split_once('\n'));
        let (digits, rest) = line.ok_or(OfflineProofError::InvalidIndex)?;
        let index = parse_number(digits).ok_or(OfflineProofError::InvalidIndex)?;
        let lines = parse_hash_lines(rest, HASHES_MAX);
        let (hashes, checkpoint) = lines.ok_or(OfflineProofError::InvalidHash)?;
        Ok(Self {
            extra,
            index,
            hashes,
            checkpoint: checkpoint.to_owned(),
        })
    }
}
