//! An in-memory store with faults.
#![allow(
    clippy::unwrap_used,
    reason = "a test cannot continue without its fake"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use mintmark_records::erased::{is_erased, stored_hash};
use mintmark_tlog::Hash;
use mintmark_tlog::tile::{TileLevel, encode_bundle, encode_hashes, tiles_added};
use mintmark_tlog::tree::Frontier;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::layout::{ERASED_SUFFIX, join};
use crate::{Created, ObjectError, ObjectStore};

/// Clones share their objects and faults.
#[derive(Debug, Clone, Default)]
pub struct MemoryStore(Arc<Mutex<Contents>>);

#[derive(Debug, Default)]
struct Contents {
    objects: BTreeMap<String, Bytes>,
    written_at: BTreeMap<String, Instant>,
    frozen: BTreeSet<String>,
    refuses_deletion: bool,
    requests: u64,
    bytes_read: u64,
    /// The number of requests after which the store is down.
    down_after: Option<u64>,
    /// The number of requests after which all objects vanish.
    vanishes_after: Option<u64>,
    is_full: bool,
    is_write_once: bool,
    loses_writes: bool,
}

impl MemoryStore {
    pub fn set_down(&self, is_down: bool) {
        self.0.lock().down_after = is_down.then_some(0);
    }

    /// Serves this many more requests, and then goes down.
    pub fn fail_after(&self, requests: u64) {
        let mut contents = self.0.lock();
        contents.down_after = Some(contents.requests + requests);
    }

    /// Serves this many more requests, and then loses all objects but stays writable, like an unmounted volume.
    pub fn vanish_after(&self, requests: u64) {
        let mut contents = self.0.lock();
        contents.vanishes_after = Some(contents.requests + requests);
    }

    pub fn set_full(&self, is_full: bool) {
        self.0.lock().is_full = is_full;
    }

    pub fn set_write_once(&self, is_write_once: bool) {
        self.0.lock().is_write_once = is_write_once;
    }

    /// Acknowledges writes without storing them.
    pub fn set_loses_writes(&self, loses_writes: bool) {
        self.0.lock().loses_writes = loses_writes;
    }

    pub fn refuse_deletion(&self) {
        self.0.lock().refuses_deletion = true;
    }

    /// Moves an object to cold storage, until it is replaced.
    pub fn freeze(&self, path: &str) {
        self.0.lock().frozen.insert(path.to_owned());
    }

    /// Applies a lifecycle rule that deletes every object by age.
    pub fn expire(&self, age: Duration) {
        let Contents {
            objects,
            written_at,
            ..
        } = &mut *self.0.lock();
        objects.retain(|path, _| written_at.get(path).is_none_or(|at| at.elapsed() < age));
    }

    pub fn put(&self, path: &str, content: impl Into<Bytes>) {
        self.0
            .lock()
            .objects
            .insert(path.to_owned(), content.into());
    }

    pub fn remove(&self, path: &str) -> Option<Bytes> {
        self.0.lock().objects.remove(path)
    }

    /// Flips the last bit of an object. A second call restores it.
    pub fn alter(&self, path: &str) {
        let mut content = self.remove(path).unwrap().to_vec();
        *content.last_mut().unwrap() ^= 1;
        self.put(path, content);
    }

    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        self.0.lock().objects.keys().cloned().collect()
    }

    #[must_use]
    pub fn requests(&self) -> u64 {
        self.0.lock().requests
    }

    #[must_use]
    pub fn bytes_read(&self) -> u64 {
        self.0.lock().bytes_read
    }

    #[must_use]
    pub fn bytes_stored(&self) -> u64 {
        self.0
            .lock()
            .objects
            .values()
            .map(|content| content.len() as u64)
            .sum()
    }

    /// Stores all tiles of the tree with these leaves, and returns its root.
    pub fn put_tiles(&self, log: &str, leaves: &[Bytes]) -> Hash {
        let mut tree = Frontier::new();
        let mut nodes = BTreeMap::new();
        for (index, leaf) in (0_u64..).zip(leaves) {
            let hash = stored_hash(leaf);
            nodes.insert((0, index), hash);
            nodes.extend(
                tree.push(hash)
                    .iter()
                    .map(|node| ((node.level, node.index), node.hash)),
            );
        }
        for tile in tiles_added(0, tree.size()) {
            let (height, first, count) = tile.node_range();
            let mut path = join(log, &tile.to_string());
            if tile.level == TileLevel::Entries {
                let leaves = &leaves[first as usize..][..usize::from(count)];
                if leaves.iter().any(|leaf| is_erased(leaf)) {
                    path += ERASED_SUFFIX;
                }
                self.put(&path, encode_bundle(leaves).unwrap());
            } else {
                let hashes: Vec<_> = (first..)
                    .take(count.into())
                    .map(|index| nodes[&(height, index)])
                    .collect();
                self.put(&path, encode_hashes(&hashes));
            }
        }
        tree.root()
    }

    fn request(&self) -> Result<MutexGuard<'_, Contents>, ObjectError> {
        let mut contents = self.0.lock();
        if contents.vanishes_after == Some(contents.requests) {
            contents.objects.clear();
        }
        contents.requests += 1;
        if contents
            .down_after
            .is_some_and(|last| contents.requests > last)
        {
            return Err(ObjectError::Unavailable("the store is down".to_owned()));
        }
        Ok(contents)
    }
}

impl Contents {
    fn write(&mut self, path: &str, content: Bytes) -> Result<(), ObjectError> {
        if self.is_full {
            return Err(ObjectError::Unavailable("the store is full".to_owned()));
        }
        if self.is_write_once && self.objects.contains_key(path) {
            return Err(ObjectError::Refused("the store is write-once".to_owned()));
        }
        if !self.loses_writes {
            self.frozen.remove(path);
            self.written_at.insert(path.to_owned(), Instant::now());
            self.objects.insert(path.to_owned(), content);
        }
        Ok(())
    }
}

#[async_trait]
impl ObjectStore for MemoryStore {
    async fn get(&self, path: &str) -> Result<Option<Bytes>, ObjectError> {
        let mut contents = self.request()?;
        if contents.frozen.contains(path) {
            return Err(ObjectError::Unreadable {
                path: path.to_owned(),
                message: format!("{path} is in cold storage"),
            });
        }
        let content = contents.objects.get(path).cloned();
        contents.bytes_read += content.as_ref().map_or(0, Bytes::len) as u64;
        Ok(content)
    }

    async fn create(&self, path: &str, content: Bytes) -> Result<Created, ObjectError> {
        let mut contents = self.request()?;
        if contents.objects.contains_key(path) {
            return Ok(Created::Exists);
        }
        contents.write(path, content).map(|()| Created::New)
    }

    async fn replace(&self, path: &str, content: Bytes) -> Result<(), ObjectError> {
        self.request()?.write(path, content)
    }

    async fn delete(&self, path: &str) -> Result<(), ObjectError> {
        let mut contents = self.request()?;
        if contents.is_write_once || contents.refuses_deletion {
            return Err(ObjectError::Refused(
                "the store refuses deletions".to_owned(),
            ));
        }
        contents.frozen.remove(path);
        contents.objects.remove(path);
        Ok(())
    }

    async fn list_after(
        &self,
        directory: &str,
        after: &str,
        limit: usize,
    ) -> Result<Vec<String>, ObjectError> {
        let (contents, prefix) = (self.request()?, join(directory, ""));
        let paths = contents.objects.keys();
        let names: BTreeSet<_> = paths
            .filter_map(|path| path.strip_prefix(&prefix)?.split('/').next())
            .filter(|name| *name > after)
            .collect();
        Ok(names.into_iter().take(limit).map(str::to_owned).collect())
    }
}
