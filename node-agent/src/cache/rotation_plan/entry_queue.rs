//! A priority queue of entry IDs whose priorities can be changed.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::entry::EntryId;

/// Holds each ID at most once, ordered by key and then by ID.
#[derive(Debug)]
pub(super) struct EntryQueue<K> {
    keys: BTreeMap<EntryId, K>,
    ordered: BTreeSet<(K, EntryId)>,
}

impl<K> Default for EntryQueue<K> {
    fn default() -> Self {
        Self {
            keys: BTreeMap::new(),
            ordered: BTreeSet::new(),
        }
    }
}

impl<K: Ord + Copy> EntryQueue<K> {
    /// Inserts or moves an ID, or removes it if `key` is `None`.
    pub(super) fn set(&mut self, id: &EntryId, key: Option<K>) {
        if let Some(old) = self.keys.remove(id) {
            self.ordered.remove(&(old, id.clone()));
        }
        if let Some(key) = key {
            self.keys.insert(id.clone(), key);
            self.ordered.insert((key, id.clone()));
        }
    }

    pub(super) fn get(&self, id: &EntryId) -> Option<K> {
        self.keys.get(id).copied()
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &(K, EntryId)> {
        self.ordered.iter()
    }
}
