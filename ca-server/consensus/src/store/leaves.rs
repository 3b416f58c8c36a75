//! The leaves of the audit tree.
//!
//! Responsible for: their bytes, by index. Always holds: what is read is what `apply`
//! appended, or was fetched from a peer and hashed up to a root of the replicated state;
//! a leaf that is not here is said to be absent, never skipped. New leaves wait in
//! memory and reach the disk in bulk: before every checkpoint ([`LeafStore::flush`]),
//! and when many wait; a crash in between costs nothing, for the log is replayed from
//! the checkpoint. A leaf that the disk gives back damaged, or not at all, is missing
//! from then on, and comes back from the log or from peers. Not here: the tree
//! (`mintmark_tlog`), and who fetches (`crate::backfill`).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::disk::Disk;
use mintmark_tlog::leaf_hash;
use prost::Message;
use thiserror::Error;

use super::StoreError;
use super::database::{ChecksummedDatabase, CommitMode, NamedTable, PageVerification};
use super::erased::{is_lost_leaf_placeholder, stored_hash};
use super::leaf_tables::{PackedBlocks, StoredRange};
use super::ranges::RangeSet;
use super::record::RecordDamage;

/// Name of the leaf database in the data directory.
pub const LEAVES_FILE: &str = "leaves.redb";
const META: NamedTable = NamedTable::new("meta");
const MANIFEST: &str = "manifest";

/// Leaves that may wait in memory: some megabytes.
const BUFFERED_LEAVES_MAX: usize = 16 * 1024;
/// Leaves that are read at once to be compared with those of a replay.
const READ_AHEAD_LEAVES: u64 = 1024;
/// Their bytes, about.
const READ_AHEAD_BYTES: usize = 1024 * 1024;

/// Why leaves cannot be read.
#[derive(Debug, Clone, Error)]
pub enum ReadLeavesError {
    /// A leaf of the range is still being fetched from peers.
    #[error("audit leaf {first_unreadable} is not here yet")]
    NotFetchedYet {
        /// The first such leaf.
        first_unreadable: u64,
    },
    /// The range reaches beyond the tree.
    #[error("the audit log has {end} leaves")]
    BeyondEnd {
        /// Number of leaves.
        end: u64,
    },
    #[error("the audit leaves cannot be read")]
    Store(#[source] StoreError),
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Manifest {
    end: u64,
    missing: RangeSet,
    unverified: RangeSet,
}

#[derive(Debug, Default)]
struct LeafRanges {
    manifest: Manifest,
    manifest_changed: bool,
    /// Leaves that are not on disk yet.
    waiting: BTreeMap<u64, Bytes>,
    /// What the disk has of the leaves that a replay will bring next.
    ahead: BTreeMap<u64, Bytes>,
}

struct Shared {
    database: Arc<ChecksummedDatabase>,
    disk: Arc<dyn Disk>,
    leaf_ranges: Mutex<LeafRanges>,
    /// Held while leaves go to disk, so that they get there in order.
    writing: tokio::sync::Mutex<()>,
    is_compact: AtomicBool,
}

/// The leaves of one member. A clone shares them.
#[derive(Clone)]
pub struct LeafStore(Arc<Shared>);

impl LeafStore {
    /// Opens or creates the file. Blocks.
    ///
    /// # Errors
    /// When the file cannot be used or its manifest is damaged.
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
        })))
    }

    /// Writes compressed blocks from now on. Releases before format 6 would take their leaves for lost, so call this
    /// only when such a release can no longer start on this directory.
    pub fn enable_compact_layout(&self) {
        self.0.is_compact.store(true, Ordering::Relaxed);
    }

    /// Whether [`LeafStore::enable_compact_layout`] was called.
    #[must_use]
    pub fn has_compact_layout(&self) -> bool {
        self.0.is_compact.load(Ordering::Relaxed)
    }

    /// Number of leaves that the tree has here, absent ones included.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.memory().manifest.end
    }

    /// Appends leaves as `apply` made them, the first one at `first_index`.
    ///
    /// # Errors
    /// When the disk fails, or a replayed leaf differs from the stored one.
    pub async fn append(&self, first_index: u64, leaves: Vec<Vec<u8>>) -> Result<(), StoreError> {
        let known = self.take_in(first_index, &leaves);
        for (index, leaf) in known {
            match self.replayed(index).await {
                Ok(Some(stored)) if stored_hash(&stored) != leaf_hash(leaf) => {
                    return Err(StoreError::LeafDiffers { index });
                }
                Ok(Some(stored)) if is_lost_leaf_placeholder(&stored) => {
                    let mut memory = self.memory();
                    memory.waiting.insert(index, Bytes::copy_from_slice(leaf));
                }
                Ok(_) => {}
                // It counts as missing now, and here it is.
                Err(StoreError::Damaged { .. } | StoreError::Missing { .. }) => {
                    self.take_in(index, &[leaf.to_vec()]);
                }
                Err(error) => return Err(error),
            }
        }
        if self.memory().waiting.len() > BUFFERED_LEAVES_MAX {
            self.flush().await?;
        }
        Ok(())
    }

    /// A leaf that a replay brings again. It brings those that follow as well, so they are read along.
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
            // One of them is damaged; perhaps not the one that is asked for.
            Err(_) => self.read_raw(index, next, usize::MAX).await?,
        };
        let mut read = read.into_iter();
        let leaf = read.next();
        self.memory().ahead = (next..).zip(read).collect();
        Ok(leaf)
    }

    /// Puts new leaves into memory; returns those that a replay brings again.
    fn take_in<'l>(&self, first: u64, leaves: &'l [Vec<u8>]) -> Vec<(u64, &'l [u8])> {
        let mut known = Vec::new();
        let mut memory = self.memory();
        for (index, leaf) in (first..).zip(leaves) {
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

    /// The tree has at least `size` leaves: those beyond the end are missing.
    pub fn extend_to(&self, size: u64) {
        self.memory().declare(size);
    }

    /// The first range that has to be fetched from peers.
    #[must_use]
    pub fn first_missing_range(&self) -> Option<(u64, u64)> {
        self.memory().manifest.missing.first()
    }

    /// The first leaf from `start` on that has to be fetched.
    #[must_use]
    pub fn first_missing_index_from(&self, start: u64) -> Option<u64> {
        self.memory().manifest.missing.first_within(start, u64::MAX)
    }

    /// The first leaf that cannot be read here.
    #[must_use]
    pub fn first_unreadable(&self) -> u64 {
        let memory = self.memory();
        let end = memory.manifest.end;
        memory.manifest.first_unreadable(0, end).unwrap_or(end)
    }

    /// Leaves that were fetched and that nobody has verified yet.
    #[must_use]
    pub fn unverified_ranges(&self) -> RangeSet {
        self.memory().manifest.unverified.clone()
    }

    /// True if every leaf that the tree has is here.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let memory = self.memory();
        memory.manifest.missing.is_empty() && memory.manifest.unverified.is_empty()
    }

    /// Stores fetched leaves; they are not read until [`LeafStore::accept_fetched`].
    /// Leaves that are not missing are ignored.
    ///
    /// # Errors
    /// When the disk fails.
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

    /// The fetched leaves below `size` hash to the root of the state.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn accept_fetched(&self, size: u64) -> Result<(), StoreError> {
        {
            let mut memory = self.memory();
            memory.manifest.unverified.remove(0, size);
            memory.manifest_changed = true;
        }
        self.flush().await
    }

    /// They do not: all that was fetched is missing again.
    ///
    /// # Errors
    /// When the disk fails.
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

    /// Waits until the disk refuses a write.
    pub async fn wait_for_failure(&self) -> StoreError {
        self.0.database.wait_for_failure().await
    }

    /// Puts what is left of leaves in their places. Leaves that are not here stay away.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn replace(&self, leaves: Vec<(u64, Bytes)>) -> Result<(), StoreError> {
        {
            let mut memory = self.memory();
            for (index, left) in leaves {
                let next = index.saturating_add(1);
                let is_here = next <= memory.manifest.end
                    && memory.manifest.first_unreadable(index, next).is_none();
                if is_here {
                    memory.waiting.insert(index, left);
                }
            }
        }
        self.flush().await
    }

    /// Makes everything durable that was appended.
    ///
    /// # Errors
    /// When the disk fails; the file then takes no further write.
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

    /// The leaves from `start` up to, not including, `end`; at least one unless the
    /// range is empty, fewer than asked when they take more than `bytes_max`.
    ///
    /// # Errors
    /// When the range is not all here.
    pub async fn read(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, ReadLeavesError> {
        let absent = |manifest: &Manifest| manifest.first_unreadable(start, end);
        self.read_but(absent, start, end, bytes_max).await
    }

    /// As [`LeafStore::read`], with leaves that were fetched and that nobody has verified yet.
    ///
    /// # Errors
    /// When the range is not all here.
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
        {
            let memory = self.memory();
            let manifest = &memory.manifest;
            if end > manifest.end {
                return Err(ReadLeavesError::BeyondEnd { end: manifest.end });
            }
            if let Some(first_unreadable) = absent(manifest) {
                return Err(ReadLeavesError::NotFetchedYet { first_unreadable });
            }
        }
        let read = self.read_raw(start, end, bytes_max).await;
        read.map_err(|error| match absent(&self.memory().manifest) {
            Some(first_unreadable) => ReadLeavesError::NotFetchedYet { first_unreadable },
            None => ReadLeavesError::Store(error),
        })
    }

    /// As [`LeafStore::read`], unverified leaves included. Missing ones are an error of
    /// the store.
    ///
    /// # Errors
    /// When a leaf is not here or damaged.
    pub async fn read_raw(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, StoreError> {
        // What waits is taken first: it may reach the disk meanwhile, never the reverse.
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
                lost.for_each(|index| self.memory().lose(index));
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
        self.0
            .leaf_ranges
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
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

    /// The disk did not give back what was written.
    fn lose(&mut self, index: u64) {
        let next = index.saturating_add(1);
        let manifest = &mut self.manifest;
        if index >= manifest.end || manifest.missing.first_within(index, next).is_some() {
            return;
        }
        tracing::error!(
            index,
            "an audit leaf is damaged on this disk; fetching it from the other servers"
        );
        manifest.unverified.remove(index, next);
        manifest.missing.insert(index, next);
        self.manifest_changed = true;
    }
}

impl Manifest {
    /// The first leaf of the range that nobody may read yet.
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
        })
    }
}
