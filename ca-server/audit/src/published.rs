//! The published part of the log: the latest checkpoint, and the tiles and entry bundles that it covers (C2SP
//! tlog-tiles).
//!
//! Only data covered by a checkpoint is served, so the contents of a path never change. Transport and access control
//! are in `ca_server_api::services::audit` and [`super::web`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mintmark_consensus::Consensus;
use mintmark_proto::mintmark::state::v1::{Checkpoint, LogKey};
use mintmark_state::State;
use mintmark_state::erased::is_erased;
use mintmark_tlog::offline::OfflineProof;
use mintmark_tlog::tile::{TILE_WIDTH, TileId, TileLevel, encode_bundle};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::SemaphorePermit;

use super::AuditLog;
use super::hashes::HashesError;
use super::released::tiles_before;
use super::tail::{CHUNK_BYTES_MAX, LeavesError, read_when_stored};

/// How long a reader waits for the hashes of newly checkpointed leaves.
pub const HASH_WAIT_MAX: Duration = Duration::from_secs(3);

/// This server's published log. Clones share their state.
#[derive(Debug, Clone)]
pub struct PublishedLog {
    consensus: Consensus,
    audit: AuditLog,
    /// The checkpoint of the last proof, and the key that signed it.
    last_proved: Arc<Mutex<Option<(LogKey, Checkpoint)>>>,
}

/// The kind of client that reads the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogClient {
    /// Mintmark's own commands.
    Mintmark,
    /// A generic C2SP tlog-tiles client, which hashes each leaf itself.
    ThirdParty,
}

/// An error reading a tile.
#[derive(Debug, Error)]
pub enum TileError {
    /// The tile is not covered by a checkpoint.
    #[error("the tile is beyond the latest checkpoint (tree size {checkpoint_size})")]
    NotCheckpointed {
        /// The size of the latest checkpoint.
        checkpoint_size: u64,
    },
    /// This server does not have the tile yet.
    #[error("this server does not have that part of the log yet")]
    NotRecorded,
    /// The tile's leaves have been erased.
    #[error("these audit events are past their retention period: only their hashes remain")]
    Erased,
    #[error("too many requests for archived parts of the audit log; retry in a few seconds")]
    Throttled,
    /// The tile was released, and the archive does not provide it.
    #[error(transparent)]
    Released(LeavesError),
    /// The tile cannot be read.
    #[error("cannot read that part of the audit log")]
    Unreadable(#[source] HashesError),
}

impl From<HashesError> for TileError {
    fn from(error: HashesError) -> Self {
        match error {
            HashesError::Leaves(error) => error.into(),
            error => Self::Unreadable(error),
        }
    }
}

impl From<LeavesError> for TileError {
    fn from(error: LeavesError) -> Self {
        match error {
            LeavesError::NotFetchedYet(_) => Self::NotRecorded,
            LeavesError::Dropped { .. } | LeavesError::Archive(_) | LeavesError::NoArchive => {
                Self::Released(error)
            }
            LeavesError::BeyondEnd { .. } | LeavesError::Store(_) => Self::Unreadable(error.into()),
        }
    }
}

impl PublishedLog {
    #[must_use]
    pub fn new(consensus: Consensus, audit: AuditLog) -> Self {
        Self {
            consensus,
            audit,
            last_proved: Arc::default(),
        }
    }

    /// Returns the log's origin, or `None` before the cluster is initialized.
    #[must_use]
    pub fn origin(&self) -> Option<String> {
        self.audit.leaves.origin()
    }

    /// Returns the published checkpoint, including witness cosignatures.
    #[must_use]
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        self.consensus
            .read(|state| state.published_checkpoint().cloned())
    }

    /// Admits an untrusted caller's read of a tile; bundles have level 0. Returns a permit to hold during the read, or
    /// `None` if the tile is local.
    ///
    /// # Errors
    /// If too many such reads are waiting for the archive.
    pub async fn throttle(
        &self,
        level: u8,
        number: u64,
    ) -> Result<Option<SemaphorePermit<'_>>, TileError> {
        if number >= tiles_before(self.audit.leaves.first_local(), level) {
            return Ok(None);
        }
        let permit = self.audit.archive_throttle.admit().await;
        permit.ok_or(TileError::Throttled).map(Some)
    }

    /// Returns a hash tile or an entry bundle.
    ///
    /// # Errors
    /// See [`TileError`]. A bundle with erased leaves is only served to clients that understand their placeholders.
    pub fn tile(&self, id: TileId, client: LogClient) -> BoxFuture<'_, Result<Vec<u8>, TileError>> {
        Box::pin(async move {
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
                    let recorded =
                        tokio::time::timeout(HASH_WAIT_MAX, hashes.wait_for_size(end)).await;
                    recorded.map_err(|_| TileError::NotRecorded)?;
                    Ok(hashes.tile(level, id.index, id.width).await?)
                }
                TileLevel::Entries => {
                    let leaves = self.leaves(first, end).await?;
                    if client == LogClient::ThirdParty && leaves.iter().any(|leaf| is_erased(leaf))
                    {
                        return Err(TileError::Erased);
                    }
                    let encoded = encode_bundle(&leaves);
                    encoded.map_err(|error| {
                        TileError::Unreadable(LeavesError::Store(error.into()).into())
                    })
                }
            }
        })
    }

    /// Builds an inclusion proof that can be verified offline with only the log's key.
    ///
    /// # Errors
    /// If no checkpoint covers the leaf, or the data is unavailable.
    pub fn prove_leaf(&self, index: u64) -> BoxFuture<'_, Result<OfflineProof, TileError>> {
        Box::pin(async move {
            let signed = self
                .consensus
                .read(|state| self.checkpoint_covering(state, index));
            let signed = signed.ok_or(TileError::NotCheckpointed {
                checkpoint_size: index,
            })?;
            // An agent can request any index, and is refused only after the leaf has been read.
            let _permit = self.throttle(0, index / TILE_WIDTH).await?;
            let leaf = self.leaves(index, index.saturating_add(1)).await;
            let leaf = leaf?.pop().unwrap_or_default();
            let hashes = self.audit.hashes();
            let recorded =
                tokio::time::timeout(HASH_WAIT_MAX, hashes.wait_for_size(signed.size)).await;
            recorded.map_err(|_| TileError::NotRecorded)?;
            let inclusion = hashes.prove_inclusion(index, signed.size).await;
            Ok(OfflineProof {
                extra: leaf.to_vec(),
                index,
                hashes: inclusion?.hashes,
                checkpoint: signed.note,
            })
        })
    }

    /// Prefers the checkpoint of the last proof, whose hashes need no further write. Otherwise, returns the latest one,
    /// even if it has not been cosigned.
    fn checkpoint_covering(&self, state: &State, index: u64) -> Option<Checkpoint> {
        let (key, mut last) = (state.log_key()?, self.last_proved.lock());
        if let Some((signer, signed)) = &*last
            && signer == key
            && index < signed.size
        {
            return Some(signed.clone());
        }
        let latest = state
            .latest_checkpoint()
            .filter(|latest| index < latest.size)?;
        *last = Some((key.clone(), latest.clone()));
        Some(latest.clone())
    }

    /// Reads the leaves in `first..end`.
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
