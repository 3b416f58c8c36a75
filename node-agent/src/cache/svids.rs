//! The workloads' X.509-SVIDs, by entry, expiry and signing authority.

use std::sync::Arc;

use mintmark_identity::{clock::Timestamp, entry::EntryId};
use rpds::RedBlackTreeMapSync;

use super::{index::EntryIndex, state::CachedSvid};

/// At most one SVID per entry. A clone shares all data with the original.
#[derive(Clone, Default, Debug)]
pub struct CachedSvids {
    by_entry: RedBlackTreeMapSync<EntryId, Arc<CachedSvid>>,
    by_expiry: EntryIndex<Timestamp>,
    by_authority: EntryIndex<String>,
}

impl CachedSvids {
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_entry.size()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_entry.is_empty()
    }

    #[must_use]
    pub fn get(&self, id: &EntryId) -> Option<&Arc<CachedSvid>> {
        self.by_entry.get(id)
    }

    #[must_use]
    pub fn contains_key(&self, id: &EntryId) -> bool {
        self.by_entry.contains_key(id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&EntryId, &Arc<CachedSvid>)> {
        self.by_entry.iter()
    }

    pub fn keys(&self) -> impl Iterator<Item = &EntryId> {
        self.by_entry.keys()
    }

    pub fn values(&self) -> impl Iterator<Item = &Arc<CachedSvid>> {
        self.by_entry.values()
    }

    #[must_use]
    pub fn first_expiry(&self) -> Option<Timestamp> {
        self.by_expiry.first_key().copied()
    }

    #[must_use]
    pub fn last_expiry(&self) -> Option<Timestamp> {
        self.by_expiry.last_key().copied()
    }

    pub(super) fn has_any_signed_by(&self, authority_id: &String) -> bool {
        self.by_authority.count(authority_id) > 0
    }

    pub(super) fn insert(&mut self, svid: Arc<CachedSvid>) {
        let id = svid.entry_id.clone();
        self.remove(&id);
        self.by_expiry.insert(&svid.validity.not_after, &id);
        self.by_authority.insert(&svid.authority_id, &id);
        self.by_entry.insert_mut(id, svid);
    }

    /// Returns whether the entry had an SVID.
    pub(super) fn remove(&mut self, id: &EntryId) -> bool {
        let Some(svid) = self.by_entry.get(id) else {
            return false;
        };
        self.by_expiry.remove(&svid.validity.not_after, id);
        self.by_authority.remove(&svid.authority_id, id);
        self.by_entry.remove_mut(id)
    }
}
