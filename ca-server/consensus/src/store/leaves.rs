//! Stores the leaves of the audit tree by index.
//!
//! - A readable leaf was either appended by `apply`, or fetched from a peer and verified against a root in the
//!   replicated state.
//! - A missing leaf is reported, never skipped.
//! - New leaves are buffered, and written before every checkpoint ([`LeafStore::flush`]) or when the buffer is full. A
//!   crash loses nothing, because the log is replayed from the checkpoint.
//! - A damaged or unreadable leaf is marked missing, and restored from the log or from peers (`crate::backfill`).
//! - A released leaf is neither readable nor missing, and is never stored again.

mod hold;
mod release;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::disk::Disk;
use mintmark_state::erased::{is_lost_leaf_placeholder, stored_hash};
use mintmark_tlog::leaf_hash;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use thiserror::Error;
use tokio::sync::Notify;

pub use self::hold::LeafHold;
use super::database::{ChecksummedDatabase, CommitMode, NamedTable, PageVerification};
use super::leaf_tables::{PackedBlocks, StoredRange};
use super::ranges::RangeSet;
use super::record::RecordDamage;
use super::{LEAVES_FILE, StoreError};

const META: NamedTable = NamedTable::new("meta");
const MANIFEST: &str = "manifest";

/// Maximum number of buffered leaves, a few megabytes.
const BUFFERED_LEAVES_MAX: usize = 16 * 1024;
/// Number of leaves read ahead for comparison during replay.
const READ_AHEAD_LEAVES: u64 = 1024;
/// Approximate size limit of the read-ahead.
const READ_AHEAD_BYTES: usize = 1024 * 1024;

#[derive(Debug, Clone, Error)]
pub enum ReadLeavesError {
    /// A leaf in the range is still being fetched from peers.
    #[error("audit event {first_unreadable} has not been replicated to this server yet")]
    NotFetchedYet {
        /// The first such leaf.
        first_unreadable: u64,
    },
    /// The range starts before the leaves that servers keep.
    #[error("this server has released the audit events before {first_local}")]
    Released { first_local: u64 },
    /// The range extends past the end of the tree.
    #[error("the audit log has {end} leaves")]
    BeyondEnd {
        /// Number of leaves.
        end: u64,
    },
    #[error("cannot read the audit events")]
    Store(#[source] StoreError),
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Manifest {
    end: u64,
    missing: RangeSet,
    unverified: RangeSet,
    /// Leaves that are stored as placeholders because no member has them.
    lost: RangeSet,
}

#[derive(Debug, Default)]
struct LeafRanges {
    manifest: Manifest,
    manifest_changed: bool,
    first_local: u64,
    /// The first leaf of each [`LeafHold`].
    holds: Vec<u64>,
    /// Leaves that are not on disk yet.
    waiting: BTreeMap<u64, Bytes>,
    /// Stored leaves read ahead for comparison during replay.
    ahead: BTreeMap<u64, Bytes>,
}

struct Shared {
    database: Arc<ChecksummedDatabase>,
    disk: Arc<dyn Disk>,
    leaf_ranges: Mutex<LeafRanges>,
    /// Serializes flushes, so that leaves are written in order.
    writing: tokio::sync::Mutex<()>,
    is_compact: AtomicBool,
    deletion_due: Notify,
    /// Held while released leaves are deleted, which can delay a flush for seconds.
    deleting: tokio::sync::Mutex<()>,
}

/// One member's audit leaves. Clones share the store.
#[derive(Clone)]
pub struct LeafStore(Arc<Shared>);

impl LeafStore {
    /// Opens or creates the file. This call blocks.
    ///
    /// # Errors
    /// Fails if the file is unusable or its manifest is damaged.
    pub fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, StoreError> {
        let database = ChecksummedDatabase::open(
            &*disk,
            path,
            LEAVES_FILE,
            CommitMode::TwoPhase,
            PageVerification::WhenRead,
        )?;
        let manifest = match database.read()?.get_named(META, MANIFEST)? {
            Some(bytes) => Manifest::decode(&bytes).ok_or_else(|| StoreError::Damaged {
                file: LEAVES_FILE,
                record: format!("meta/{MANIFEST}"),
                damage: RecordDamage::UndecodableContent,
            })?,
            None => Manifest::default(),
        };
        Ok(Self(Arc::new(Shared {
            database: Arc::new(database),
            disk,
            leaf_ranges: Mutex::new(LeafRanges {
                manifest,
                ..LeafRanges::default()
            }),
            writing: tokio::sync::Mutex::new(()),
            is_compact: AtomicBool::new(false),
            deletion_due: Notify::new(),
            deleting: tokio::sync::Mutex::new(()),
        })))
    }

    /// Enables writing compressed blocks. Releases before format 6 would treat the leaves in these blocks as lost, so
    /// call this only once those releases can no longer start from this directory.
    pub fn enable_compact_layout(&self) {
        self.0.is_compact.store(true, Ordering::Relaxed);
    }

    /// Whether [`LeafStore::enable_compact_layout`] was called.
    #[must_use]
    pub fn has_compact_layout(&self) -> bool {
        self.0.is_compact.load(Ordering::Relaxed)
    }

    /// Returns the number of leaves in the tree, including missing and released ones.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.memory().manifest.end
    }

    /// Appends leaves produced by `apply`, starting at `first_index`.
    ///
    /// # Errors
    /// Fails on a disk error, or if a replayed leaf differs from the stored one.
    pub async fn append(&self, first_index: u64, leaves: Vec<Vec<u8>>) -> Result<(), StoreError> {
        let known = self.take_in(first_index, &leaves);
        for (index, leaf) in known {
            match self.replayed(index).await {
                Ok(Some(stored)) if stored_hash(&stored) != leaf_hash(leaf) => {
                    return Err(StoreError::LeafDiffers { index });
                }
                Ok(Some(stored)) if is_lost_leaf_placeholder(&stored) => {
                    let mut memory = self.memory();
                    memory.manifest.lost.remove(index, index.saturating_add(1));
                    memory.manifest_changed = true;
                    memory.waiting.insert(index, Bytes::copy_from_slice(leaf));
                }
                Ok(_) => {}
                // The failed read marked the leaf as missing, so store the replayed copy.
                Err(StoreError::Damaged { .. } | StoreError::Missing { .. }) => {
                    self.take_in(index, &[leaf.to_vec()]);
                }
                Err(error) => return Err(error),
            }
        }
        let is_full = self.memory().waiting.len() > BUFFERED_LEAVES_MAX;
        // `apply` must not wait for a deletion. Checkpoints flush the buffer in the meantime.
        if is_full && let Ok(_no_deletion) = self.0.deleting.try_lock() {
            self.flush().await?;
        }
        Ok(())
    }

    /// Returns the stored copy of a replayed leaf. Reads ahead, since the following leaves are replayed next.
    async fn replayed(&self, index: u64) -> Result<Option<Bytes>, StoreError> {
        let next = index.saturating_add(1);
        let end = {
            let mut memory = self.memory();
            if let Some(known) = memory.ahead.remove(&index) {
                return Ok(Some(known));
            }
            let end = memory
                .manifest
                .end
                .min(index.saturating_add(READ_AHEAD_LEAVES));
            memory.manifest.first_unreadable(next, end).unwrap_or(end)
        };
        let read = match self.read_raw(index, end, READ_AHEAD_BYTES).await {
            Ok(read) => read,
            // One leaf in the range is damaged, but perhaps not the requested one.
            Err(_) => self.read_raw(index, next, usize::MAX).await?,
        };
        let mut read = read.into_iter();
        let leaf = read.next();
        self.memory().ahead = (next..).zip(read).collect();
        Ok(leaf)
    }

    /// Buffers the new leaves, and returns those that are already stored.
    fn take_in<'l>(&self, first: u64, leaves: &'l [Vec<u8>]) -> Vec<(u64, &'l [u8])> {
        let mut known = Vec::new();
        let mut memory = self.memory();
        for (index, leaf) in (first..).zip(leaves) {
            if index < memory.first_local {
                continue;
            }
            let next = index.saturating_add(1);
            let manifest = &memory.manifest;
            let fetched = manifest.missing.first_within(index, next).is_some()
                || manifest.unverified.first_within(index, next).is_some();
            if index < manifest.end && !fetched {
                known.push((index, leaf.as_slice()));
                continue;
            }
            memory.declare(index);
            memory.manifest.end = memory.manifest.end.max(next);
            memory.manifest.missing.remove(index, next);
            memory.manifest.unverified.remove(index, next);
            memory.manifest_changed = true;
            memory.waiting.insert(index, Bytes::copy_from_slice(leaf));
        }
        known
    }

    /// Extends the tree to at least `size` leaves, marking the added ones as missing.
    pub fn extend_to(&self, size: u64) {
        self.memory().declare(size);
    }

    /// The first range that has to be fetched from peers.
    #[must_use]
    pub fn first_missing_range(&self) -> Option<(u64, u64)> {
        self.memory().manifest.missing.first()
    }

    /// The first leaf at or after `start` that must be fetched.
    #[must_use]
    pub fn first_missing_index_from(&self, start: u64) -> Option<u64> {
        self.memory().manifest.missing.first_within(start, u64::MAX)
    }

    /// The first leaf that is missing or unverified, or else the size of the tree.
    #[must_use]
    pub fn first_unreadable(&self) -> u64 {
        let memory = self.memory();
        let end = memory.manifest.end;
        memory.manifest.first_unreadable(0, end).unwrap_or(end)
    }

    /// Returns the ranges that are fetched but not yet verified.
    #[must_use]
    pub fn unverified_ranges(&self) -> RangeSet {
        self.memory().manifest.unverified.clone()
    }

    /// Returns true if no leaf is missing or unverified.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let memory = self.memory();
        memory.manifest.missing.is_empty() && memory.manifest.unverified.is_empty()
    }

    /// Returns the number of leaves that are missing or unverified.
    #[must_use]
    pub fn unreadable_count(&self) -> u64 {
        let manifest = &self.memory().manifest;
        manifest
            .missing
            .count()
            .saturating_add(manifest.unverified.count())
    }

    /// Returns the number of leaves that have been lost on all members.
    #[must_use]
    pub fn lost_count(&self) -> u64 {
        self.memory().manifest.lost.count()
    }

    /// Sets which leaves are lost and stored as placeholders. The change is persisted by the next flush.
    pub fn set_lost(&self, mut lost: RangeSet) {
        let mut memory = self.memory();
        lost.remove(0, memory.first_local);
        memory.manifest.lost = lost;
        memory.manifest_changed = true;
    }

    /// Stores fetched leaves, which stay unreadable until [`LeafStore::accept_fetched`]. Ignores leaves that are not
    /// missing.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn store_fetched(
        &self,
        first_index: u64,
        leaves: Vec<Bytes>,
    ) -> Result<(), StoreError> {
        {
            let mut memory = self.memory();
            for (index, leaf) in (first_index..).zip(leaves) {
                let next = index.saturating_add(1);
                if memory.manifest.missing.first_within(index, next).is_none() {
                    continue;
                }
                memory.manifest.missing.remove(index, next);
                memory.manifest.unverified.insert(index, next);
                memory.manifest_changed = true;
                memory.waiting.insert(index, leaf);
            }
        }
        self.flush().await
    }

    /// Marks the fetched leaves below `size` as verified against the state's root.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn accept_fetched(&self, size: u64) -> Result<(), StoreError> {
        {
            let mut memory = self.memory();
            memory.manifest.unverified.remove(0, size);
            memory.manifest_changed = true;
        }
        self.flush().await
    }

    /// Marks all unverified leaves as missing again, after a root mismatch.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn reject_fetched(&self) -> Result<(), StoreError> {
        {
            let mut memory = self.memory();
            let unverified = std::mem::take(&mut memory.manifest.unverified);
            for (start, end) in unverified.iter() {
                memory.manifest.missing.insert(start, end);
            }
            memory.manifest_changed = true;
        }
        self.flush().await
    }

    /// Waits until a write fails with a disk error.
    pub async fn wait_for_failure(&self) -> StoreError {
        self.0.database.wait_for_failure().await
    }

    /// Overwrites leaves with their placeholders. Skips leaves that are released, missing or unverified.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn replace(&self, leaves: Vec<(u64, Bytes)>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            {
                let mut memory = self.memory();
                for (index, left) in leaves {
                    let next = index.saturating_add(1);
                    let is_here = (memory.first_local..memory.manifest.end).contains(&index)
                        && memory.manifest.first_unreadable(index, next).is_none();
                    if is_here {
                        memory.waiting.insert(index, left);
                    }
                }
            }
            self.flush().await
        })
    }

    /// Makes all appended leaves durable.
    ///
    /// # Errors
    /// Fails on a disk error, after which the file rejects all writes.
    pub async fn flush(&self) -> Result<(), StoreError> {
        let _in_order = self.0.writing.lock().await;
        let (waiting, manifest) = {
            let mut memory = self.memory();
            if memory.waiting.is_empty() && !memory.manifest_changed {
                return Ok(());
            }
            memory.manifest_changed = false;
            (memory.waiting.clone(), memory.manifest.encode())
        };
        let database = Arc::clone(&self.0.database);
        let is_compact = self.has_compact_layout();
        let waiting = self
            .run(move || {
                database.write(|writing| {
                    let blocks = match is_compact {
                        true => PackedBlocks::pack(&database.read()?, &waiting)?,
                        false => PackedBlocks::default(),
                    };
                    blocks.write(writing, &waiting)?;
                    writing.put_named(META, MANIFEST, &manifest)
                })?;
                Ok(waiting)
            })
            .await?;
        let mut memory = self.memory();
        for (index, written) in waiting {
            if memory.waiting.get(&index) == Some(&written) {
                memory.waiting.remove(&index);
            }
        }
        Ok(())
    }

    /// Reads the leaves in `start..end`, stopping early at `bytes_max`. Returns at least one unless the range is empty.
    ///
    /// # Errors
    /// Fails if part of the range is not available locally.
    pub fn read(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Vec<Bytes>, ReadLeavesError>> {
        Box::pin(async move {
            let absent = |manifest: &Manifest| manifest.first_unreadable(start, end);
            self.read_but(absent, start, end, bytes_max).await
        })
    }

    /// Like [`LeafStore::read`], but includes unverified leaves.
    ///
    /// # Errors
    /// Fails if part of the range is not available locally.
    pub async fn read_unverified(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, ReadLeavesError> {
        let absent = |manifest: &Manifest| manifest.missing.first_within(start, end);
        self.read_but(absent, start, end, bytes_max).await
    }

    async fn read_but(
        &self,
        absent: impl Fn(&Manifest) -> Option<u64>,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, ReadLeavesError> {
        let check = || {
            let memory = self.memory();
            let (manifest, first_local) = (&memory.manifest, memory.first_local);
            if start < first_local.min(end) {
                return Err(ReadLeavesError::Released { first_local });
            }
            if end > manifest.end {
                return Err(ReadLeavesError::BeyondEnd { end: manifest.end });
            }
            if let Some(first_unreadable) = absent(manifest) {
                return Err(ReadLeavesError::NotFetchedYet { first_unreadable });
            }
            Ok(())
        };
        check()?;
        let read = self.read_raw(start, end, bytes_max).await;
        read.map_err(|error| check().err().unwrap_or(ReadLeavesError::Store(error)))
    }

    /// Like [`LeafStore::read`], but includes unverified leaves and reports missing ones as a store error.
    ///
    /// # Errors
    /// Fails if a leaf is missing or damaged.
    pub async fn read_raw(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, StoreError> {
        // Read the buffer first: leaves may move from it to disk in the meantime, but never back.
        let waiting: BTreeMap<u64, Bytes> = self
            .memory()
            .waiting
            .range(start..end.max(start))
            .map(|(index, leaf)| (*index, leaf.clone()))
            .collect();
        let mut stored = StoredRange::default();
        if (waiting.len() as u64) < end.saturating_sub(start) {
            let database = Arc::clone(&self.0.database);
            stored = self
                .run(move || StoredRange::read(&database.read()?, start..end, bytes_max))
                .await?;
        }
        stored.leaves.extend(waiting);
        let mut out = Vec::new();
        let mut bytes = 0_usize;
        for index in start..stored.until.unwrap_or(end).min(end) {
            let Some(leaf) = stored.leaves.remove(&index) else {
                let error = stored.damaged.remove(&index);
                let lost = std::iter::once(index).chain(stored.damaged.into_keys());
                let newly_damaged = self.memory().lose(lost);
                for (first, end) in newly_damaged.iter() {
                    tracing::error!(
                        first,
                        at_least = end.saturating_sub(first),
                        "audit events are damaged on this disk; fetching them from the other servers"
                    );
                }
                return Err(error.unwrap_or_else(|| StoreError::Missing {
                    file: LEAVES_FILE,
                    record: format!("leaves/{index}"),
                }));
            };
            bytes = bytes.saturating_add(leaf.len());
            out.push(leaf);
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(out)
    }

    fn memory(&self) -> MutexGuard<'_, LeafRanges> {
        self.0.leaf_ranges.lock()
    }

    async fn run<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<R, StoreError> + Send + 'static,
    ) -> Result<R, StoreError> {
        let finished = self.0.disk.run(work).await;
        finished.unwrap_or(Err(StoreError::Interrupted { file: LEAVES_FILE }))
    }
}

impl LeafRanges {
    fn declare(&mut self, size: u64) {
        let end = self.manifest.end;
        if size > end {
            self.manifest.missing.insert(end, size);
            self.manifest.end = size;
            self.manifest_changed = true;
        }
    }

    /// Marks corrupt or unreadable leaves as missing, and returns the ranges to log. Leaves that merely extend an
    /// existing gap are omitted, because a scan may find them one at a time.
    fn lose(&mut self, indexes: impl Iterator<Item = u64>) -> RangeSet {
        let manifest = &mut self.manifest;
        let kept = self.first_local..manifest.end;
        let damaged = indexes.filter(|index| kept.contains(index));
        let damaged = RangeSet::from_pairs(damaged.map(|index| (index, index.saturating_add(1))));
        let mut new_gaps = RangeSet::default();
        for (start, end) in damaged.iter() {
            let (before, next) = (start.saturating_sub(1), start.saturating_add(1));
            if manifest.missing.first_within(before, next).is_none() {
                new_gaps.insert(start, end);
            }
            manifest.unverified.remove(start, end);
            manifest.lost.remove(start, end);
            manifest.missing.insert(start, end);
            self.manifest_changed = true;
        }
        new_gaps
    }
}

impl Manifest {
    /// Returns the first missing or unverified leaf in the range.
    fn first_unreadable(&self, start: u64, end: u64) -> Option<u64> {
        [&self.missing, &self.unverified]
            .into_iter()
            .filter_map(|ranges| ranges.first_within(start, end))
            .min()
    }

    fn encode(&self) -> Vec<u8> {
        let ranges = |ranges: &RangeSet| {
            ranges
                .iter()
                .map(|(start, end)| pb::leaf_manifest::Range { start, end })
                .collect()
        };
        pb::LeafManifest {
            end: self.end,
            missing: ranges(&self.missing),
            unverified: ranges(&self.unverified),
            lost: ranges(&self.lost),
        }
        .encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let manifest = pb::LeafManifest::decode(bytes).ok()?;
        let ranges = |ranges: Vec<pb::leaf_manifest::Range>| {
            RangeSet::from_pairs(ranges.into_iter().map(|range| (range.start, range.end)))
        };
        Some(Self {
            end: manifest.end,
            missing: ranges(manifest.missing),
            unverified: ranges(manifest.unverified),
            lost: ranges(manifest.lost),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_logged_once_per_gap() {
        let mut leaves = LeafRanges::default();
        leaves.manifest.end = 1_000;
        let logged = leaves.lose((0..256).chain(512..768));
        assert_eq!(logged, RangeSet::from_pairs([(0, 256), (512, 768)]));
        assert!(leaves.lose(100..101).is_empty());
        assert!(leaves.lose(256..257).is_empty());
        assert_eq!(leaves.manifest.missing.count(), 513);
    }
}
