//! Streams the audit log from a given leaf, optionally following new commits.
//!
//! Leaves arrive in order and without gaps, and a reader can resume exactly where it stopped. Chunks are bounded in
//! size and read on demand, so a slow reader holds only one chunk in memory.

use std::error::Error;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_stream::try_stream;
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::Stream;
use mintmark_archive::ArchiveError;
use mintmark_proto::mintmark::audit::v1::{ClockReset, Gap};
use mintmark_proto::mintmark::state::v1::AuditStorage;
use mintmark_state::erased::stored_hash;
use mintmark_tlog::Hash;
use mintmark_tlog::prefix::TreePrefix;
use thiserror::Error;
use tokio_util::sync::CancellationToken;

use crate::archive::Archive;

pub const CHUNK_LEAVES_MAX: u64 = 1_000;
/// Soft limit on the size of a chunk. The last leaf may push a chunk over it. The value is well below the default 4 MiB
/// limit of gRPC clients.
pub const CHUNK_BYTES_MAX: usize = 1024 * 1024;

/// The size and root of the log at a point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogHead {
    /// Number of leaves.
    pub size: u64,
    /// Root hash of the tree over these leaves.
    pub root: Hash,
}

#[derive(Debug, Error)]
pub enum LeavesError {
    /// The leaves are still being fetched from other servers.
    #[error("audit event {0} is not on this server yet")]
    NotFetchedYet(u64),
    /// The range extends past the end of the log.
    #[error("the audit log has {size} events")]
    BeyondEnd {
        /// Number of leaves.
        size: u64,
    },
    #[error("cannot read audit events")]
    Store(#[source] Box<dyn Error + Send + Sync>),
    #[error("audit events before {first_available} were dropped or have expired")]
    Dropped { first_available: u64 },
    #[error("cannot read the audit archive")]
    Archive(#[source] ArchiveError),
    /// The leaves were released, and this reader has no archive.
    #[error("these audit events are no longer stored on this server")]
    NoArchive,
}

impl LeavesError {
    /// Returns true if only particular bundles are unavailable, so that a reader can continue after them.
    #[must_use]
    pub fn is_gap(&self) -> bool {
        match self {
            Self::Dropped { .. } => true,
            Self::Archive(error) => error.damaged_path().is_some(),
            _ => false,
        }
    }
}

/// A source of committed leaves.
#[async_trait]
pub trait CommittedLeaves: Send + Sync + Debug {
    /// Returns the log's origin (its name), or `None` before the cluster is initialized.
    fn origin(&self) -> Option<String>;

    /// Returns the head as applied on this server.
    fn head(&self) -> LogHead;

    /// Waits until the log has more than `size` leaves. Cancel safe.
    async fn wait_for_growth(&self, size: u64);

    /// Reads the non-empty range `start..end`, stopping early at `bytes_max`. Returns at least one leaf.
    ///
    /// Leaves before [`Self::first_local`] are read from the archive, which background jobs must avoid.
    async fn read(&self, start: u64, end: u64, bytes_max: usize)
    -> Result<Vec<Bytes>, LeavesError>;

    /// Overwrites leaves with their erased forms.
    async fn replace(&self, leaves: Vec<(u64, Bytes)>) -> Result<(), LeavesError>;

    /// Returns the first leaf that servers have not released.
    fn first_local(&self) -> u64 {
        0
    }

    /// Returns the first leaf that has not been dropped.
    fn first_available(&self) -> u64 {
        0
    }

    /// Returns where the released leaves are stored, and the prefix of the tree that authenticates them.
    fn storage(&self) -> (AuditStorage, TreePrefix) {
        Default::default()
    }

    fn archive(&self) -> Archive {
        Archive::default()
    }

    fn clock_resets(&self) -> Vec<ClockReset> {
        self.storage().0.clock_resets
    }

    /// Returns the periods whose events were lost in restores.
    fn restore_gaps(&self) -> Vec<Gap> {
        self.storage().0.restores
    }

    /// Reads and verifies a full hash tile that covers only released leaves.
    async fn read_released_tile(&self, _level: u8, _number: u64) -> Result<Vec<Hash>, LeavesError> {
        Err(LeavesError::NoArchive)
    }

    /// Whether files may be written in a layout that releases before format 6 cannot read.
    fn has_compact_layout(&self) -> bool {
        false
    }
}

/// Retry count and delay for reading a leaf. Retries are needed because a leaf is stored shortly after it is added to
/// the state's leaf count.
const STORING_TRIES: u32 = 1_000;
const STORING_PAUSE: Duration = Duration::from_millis(2);

/// Reads leaves that are covered by the log head, waiting for them to be stored if necessary.
///
/// # Errors
/// Fails if the leaves are missing or are not stored within a few seconds, or on a storage error.
pub async fn read_when_stored(
    leaves: &dyn CommittedLeaves,
    start: u64,
    end: u64,
    bytes_max: usize,
) -> Result<Vec<Bytes>, LeavesError> {
    let mut stored = end;
    for _ in 0..STORING_TRIES {
        match leaves.read(start, stored, bytes_max).await {
            // An empty result would be indistinguishable from the end of the log.
            Ok(read) if read.is_empty() => return Err(LeavesError::NotFetchedYet(start)),
            Err(LeavesError::BeyondEnd { size }) if size > start => stored = size.min(end),
            Err(LeavesError::BeyondEnd { .. }) => tokio::time::sleep(STORING_PAUSE).await,
            read => return read,
        }
    }
    Err(LeavesError::NotFetchedYet(start))
}

/// Leaf hashes recorded at append time and stored separately from the leaves.
#[async_trait]
pub trait RecordedHashes: Send + Sync + Debug {
    /// Returns the hashes in `start..end`. The result is shorter if some hashes are released or not recorded yet.
    async fn leaf_hashes(&self, start: u64, end: u64) -> Result<Vec<Hash>, LeavesError>;
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TailRequest {
    /// Index of the first leaf or, if `from_end` is set, its offset from the end of the log.
    pub start: u64,
    /// Keep streaming as new leaves are committed.
    pub follow: bool,
    /// Maximum number of leaves, or 0 for no limit.
    pub limit: u64,
    /// Count `start` from the end.
    pub from_end: bool,
}

/// Some consecutive leaves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeafChunk {
    pub first_index: u64,
    /// Their canonical bytes.
    pub leaves: Vec<Bytes>,
    /// The recorded hash of each leaf.
    pub leaf_hashes: Vec<Hash>,
    /// Number of leaves in the log.
    pub tree_size: u64,
}

/// An error streaming leaves.
#[derive(Debug, Error)]
pub enum TailError {
    #[error("event {start} is out of range: the audit log has {size} events")]
    OutOfRange {
        /// Index of the first requested leaf.
        start: u64,
        /// Number of leaves in the log.
        size: u64,
    },
    #[error("cannot read the audit log")]
    Leaves(#[from] LeavesError),
    #[error("this server is shutting down")]
    ShuttingDown,
}

#[derive(Debug, Clone)]
pub struct LogReader {
    pub leaves: Arc<dyn CommittedLeaves>,
    /// The recorded hashes, if available.
    pub hashes: Option<Arc<dyn RecordedHashes>>,
}

impl LogReader {
    /// Streams leaves until the end of the log, the limit, or `shutdown`.
    ///
    /// # Errors
    /// Fails if the start is past the end of the log.
    pub fn tail(
        &self,
        request: TailRequest,
        shutdown: CancellationToken,
    ) -> Result<impl Stream<Item = Result<LeafChunk, TailError>> + Send + use<>, TailError> {
        let first_available = self.leaves.first_available();
        let size = self.leaves.head().size;
        let start = if request.from_end {
            size.saturating_sub(request.start).max(first_available)
        } else {
            request.start
        };
        if start > size {
            return Err(TailError::OutOfRange { start, size });
        }
        let limit = if request.limit == 0 {
            u64::MAX
        } else {
            request.limit
        };
        let last = if request.follow { u64::MAX } else { size };
        let end = start.saturating_add(limit).min(last);
        Ok(self.clone().stream(start, end, shutdown))
    }

    fn stream(
        self,
        start: u64,
        end: u64,
        ending: CancellationToken,
    ) -> impl Stream<Item = Result<LeafChunk, TailError>> + Send {
        try_stream! {
            let mut next = start;
            while next < end {
                let size = self.leaves.head().size;
                if size <= next {
                    let grown = ending.run_until_cancelled(self.leaves.wait_for_growth(next)).await;
                    grown.ok_or(TailError::ShuttingDown)?;
                    continue;
                }
                let chunk = self.chunk(next, end.min(size), size).await?;
                next = next.saturating_add(chunk.leaves.len() as u64);
                yield chunk;
            }
        }
    }

    /// Reads the first chunk of the non-empty range `start..end`.
    async fn chunk(&self, start: u64, end: u64, tree_size: u64) -> Result<LeafChunk, LeavesError> {
        let end = end.min(start.saturating_add(CHUNK_LEAVES_MAX));
        let leaves = read_when_stored(&*self.leaves, start, end, CHUNK_BYTES_MAX).await?;
        let end = start.saturating_add(leaves.len() as u64);
        let mut leaf_hashes = match &self.hashes {
            Some(hashes) => hashes.leaf_hashes(start, end).await?,
            None => Vec::new(),
        };
        leaf_hashes.truncate(leaves.len());
        // Leaves that were just appended have no recorded hash yet, and cannot have been altered.
        // Released leaves were verified when they were read from the archive.
        let unrecorded = leaves.iter().skip(leaf_hashes.len());
        let unrecorded: Vec<Hash> = unrecorded.map(|leaf| stored_hash(leaf)).collect();
        leaf_hashes.extend(unrecorded);
        Ok(LeafChunk {
            first_index: start,
            leaves,
            leaf_hashes,
            tree_size,
        })
    }
}

#[cfg(test)]
pub(crate) mod fake;
#[cfg(test)]
mod tests;
