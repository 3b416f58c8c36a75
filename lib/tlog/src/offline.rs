//! Offline inclusion proofs (C2SP tlog-proof), which can be verified with only the log's public key.
//!
//! The encoding is canonical. [`OfflineProof::verify`] trusts only the key and returns only signed data. This module
//! treats the leaf and the extra data as opaque.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use thiserror::Error;

use crate::checkpoint::{Checkpoint, OpenCheckpointError, parse_number};
use crate::note::{NOTE_LENGTH_MAX, NoteVerifier};
use crate::proof::{ProofVerifyError, parse_hash_lines, verify_inclusion};
use crate::tree::Hash;

const HEADER: &str = "c2sp.org/tlog-proof@v1\n";

const EXTRA_PREFIX: &str = "extra ";

const INDEX_PREFIX: &str = "index ";

/// The height of a tree with 2^64 leaves.
const HASHES_MAX: usize = 64;

/// Maximum length of a proof. This allows for a checkpoint, plus the same amount for the preceding lines.
const LENGTH_MAX: usize = 2 * NOTE_LENGTH_MAX;

/// An unverified inclusion proof with its checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfflineProof {
    /// Unauthenticated data for the verifier.
    pub extra: Vec<u8>,
    /// Position of the leaf.
    pub index: u64,
    /// The sibling hashes from the leaf up to the root.
    pub hashes: Vec<Hash>,
    /// The signed checkpoint, as the log wrote it.
    pub checkpoint: String,
}

/// An error parsing a proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OfflineProofError {
    /// The header is wrong, or the text is too long.
    #[error("not a C2SP tlog-proof")]
    InvalidHeader,
    /// The extra data is empty or not valid base64.
    #[error("the `extra` line is malformed")]
    InvalidExtraData,
    /// The index is missing, or not a decimal number without leading zeros.
    #[error("the `index` line is missing or malformed")]
    InvalidIndex,
    /// A hash is not a base64-encoded 32-byte value, there are too many hashes, or the text is truncated.
    #[error("a hash in the proof is malformed")]
    InvalidHash,
}

/// An error verifying a proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OfflineVerifyError {
    /// The checkpoint is malformed or not signed by the log.
    #[error("cannot verify the checkpoint in the proof")]
    Checkpoint(#[source] OpenCheckpointError),
    /// The inclusion proof does not match the leaf and the checkpoint.
    #[error("the leaf does not match the checkpoint")]
    Leaf(#[source] ProofVerifyError),
}

impl OfflineProof {
    /// Verifies that the leaf with this [`crate::leaf_hash`] is in the log of `verifier`, and returns the checkpoint
    /// that includes it.
    ///
    /// # Errors
    /// If the checkpoint or the inclusion proof is invalid.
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
