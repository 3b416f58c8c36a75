//! Selects which entries are kept in the size-limited SVID cache.

use std::cmp::Reverse;

use mintmark_identity::{clock::Timestamp, entry::EntryId};

use super::entry_queue::EntryQueue;

/// An entry's priority for a cache slot, highest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Rank {
    /// The entry has an open stream. These entries are selected even if the limit is exceeded.
    Streamed,
    /// The entry is considered in use until this time.
    RecentlyUsed(Reverse<Timestamp>),
    /// The entry is specific to this node.
    Prefetched {
        lacks_svid: bool,
        created_at: Timestamp,
    },
    /// The entry is unused but still has an SVID with this expiry. The SVID is not renewed.
    Unused(Reverse<Timestamp>),
}

impl Rank {
    pub(super) const fn recently_used(until: Timestamp) -> Self {
        Self::RecentlyUsed(Reverse(until))
    }

    pub(super) const fn unused(not_after: Timestamp) -> Self {
        Self::Unused(Reverse(not_after))
    }

    pub(super) const fn is_renewed(self) -> bool {
        !matches!(self, Self::Unused(_))
    }

    /// Returns the time at which the claim expires if the entry is not used again.
    pub(super) const fn ends_at(self) -> Option<Timestamp> {
        match self {
            Self::RecentlyUsed(Reverse(until)) => Some(until),
            _ => None,
        }
    }
}

/// Partitions entries into the `limit` highest-ranked ones and the rest.
#[derive(Debug)]
pub(super) struct Selection {
    limit: usize,
    selected: EntryQueue<Rank>,
    waiting: EntryQueue<Rank>,
}

impl Selection {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            selected: EntryQueue::default(),
            waiting: EntryQueue::default(),
        }
    }

    /// Sets or removes an entry's rank. Takes effect on the next [`Self::rebalance`].
    pub(super) fn set(&mut self, id: &EntryId, rank: Option<Rank>) {
        self.selected.set(id, None);
        self.waiting.set(id, rank);
    }

    /// Selects the highest-priority claims, and returns the entries that were added to or removed from the selection.
    pub(super) fn rebalance(&mut self) -> Vec<EntryId> {
        let mut moved = Vec::new();
        loop {
            let best = self.waiting.iter().next();
            let worst = self.selected.iter().next_back();
            let evictable = worst.filter(|(rank, _)| *rank != Rank::Streamed);
            if let Some((rank, id)) = evictable.filter(|_| self.selected.len() > self.limit) {
                let (rank, id) = (*rank, id.clone());
                self.set(&id, Some(rank));
                moved.push(id);
                continue;
            }
            let deserves_place = |best: &&(Rank, EntryId)| {
                best.0 == Rank::Streamed
                    || self.selected.len() < self.limit
                    || worst.is_some_and(|worst| *best < worst)
            };
            let Some((rank, id)) = best.filter(deserves_place).cloned() else {
                return moved;
            };
            self.waiting.set(&id, None);
            self.selected.set(&id, Some(rank));
            moved.push(id);
        }
    }

    pub(super) fn is_selected(&self, id: &EntryId) -> bool {
        self.selected.get(id).is_some()
    }

    pub(super) fn rank(&self, id: &EntryId) -> Option<Rank> {
        self.selected.get(id).or_else(|| self.waiting.get(id))
    }

    pub(super) fn best(&self) -> Option<Rank> {
        self.selected.iter().next().map(|(rank, _)| *rank)
    }
}
