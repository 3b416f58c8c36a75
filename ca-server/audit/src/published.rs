//! What is published of the log: the last checkpoint, and the tiles and bundles of leaves that it vouches for (C2SP
//! tlog-tiles).
//!
//! Always: nothing is given away that no checkpoint has signed, so what a path names never changes.
//!
//! Not here: who may read it, and over what (`ca_server::api::audit`, [`super::web`]).

use std::time::Duration;

use bytes::Bytes;
use mintmark_consensus::Consensus;
use mintmark_consensus::store::erased::is_erased;
use mintmark_proto::mintmark::state::v1::Checkpoint;
use mintmark_state::State;
use mintmark_tlog::offline::OfflineProof;
use mintmark_tlog::tile::{TileId, TileLevel, encode_bundle};
use thiserror::Error;

use super::AuditLog;
use super::hashes::HashesError;
use super::tail::{CHUNK_BYTES_MAX, LeavesError, read_when_stored};

/// How long a reader waits for hashes of leaves that were signed just now.
pub const HASH_WAIT_MAX: Duration = Duration::from_secs(3);

/// The published log of this server. A clone is the same.
#[derive(Debug, Clone)]
pub struct PublishedLog {
    consensus: Consensus,
    audit: AuditLog,
}

/// Who reads the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogClient {
    /// Commands of this project.
    Mintmark,
    /// Any program that knows C2SP tlog-tiles, and hashes each leaf itself.
    ThirdParty,
}

/// Why a tile cannot be returned.
#[derive(Debug, Error)]
pub enum TileError {
    /// It holds what no checkpoint has signed.
    #[error("the signed log has {checkpoint_size} leaves, and none of them belong there")]
    NotCheckpointed {
        /// Leaves under the last checkpoint.
        checkpoint_size: u64,
    },
    /// This server does not have it yet.
    #[error("this server does not have that part of the log yet")]
    NotRecorded,
    /// What its leaves said is erased.
    #[error("the time of these leaves is over: only their hashes are kept")]
    Erased,
    /// It cannot be read.
    #[error("that part of the log cannot be read")]
    Unreadable(#[source] HashesError),
}

impl PublishedLog {
    /// What is published of this log.
    #[must_use]
    pub fn new(consensus: Consensus, audit: AuditLog) -> Self {
        Self { consensus, audit }
    }

    /// Name of the log. `None` before there is a cluster.
    #[must_use]
    pub fn origin(&self) -> Option<String> {
        self.audit.leaves.origin()
    }

    /// The checkpoint for readers, with the cosignatures of witnesses.
    #[must_use]
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        self.consensus
            .read(|state| state.published_checkpoint().cloned())
    }

    /// The bytes of a tile, or of a bundle of leaves.
    ///
    /// # Errors
    /// Why they cannot be had. A bundle in which leaves are erased is for readers that know what stands in their place.
    pub async fn tile(&self, id: TileId, client: LogClient) -> Result<Vec<u8>, TileError> {
        let last = |state: &State| state.latest_checkpoint().map_or(0, |last| last.size);
        let signed = self.consensus.read(last);
        let (level, first, width) = id.node_range();
        let end = u128::from(first).saturating_add(width.into()) << level;
        let end = u64::try_from(end).ok().filter(|end| *end <= signed);
        let end = end.ok_or(TileError::NotCheckpointed {
            checkpoint_size: signed,
        })?;
        match id.level {
            TileLevel::Hashes(level) => {
                let hashes = self.audit.hashes();
                let recorded = tokio::time::timeout(HASH_WAIT_MAX, hashes.wait_for_size(end)).await;
                recorded.map_err(|_| TileError::NotRecorded)?;
                let read = hashes.tile(level, id.index, id.width).await;
                read.map_err(|error| TileError::Unreadable(error.into()))
            }
            TileLevel::Entries => {
                let leaves = self.leaves(first, end).await.map_err(|error| match error {
                    LeavesError::NotFetchedYet(_) => TileError::NotRecorded,
                    error => TileError::Unreadable(error.into()),
                })?;
                if client == LogClient::ThirdParty && leaves.iter().any(|leaf| is_erased(leaf)) {
                    return Err(TileError::Erased);
                }
                let encoded = encode_bundle(&leaves);
                encoded
                    .map_err(|error| TileError::Unreadable(LeavesError::Store(error.into()).into()))
            }
        }
    }

    /// Proves to somebody who has only the log's key that it has this leaf.
    ///
    /// # Errors
    /// Why there is no proof.
    pub async fn prove_leaf(&self, index: u64) -> Result<OfflineProof, TileError> {
        // The last one, whether witnesses have seen it or not.
        let last = |state: &State| state.latest_checkpoint().cloned();
        let signed = self.consensus.read(last).filter(|last| index < last.size);
        let signed = signed.ok_or(TileError::NotCheckpointed {
            checkpoint_size: index,
        })?;
        let unreadable = |error: LeavesError| TileError::Unreadable(error.into());
        let leaf = self.leaves(index, index.saturating_add(1)).await;
        let leaf = leaf.map_err(unreadable)?.pop().unwrap_or_default();
        let hashes = self.audit.hashes();
        let recorded = tokio::time::timeout(HASH_WAIT_MAX, hashes.wait_for_size(signed.size)).await;
        recorded.map_err(|_| TileError::NotRecorded)?;
        let inclusion = hashes.prove_inclusion(index, signed.size).await;
        Ok(OfflineProof {
            extra: leaf.to_vec(),
            index,
            hashes: inclusion.map_err(TileError::Unreadable)?.hashes,
            checkpoint: signed.note,
        })
    }

    /// The leaves from `first` up to, not including, `end`.
    async fn leaves(&self, first: u64, end: u64) -> Result<Vec<Bytes>, LeavesError> {
        let mut leaves = Vec::new();
        let mut next = first;
        while next < end {
            let read = read_when_stored(&*self.audit.leaves, next, end, CHUNK_BYTES_MAX).await?;
            next = next.saturating_add(read.len() as u64);
            leaves.extend(read);
        }
        Ok(leaves)
    }
}
