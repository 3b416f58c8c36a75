//! A secondary index over entry IDs, built on persistent maps so that it is cheap to clone.

use std::ops::RangeBounds;

use mintmark_identity::entry::EntryId;
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

/// Entry IDs by key. Keys without IDs are removed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct EntryIndex<K: Ord>(RedBlackTreeMapSync<K, RedBlackTreeSetSync<EntryId>>);

impl<K: Ord> Default for EntryIndex<K> {
    fn default() -> Self {
        Self(RedBlackTreeMapSync::new_sync())
    }
}

impl<K: Ord + Clone> EntryIndex<K> {
    pub(super) fn insert(&mut self, key: &K, id: &EntryId) {
        let mut ids = self.0.get(key).cloned().unwrap_or_default();
        ids.insert_mut(id.clone());
        self.0.insert_mut(key.clone(), ids);
    }

    pub(super) fn remove(&mut self, key: &K, id: &EntryId) {
        let Some(ids) = self.0.get(key).filter(|ids| ids.contains(id)) else {
            return;
        };
        let rest = ids.remove(id);
        if rest.is_empty() {
            self.0.remove_mut(key);
        } else {
            self.0.insert_mut(key.clone(), rest);
        }
    }

    pub(super) fn count(&self, key: &K) -> usize {
        self.0.get(key).map_or(0, RedBlackTreeSetSync::size)
    }

    pub(super) fn get<'a>(&'a self, key: &K) -> impl Iterator<Item = &'a EntryId> + use<'a, K> {
        self.0.get(key).into_iter().flatten()
    }

    /// The IDs under a range of keys, in key order.
    pub(super) fn range(&self, keys: impl RangeBounds<K>) -> impl Iterator<Item = (&K, &EntryId)> {
        let found = self.0.range(keys);
        found.flat_map(|(key, ids)| ids.iter().map(move |id| (key, id)))
    }

    pub(super) fn first_key(&self) -> Option<&K> {
        self.0.first().map(|(key, _)| key)
    }

    pub(super) fn last_key(&self) -> Option<&K> {
        self.0.last().map(|(key, _)| key)
    }
}
