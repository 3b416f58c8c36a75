//! An in-memory log.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use mintmark_archive::ArchivePart;
use mintmark_archive::testing::MemoryStore;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_tlog::Frontier;
use mintmark_tlog::checked_tiles::edge_tiles;
use prost::Message as _;
use tokio::sync::watch;

use super::*;
use crate::released::ReleasedLog;

/// A fake log that tests append leaves to.
#[derive(Debug)]
pub(crate) struct FakeLog {
    leaves: Mutex<Vec<Bytes>>,
    size: watch::Sender<u64>,
    absent: Mutex<Option<u64>>,
    /// Number of leaves that are counted but not yet stored. Each read decrements it.
    unstored: Mutex<u64>,
    /// Number of leaves read so far.
    read: AtomicU64,
    pub(crate) origin: Mutex<Option<String>>,
    pub(crate) archive: MemoryStore,
    released: ReleasedLog,
    pub(crate) storage: Mutex<AuditStorage>,
    /// A boundary up to which the next read drops the log, before it looks for its leaves.
    pub(crate) drop_during_read: Mutex<Option<u64>>,
}

/// Returns the canonical bytes of an arbitrary leaf.
pub(crate) fn leaf(index: u64) -> Bytes {
    let leaf = Leaf {
        version: 1,
        index,
        log_index: index + 10,
        time_ms: 1_000 + i64::try_from(index).unwrap(),
        actor: "local".into(),
        action: "entry.create".into(),
        subject: format!("entry-{index}"),
        decision: "accepted".into(),
        ..Leaf::default()
    };
    leaf.encode_to_vec().into()
}

impl FakeLog {
    pub(crate) fn new(leaf_count: u64) -> Arc<Self> {
        let archive = MemoryStore::default();
        let store = Arc::new(archive.clone());
        let log = Self {
            archive,
            released: ReleasedLog::new(Archive::new(store, String::new(), Duration::ZERO)),
            storage: Mutex::default(),
            drop_during_read: Mutex::default(),
            leaves: Mutex::default(),
            size: watch::Sender::new(0),
            absent: Mutex::default(),
            unstored: Mutex::default(),
            read: AtomicU64::default(),
            origin: Mutex::new(Some("example.org/audit/1".into())),
        };
        log.append(leaf_count);
        Arc::new(log)
    }

    pub(crate) fn append(&self, count: u64) {
        let mut leaves = self.leaves.lock().unwrap();
        for _ in 0..count {
            let index = leaves.len() as u64;
            leaves.push(leaf(index));
        }
        self.size.send_replace(leaves.len() as u64);
    }

    /// Appends a custom leaf.
    pub(crate) fn append_leaf(&self, leaf: &Leaf) {
        let mut leaves = self.leaves.lock().unwrap();
        leaves.push(leaf.encode_to_vec().into());
        self.size.send_replace(leaves.len() as u64);
    }

    /// Moves the leaves before `size` to the directory `1` of the archive.
    pub(crate) fn release(&self, size: u64) {
        let leaves = self.leaves.lock().unwrap();
        self.archive
            .put_tiles("1", &leaves[..usize::try_from(size).unwrap()]);
        let edge = edge_tiles(size).map(|tile| self.archive.remove(&format!("1/{tile}")));
        let mut storage = self.storage.lock().unwrap();
        storage.edge_tiles = edge.map(|tile| tile.unwrap().to_vec()).collect();
        (storage.released, storage.archived) = (size, size);
        storage.parts = vec![ArchivePart {
            log: "1".to_owned(),
            first: 0,
        }];
    }

    pub(crate) fn drop_before(&self, size: u64) {
        self.release(size);
        self.storage.lock().unwrap().dropped = size;
    }

    /// Overwrites a stored leaf, to simulate tampering.
    pub(crate) fn replace_bytes(&self, index: usize, bytes: &'static [u8]) {
        self.leaves.lock().unwrap()[index] = Bytes::from_static(bytes);
    }

    /// Returns and resets the number of leaves read.
    pub(crate) fn take_read_count(&self) -> u64 {
        self.read.swap(0, Ordering::Relaxed)
    }

    pub(crate) fn set_pending_write_count(&self, count: u64) {
        *self.unstored.lock().unwrap() = count;
    }

    pub(crate) fn set_missing_from(&self, first_missing_index: Option<u64>) {
        *self.absent.lock().unwrap() = first_missing_index;
    }
}

#[async_trait]
impl CommittedLeaves for FakeLog {
    fn origin(&self) -> Option<String> {
        self.origin.lock().unwrap().clone()
    }

    fn head(&self) -> LogHead {
        let mut frontier = Frontier::new();
        for leaf in self.leaves.lock().unwrap().iter() {
            frontier.push(stored_hash(leaf));
        }
        LogHead {
            size: frontier.size(),
            root: frontier.root(),
        }
    }

    fn first_local(&self) -> u64 {
        self.storage.lock().unwrap().released
    }

    fn first_available(&self) -> u64 {
        self.storage.lock().unwrap().dropped
    }

    fn storage(&self) -> (AuditStorage, TreePrefix) {
        let storage = self.storage.lock().unwrap().clone();
        let prefix = TreePrefix::from_tiles(storage.released, &storage.edge_tiles);
        (storage, prefix.unwrap())
    }

    fn archive(&self) -> Archive {
        self.released.archive()
    }

    async fn read_released_tile(&self, level: u8, number: u64) -> Result<Vec<Hash>, LeavesError> {
        self.released.hash_tile(self, level, number).await
    }

    async fn wait_for_growth(&self, size: u64) {
        let mut sizes = self.size.subscribe();
        sizes.wait_for(|now| *now > size).await.unwrap();
    }

    async fn replace(&self, replaced: Vec<(u64, Bytes)>) -> Result<(), LeavesError> {
        let mut leaves = self.leaves.lock().unwrap();
        for (index, leaf) in replaced {
            leaves[usize::try_from(index).unwrap()] = leaf;
        }
        Ok(())
    }

    async fn read(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, LeavesError> {
        assert!(start < end, "nobody asks for nothing");
        if let Some(size) = self.drop_during_read.lock().unwrap().take() {
            self.drop_before(size);
        }
        if start < self.first_local() {
            return self.released.read(self, start..end, bytes_max).await;
        }
        if let Some(absent) = *self.absent.lock().unwrap()
            && absent < end
        {
            return Err(LeavesError::NotFetchedYet(absent));
        }
        let leaves = self.leaves.lock().unwrap();
        let mut unstored = self.unstored.lock().unwrap();
        let size = leaves.len() as u64 - *unstored;
        if end > size {
            *unstored = unstored.saturating_sub(1);
            return Err(LeavesError::BeyondEnd { size });
        }
        let range = usize::try_from(start).unwrap()..usize::try_from(end).unwrap();
        let mut bytes = 0;
        let mut read = Vec::new();
        for leaf in &leaves[range] {
            bytes += leaf.len();
            read.push(leaf.clone());
            if bytes >= bytes_max {
                break;
            }
        }
        self.read.fetch_add(read.len() as u64, Ordering::Relaxed);
        Ok(read)
    }
}
