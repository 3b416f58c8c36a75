//! Records which entries changed, so that a reader can catch up from an older snapshot of the state
//! without comparing all entries.

use mintmark_identity::entry::EntryId;
use rpds::RedBlackTreeMapSync;

/// The log holds at least this many changes.
const CHANGES_MIN: usize = 64;
/// Ratio of cached entries to retained changes. A reader that falls further behind compares all entries, which then
/// costs at most this many comparisons per change.
const ENTRIES_PER_CHANGE: usize = 8;

/// The most recent changes by sequence number.
#[derive(Clone, Default, Debug)]
pub(super) struct ChangeLog(RedBlackTreeMapSync<u64, EntryId>);

impl ChangeLog {
    pub(super) fn record(&mut self, id: &EntryId, entry_count: usize) {
        let next = self.0.last().map_or(0, |(last, _)| last.saturating_add(1));
        self.0.insert_mut(next, id.clone());
        while self.0.size() > CHANGES_MIN.max(entry_count / ENTRIES_PER_CHANGE)
            && let Some((&oldest, _)) = self.0.first()
        {
            self.0.remove_mut(&oldest);
        }
    }

    /// Returns the changes made after `earlier`, or `None` if this log no longer contains the last record of `earlier`.
    pub(super) fn since<'a>(
        &'a self,
        earlier: &Self,
    ) -> Option<impl Iterator<Item = &'a EntryId> + use<'a>> {
        let (&last, record) = earlier.0.last()?;
        // Clones share their records, so pointer equality distinguishes a descendant from an unrelated log.
        let is_descendant = std::ptr::eq(self.0.get(&last)?, record);
        is_descendant.then(|| self.0.range(last..).skip(1).map(|(_, id)| id))
    }
}
