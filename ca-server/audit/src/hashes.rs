//! Records the hashes of the audit tree's nodes as leaves are appended, in C2SP tlog-tiles format.
//!
//! - Hashes are stored separately from the leaves, so that a leaf altered later can be identified.
//! - At the head of the log, hashes are recorded only if they match the root in the replicated state.
//! - Recording lags the log by up to five seconds, or half a second if a reader is waiting, and never blocks it.
//! - The tiles of released leaves are removed, and read from the archive when a client needs them.

mod release;
mod tile_tables;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use mintmark_consensus::LeafHashes;
use mintmark_consensus::store::StoreError;
use mintmark_consensus::store::database::{
    ChecksummedDatabase, CommitMode, NamedTable, PageVerification, RecordReader,
};
use mintmark_consensus::store::record::RecordDamage;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::task::periodic::LoopWaker;
use mintmark_state::erased::stored_hash;
use mintmark_tlog::checked_tiles::{
    TileHashReader, TileReadError, TileReader, tile_containing_node,
};
use mintmark_tlog::proof::{ProofError, ReadError};
use mintmark_tlog::tile::{TILE_HEIGHT, TILE_WIDTH, decode_hashes, encode_hashes};
use mintmark_tlog::{Frontier, Hash, consistency_proof, inclusion_proof, root_at_size};
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::release::read_released;
use super::released::tiles_before;
use super::tail::{
    CHUNK_BYTES_MAX, CHUNK_LEAVES_MAX, CommittedLeaves, LeavesError, LogHead, RecordedHashes,
    read_when_stored,
};

/// Name of the hash database in the data directory.
pub const HASHES_FILE: &str = "hashes.redb";
const META: NamedTable = NamedTable::new("meta");
const FRONTIER: &str = "frontier";

/// How long new leaves are batched before recording. Each write costs two syncs on the disk that also holds the Raft
/// log.
const LINGER: Duration = Duration::from_millis(500);
/// How much longer they are batched while no reader needs their hashes.
const UNREAD_LINGER: Duration = Duration::from_millis(4_500);
/// Time limit for recording the last batch at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before retrying missing leaves.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Error)]
pub enum HashesError {
    #[error("cannot read or write the audit log's hashes")]
    Store(#[from] StoreError),
    #[error("cannot read audit events")]
    Leaves(#[from] LeavesError),
    /// The local leaves do not hash to the replicated root.
    #[error("this server's first {size} audit events differ from the cluster's")]
    Diverged {
        /// Size of the tree that was compared.
        size: u64,
    },
    /// Not all of these leaves have hashes yet.
    #[error("the hashes for tree size {size} are not recorded yet")]
    NotRecorded {
        /// Size of the requested tree.
        size: u64,
    },
    #[error("cannot build the proof")]
    Proof(#[source] ProofError),
}

/// Proof that a leaf is in the tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InclusionProof {
    /// Sibling hashes, from the leaf to the root.
    pub hashes: Vec<Hash>,
    /// Root of the tree.
    pub root: Hash,
}

/// The recorded hashes. Clones share the store.
#[derive(Debug, Clone)]
pub struct HashStore {
    shared: Arc<Shared>,
    /// The source of released tiles.
    log: Option<Arc<dyn CommittedLeaves>>,
}

#[derive(Debug)]
struct Shared {
    database: Arc<ChecksummedDatabase>,
    disk: Arc<dyn Disk>,
    edge: Mutex<TreeEdge>,
    size: watch::Sender<u64>,
    recorder_waker: LoopWaker,
    /// Serializes writes of tiles.
    writing: tokio::sync::Mutex<()>,
}

/// The right edge of the tree, and of each level of tiles.
#[derive(Debug, Clone, Default)]
struct TreeEdge {
    frontier: Frontier,
    tiles: BTreeMap<u8, Vec<Hash>>,
    /// Number of leaves whose tiles have been removed.
    released: u64,
}

impl HashStore {
    /// Opens or creates the file. This call blocks.
    ///
    /// # Errors
    /// Fails if the file is unusable or damaged.
    pub fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, StoreError> {
        let database = ChecksummedDatabase::open(
            &*disk,
            path,
            HASHES_FILE,
            CommitMode::TwoPhase,
            PageVerification::WhenRead,
        )?;
        let edge = TreeEdge::load(&database.read()?)?;
        let shared = Arc::new(Shared {
            size: watch::Sender::new(edge.frontier.size()),
            recorder_waker: LoopWaker::new(),
            database: Arc::new(database),
            disk,
            edge: Mutex::new(edge),
            writing: tokio::sync::Mutex::default(),
        });
        Ok(Self { shared, log: None })
    }

    /// Opens or creates the file in a directory.
    ///
    /// # Errors
    /// Fails if the file is unusable or damaged.
    pub async fn open_in(disk: Arc<dyn Disk>, folder: &Path) -> Result<Self, StoreError> {
        let path = folder.join(HASHES_FILE);
        let opening = Arc::clone(&disk);
        let opened = disk.run(move || Self::open(opening, &path)).await;
        opened.unwrap_or(Err(StoreError::Interrupted { file: HASHES_FILE }))
    }

    /// Returns a handle that reads released tiles from `log`, or fails to read them if it is `None`.
    #[must_use]
    pub fn with_released_tiles(&self, log: Option<Arc<dyn CommittedLeaves>>) -> Self {
        let shared = Arc::clone(&self.shared);
        Self { shared, log }
    }

    /// Number of leaves whose hashes are recorded.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.edge().frontier.size()
    }

    /// Waits until the hashes of `size` leaves are recorded. Cancel safe.
    pub async fn wait_for_size(&self, size: u64) {
        if self.size() < size {
            self.shared.recorder_waker.wake();
        }
        let mut sizes = self.shared.size.subscribe();
        // The channel cannot close, because `self` holds the sender.
        let _ = sizes.wait_for(|now| *now >= size).await;
    }

    /// Waits until a write fails with a disk error.
    pub async fn wait_for_failure(&self) -> StoreError {
        self.shared.database.wait_for_failure().await
    }

    /// Records the hashes of the next leaves. If `head` is given, the resulting tree must match its size and root.
    ///
    /// # Errors
    /// Fails on a root mismatch or a disk error.
    async fn append(
        &self,
        leaves: &[Bytes],
        head: Option<&LogHead>,
        is_compact: bool,
    ) -> Result<(), HashesError> {
        let _in_order = self.shared.writing.lock().await;
        let mut edge = self.edge().clone();
        let mut changed = BTreeMap::new();
        for leaf in leaves {
            edge.push(stored_hash(leaf), &mut changed);
        }
        let size = edge.frontier.size();
        if head.is_some_and(|head| head.size != size || head.root != edge.frontier.root()) {
            return Err(HashesError::Diverged { size });
        }
        let database = Arc::clone(&self.shared.database);
        let frontier = edge.frontier.encode();
        self.run(move || {
            database.write(|writing| {
                for (key, tile) in &changed {
                    tile_tables::write(writing, *key, tile, is_compact)?;
                }
                writing.put_named(META, FRONTIER, &frontier)?;
                Ok(())
            })
        })
        .await?;
        *self.edge() = edge;
        self.shared.size.send_replace(size);
        Ok(())
    }

    /// Proves that a leaf is included in the tree of `size` leaves.
    ///
    /// # Errors
    /// Fails if `index` is out of range, or fewer than `size` hashes are recorded.
    pub async fn prove_inclusion(
        &self,
        index: u64,
        size: u64,
    ) -> Result<InclusionProof, HashesError> {
        self.prove(index, size, inclusion_proof).await
    }

    /// Proves that the tree of `old_size` leaves is a prefix of the tree of `size` leaves.
    ///
    /// # Errors
    /// Fails if fewer than `size` hashes are recorded.
    pub async fn prove_consistency(
        &self,
        old_size: u64,
        size: u64,
    ) -> Result<Vec<Hash>, HashesError> {
        Ok(self.prove(old_size, size, consistency_proof).await?.hashes)
    }

    /// Builds a proof from the local tiles, and retries it with each released tile that turns out to be missing.
    async fn prove(
        &self,
        position: u64,
        size: u64,
        prover: Prover,
    ) -> Result<InclusionProof, HashesError> {
        if size > self.size() {
            return Err(HashesError::NotRecorded { size });
        }
        let mut fetched = BTreeMap::new();
        loop {
            let (database, read) = (
                Arc::clone(&self.shared.database),
                Mutex::new(fetched.clone()),
            );
            let prove = move || {
                let reader = database.read()?;
                let tiles = TileHashReader(Tiles { reader, read });
                Ok(prover(&tiles, position, size).and_then(|hashes| {
                    let root = root_at_size(&tiles, size)?;
                    Ok(InclusionProof { hashes, root })
                }))
            };
            let proof = self.run(prove).await?;
            if let Err(ProofError::Read(ReadError::Missing { level, index })) = proof
                && let Some(tile) = tile_containing_node(level, index, size)
                && let Entry::Vacant(place) = fetched.entry(key(tile_level(level), tile.index))
            {
                place.insert(Some(
                    self.hashes_of_tile(tile_level(level), tile.index).await?,
                ));
            } else {
                return proof.map_err(HashesError::Proof);
            }
        }
    }

    /// Returns the first `width` hashes of a tile.
    ///
    /// # Errors
    /// Fails if the tile has fewer than `width` hashes, or cannot be read from the disk or the archive.
    pub async fn tile(&self, level: u8, number: u64, width: u16) -> Result<Vec<u8>, HashesError> {
        let tile = self.hashes_of_tile(level, number).await?;
        let wanted = tile.get(..width.into()).map(encode_hashes);
        Ok(wanted.ok_or_else(|| missing(level, number))?)
    }

    async fn hashes_of_tile(&self, level: u8, number: u64) -> Result<Vec<Hash>, HashesError> {
        let database = Arc::clone(&self.shared.database);
        let read = move || read_unless_released(&database.read()?, level, number);
        if let Some(tile) = self.run(read).await? {
            return Ok(tile);
        }
        let log = self.log.as_ref().ok_or(LeavesError::NoArchive)?;
        Ok(log.read_released_tile(level, number).await?)
    }

    fn edge(&self) -> MutexGuard<'_, TreeEdge> {
        self.shared.edge.lock()
    }

    async fn run<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<R, StoreError> + Send + 'static,
    ) -> Result<R, StoreError> {
        let finished = self.shared.disk.run(work).await;
        finished.unwrap_or(Err(StoreError::Interrupted { file: HASHES_FILE }))
    }
}

#[async_trait]
impl RecordedHashes for HashStore {
    async fn leaf_hashes(&self, start: u64, end: u64) -> Result<Vec<Hash>, LeavesError> {
        let end = end.min(self.size());
        let database = Arc::clone(&self.shared.database);
        let read = move || {
            let reading = database.read()?;
            let mut hashes = Vec::new();
            let mut next = start;
            while next < end {
                let (number, offset) = (next / TILE_WIDTH, next % TILE_WIDTH);
                let Some(tile) = read_unless_released(&reading, 0, number)? else {
                    break;
                };
                let wanted = end
                    .saturating_sub(number.saturating_mul(TILE_WIDTH))
                    .min(TILE_WIDTH);
                let part = slice(&tile, offset, wanted).ok_or_else(|| missing(0, number))?;
                hashes.extend_from_slice(part);
                next = next.saturating_add(part.len() as u64);
            }
            Ok(hashes)
        };
        self.run(read)
            .await
            .map_err(|error| LeavesError::Store(error.into()))
    }
}

#[async_trait]
impl LeafHashes for HashStore {
    async fn hashes(&self, leaves: Range<u64>) -> Vec<Hash> {
        match self.leaf_hashes(leaves.start, leaves.end).await {
            Ok(hashes) => hashes,
            Err(error) => {
                tracing::warn!(
                    error = describe_with_causes(&error),
                    "cannot read audit event hashes"
                );
                Vec::new()
            }
        }
    }
}

impl TreeEdge {
    fn load(reading: &RecordReader) -> Result<Self, StoreError> {
        let Some(frontier) = reading.get_named(META, FRONTIER)? else {
            return Ok(Self::default());
        };
        let damaged = |record: String| StoreError::Damaged {
            file: HASHES_FILE,
            record,
            damage: RecordDamage::UndecodableContent,
        };
        let frontier =
            Frontier::decode(&frontier).map_err(|_| damaged(format!("meta/{FRONTIER}")))?;
        let mut edge = Self {
            frontier,
            tiles: BTreeMap::new(),
            released: read_released(reading)?,
        };
        let mut nodes = edge.frontier.size();
        for level in 0..=tile_level(u8::MAX) {
            let (number, width) = (nodes / TILE_WIDTH, nodes % TILE_WIDTH);
            if width > 0 {
                let tile =
                    read_tile(reading, level, number)?.ok_or_else(|| missing(level, number))?;
                // The tile is written together with the frontier, so their widths must match.
                if tile.len() as u64 != width {
                    return Err(damaged(format!("tiles/{}", key(level, number))));
                }
                edge.tiles.insert(level, tile);
            }
            nodes = number;
        }
        Ok(edge)
    }

    /// Appends a leaf's hash, and adds the modified tiles to `changed`.
    fn push(&mut self, leaf: Hash, changed: &mut BTreeMap<u64, Vec<u8>>) {
        for node in self.frontier.push(leaf) {
            if !node.level.is_multiple_of(TILE_HEIGHT) {
                continue;
            }
            let level = tile_level(node.level);
            let tile = self.tiles.entry(level).or_default();
            tile.push(node.hash);
            changed
                .entry(key(level, node.index / TILE_WIDTH))
                .and_modify(|encoded| encoded.extend_from_slice(&node.hash))
                .or_insert_with(|| encode_hashes(tile));
            if tile.len() as u64 == TILE_WIDTH {
                self.tiles.remove(&level);
            }
        }
    }
}

/// The tiles on disk.
struct Tiles {
    reader: RecordReader,
    /// A proof needs dozens of nodes, but from at most two tiles of each level.
    read: Mutex<BTreeMap<u64, Option<Vec<Hash>>>>,
}

/// Generates the hashes of a proof from a position and a tree size.
type Prover = fn(&TileHashReader<Tiles>, u64, u64) -> Result<Vec<Hash>, ProofError>;

impl TileReader for Tiles {
    fn tile(&self, level: u8, number: u64) -> Result<Option<Vec<Hash>>, TileReadError> {
        let mut read = self.read.lock();
        let tile = match read.entry(key(level, number)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => place.insert(read_tile(&self.reader, level, number)?),
        };
        Ok(tile.clone())
    }
}

fn read_tile(
    reading: &RecordReader,
    level: u8,
    number: u64,
) -> Result<Option<Vec<Hash>>, StoreError> {
    let key = key(level, number);
    let Some(bytes) = tile_tables::read(reading, key)? else {
        return Ok(None);
    };
    let tile = decode_hashes(&bytes).ok_or_else(|| StoreError::Damaged {
        file: HASHES_FILE,
        record: format!("tiles/{key}"),
        damage: RecordDamage::UndecodableContent,
    })?;
    Ok(Some(tile.to_vec()))
}

/// Reads a tile that must exist. Returns `None` if it has been released.
fn read_unless_released(
    reading: &RecordReader,
    level: u8,
    number: u64,
) -> Result<Option<Vec<Hash>>, StoreError> {
    match read_tile(reading, level, number)? {
        None if number >= tiles_before(read_released(reading)?, level) => {
            Err(missing(level, number))
        }
        tile => Ok(tile),
    }
}

fn slice(tile: &[Hash], start: u64, end: u64) -> Option<&[Hash]> {
    tile.get(usize::try_from(start).ok()?..usize::try_from(end).ok()?)
}

/// Returns the tile level that stores the nodes at the given tree level.
fn tile_level(level: u8) -> u8 {
    // Trees have at most 64 levels.
    (level / TILE_HEIGHT).min(7)
}

/// Packs a tile's level and number into a key. A 64-bit leaf index leaves at most 56 bits for the number.
fn key(level: u8, number: u64) -> u64 {
    u64::from(level) << 56 | number
}

fn missing(level: u8, number: u64) -> StoreError {
    StoreError::Missing {
        file: HASHES_FILE,
        record: format!("tiles/{}", key(level, number)),
    }
}

/// Records hashes as leaves are committed.
#[derive(Debug)]
pub struct HashRecorder {
    leaves: Arc<dyn CommittedLeaves>,
    hashes: HashStore,
}

impl HashRecorder {
    #[must_use]
    pub fn new(leaves: Arc<dyn CommittedLeaves>, hashes: HashStore) -> Self {
        Self { leaves, hashes }
    }

    /// Runs until `shutdown`, or until the local leaves diverge from the cluster's.
    pub async fn run(self, shutdown: CancellationToken) {
        while let Some(outcome) = shutdown.run_until_cancelled(self.catch_up()).await {
            match outcome {
                Ok(()) => {
                    let due = shutdown.run_until_cancelled(self.wait_for_batch()).await;
                    if due.is_none() {
                        // After a failure, the next start records these hashes.
                        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.catch_up()).await;
                        return;
                    }
                }
                Err(HashesError::Leaves(LeavesError::NotFetchedYet(leaf))) => {
                    tracing::debug!(leaf, "audit events are still being fetched");
                    shutdown
                        .run_until_cancelled(tokio::time::sleep(RETRY_PAUSE))
                        .await;
                }
                Err(error) => {
                    // From now on, readers compute hashes from the leaves. The server keeps running unless a disk write
                    // failed.
                    tracing::error!(%error, "stopped recording audit log hashes");
                    return;
                }
            }
        }
    }

    async fn wait_for_batch(&self) {
        self.leaves.wait_for_growth(self.hashes.size()).await;
        tokio::time::sleep(LINGER).await;
        let needed = self.hashes.shared.recorder_waker.wait();
        let _ = tokio::time::timeout(UNREAD_LINGER, needed).await;
    }

    pub(crate) async fn catch_up(&self) -> Result<(), HashesError> {
        let head = self.leaves.head();
        loop {
            if self.leaves.first_local() > self.hashes.edge().released {
                let (_, prefix) = self.leaves.storage();
                self.hashes.release(prefix).await?;
            }
            let start = self.hashes.size();
            if start >= head.size {
                return Ok(());
            }
            let end = head.size.min(start.saturating_add(CHUNK_LEAVES_MAX));
            let read = read_when_stored(&*self.leaves, start, end, CHUNK_BYTES_MAX).await;
            // A read that was overtaken by a release may have failed, which must not stop the recording.
            if start < self.leaves.first_local() {
                continue;
            }
            let leaves = read?;
            let reached = start.saturating_add(leaves.len() as u64);
            let reached_head = (reached == head.size).then_some(&head);
            let is_compact = self.leaves.has_compact_layout();
            self.hashes
                .append(&leaves, reached_head, is_compact)
                .await?;
        }
    }
}

#[cfg(test)]
mod tests;
