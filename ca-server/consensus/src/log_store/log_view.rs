//! The in-memory view of the log's bounds, vote, metadata and tail. It may be ahead of the state on disk.
//!
//! The tail is contiguous, ends at the last entry, and contains every entry that is not yet in the database. Other
//! entries stay cached as space permits, because they are about to be replicated and applied.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use mintmark_proto::mintmark::raft::v1 as pb;
use openraft::EntryPayload;

use crate::batch::WriteStage;
use crate::store::StoreError;
use crate::type_config::{Entry, LogId, NodeId, Vote};

/// Maximum number of durable entries cached for readers.
const TAIL_ENTRIES_MAX: usize = 4096;
const TAIL_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Memory overhead of an entry, excluding its commands.
const ENTRY_BYTES: usize = 64;

#[derive(Debug, Default)]
pub struct InMemoryLogState {
    last: Option<LogId>,
    purged: Option<LogId>,
    /// Index of the first entry. Not meaningful if the log is empty.
    first: u64,
    vote: Option<Vote>,
    committed: Option<LogId>,
    peers: BTreeMap<NodeId, pb::PeerMemory>,
    tail: BTreeMap<u64, Entry>,
    tail_bytes: usize,
    /// The first log ID of each leader, from which the ID of any entry can be derived.
    first_log_ids_by_leader: BTreeMap<u64, LogId>,
    /// Entries below this index are durable.
    durable_end: u64,
    /// Number of truncations. An append from before a truncation must not advance `durable_end`.
    truncation_count: u64,
    /// Entries removed since the last append.
    removed: RemovedEntries,
    commits: u64,
    is_journal_enabled: bool,
    fault: Option<StoreError>,
}

/// Entries to delete from the file with the next append.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct RemovedEntries {
    /// Entries from this index on.
    pub truncated_from: Option<u64>,
    /// Entries up to this one.
    pub purged_through: Option<LogId>,
}

/// Estimates an entry's size in memory.
pub fn memory_size(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(batch) => batch.encoded().len().saturating_add(ENTRY_BYTES),
        EntryPayload::Blank | EntryPayload::Membership(_) => ENTRY_BYTES,
    }
}

/// Reports an entry's write progress to its proposer.
pub fn set_write_stage(entry: &Entry, stage: WriteStage) {
    if let EntryPayload::Normal(batch) = &entry.payload {
        batch.set_stage(stage);
    }
}

impl InMemoryLogState {
    /// Builds the view of a newly opened log, given the first log ID of each leader.
    pub fn from_disk(
        purged: Option<LogId>,
        first_log_ids_by_leader: BTreeMap<u64, LogId>,
        last: Option<LogId>,
        vote: Option<Vote>,
        committed: Option<LogId>,
        peers: BTreeMap<NodeId, pb::PeerMemory>,
    ) -> Self {
        let last = last.or(purged);
        Self {
            durable_end: last.map_or(0, |last| last.index.saturating_add(1)),
            first: purged.map_or(0, |purged| purged.index.saturating_add(1)),
            last,
            purged,
            vote,
            committed,
            peers,
            first_log_ids_by_leader,
            ..Self::default()
        }
    }

    pub fn last_log_id(&self) -> Option<LogId> {
        self.last
    }

    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    pub fn vote(&self) -> Option<Vote> {
        self.vote
    }

    pub fn set_vote(&mut self, vote: Vote) {
        self.vote = Some(vote);
    }

    pub fn committed(&self) -> Option<LogId> {
        self.committed
    }

    pub fn set_committed(&mut self, committed: Option<LogId>) {
        self.committed = committed;
    }

    pub const fn is_journal_enabled(&self) -> bool {
        self.is_journal_enabled
    }

    pub fn enable_journal(&mut self) {
        self.is_journal_enabled = true;
    }

    pub fn peers(&self) -> Vec<(NodeId, pb::PeerMemory)> {
        self.peers
            .iter()
            .map(|(node, memory)| (*node, memory.clone()))
            .collect()
    }

    pub fn remember_peer(&mut self, node: NodeId, memory: pb::PeerMemory) {
        self.peers.insert(node, memory);
    }

    #[cfg(test)]
    pub fn commit_count(&self) -> u64 {
        self.commits
    }

    pub fn fault(&self) -> Option<&StoreError> {
        self.fault.as_ref()
    }

    /// Returns the recorded fault, or `Closed` if there is none.
    pub fn closed_error(&self, file: &'static str) -> StoreError {
        self.fault.clone().unwrap_or(StoreError::Closed { file })
    }

    /// Marks the log as unwritable. The first fault is kept.
    pub fn fail(&mut self, fault: StoreError) {
        self.fault.get_or_insert(fault);
    }

    pub const fn truncation_count(&self) -> u64 {
        self.truncation_count
    }

    /// Appends entries. Returns the current truncation count and the pending removals to write along with the entries.
    pub fn append(&mut self, entries: &[Entry]) -> (u64, RemovedEntries) {
        if let Some(entry) = entries.first()
            && self.last == self.purged
        {
            self.first = entry.log_id.index;
        }
        for entry in entries {
            self.tail_bytes = self.tail_bytes.saturating_add(memory_size(entry));
            if let Some(old) = self.tail.insert(entry.log_id.index, entry.clone()) {
                self.tail_bytes = self.tail_bytes.saturating_sub(memory_size(&old));
            }
            self.last = Some(entry.log_id);
            let of_leader = self
                .first_log_ids_by_leader
                .last_key_value()
                .map(|(_, id)| id.leader_id);
            if of_leader != Some(entry.log_id.leader_id) {
                self.first_log_ids_by_leader
                    .insert(entry.log_id.index, entry.log_id);
            }
        }
        (self.truncation_count, std::mem::take(&mut self.removed))
    }

    /// Removes all entries from `from_index` onward.
    pub fn truncate(&mut self, from_index: u64) {
        self.truncation_count = self.truncation_count.saturating_add(1);
        let earlier = self.removed.truncated_from.unwrap_or(from_index);
        self.removed.truncated_from = Some(earlier.min(from_index));
        for removed in self.tail.split_off(&from_index).values() {
            self.tail_bytes = self.tail_bytes.saturating_sub(memory_size(removed));
        }
        drop(self.first_log_ids_by_leader.split_off(&from_index));
        self.durable_end = self.durable_end.min(from_index);
        self.last = from_index
            .checked_sub(1)
            .and_then(|index| self.log_id_at(index))
            .or(self.purged);
    }

    /// Removes entries up to and including `purged_through`. If the log has a different entry at that index, the later
    /// entries belong to an abandoned history and are removed too.
    pub fn purge(&mut self, purged_through: LogId) {
        let keep = purged_through.index.saturating_add(1);
        let held = self.log_id_at(purged_through.index);
        if held.is_some_and(|held| held != purged_through) {
            self.truncate(keep);
            self.last = None;
        }
        let kept = self.tail.split_off(&keep);
        for removed in self.tail.values() {
            self.tail_bytes = self.tail_bytes.saturating_sub(memory_size(removed));
        }
        self.tail = kept;
        self.purged = self.purged.max(Some(purged_through));
        self.removed.purged_through = self.purged;
        self.first = self.first.max(keep);
        // A shorter log may still end with an entry from a later leader, so compare indexes.
        if self
            .last
            .is_none_or(|last| last.index < purged_through.index)
        {
            self.last = Some(purged_through);
            self.durable_end = self.durable_end.max(keep);
        }
        let next_leader = self.log_id_at(keep);
        self.first_log_ids_by_leader = self.first_log_ids_by_leader.split_off(&keep);
        if let Some(next) = next_leader {
            self.first_log_ids_by_leader.entry(keep).or_insert(next);
        }
    }

    pub fn log_id_at(&self, index: u64) -> Option<LogId> {
        if index > self.last?.index {
            return None;
        }
        let (_, run) = self.first_log_ids_by_leader.range(..=index).next_back()?;
        Some(LogId {
            leader_id: run.leader_id,
            index,
        })
    }

    /// Returns true if no log can contain both `other` and this log's committed entries.
    pub fn contradicts_committed(&self, other: LogId, applied: Option<LogId>) -> bool {
        let Some(committed) = self.committed.max(self.purged).max(applied) else {
            return false;
        };
        // While a snapshot is being installed, the log may still hold abandoned entries below the commit index.
        let is_known =
            other.index <= committed.index && self.log_id_at(committed.index) == Some(committed);
        let same_index = self.log_id_at(other.index).filter(|_| is_known);
        let mut certain = [Some(committed), self.purged, same_index]
            .into_iter()
            .flatten();
        // Leader IDs never decrease along a log.
        certain.any(|own| match other.index.cmp(&own.index) {
            Ordering::Less => other.leader_id > own.leader_id,
            Ordering::Equal => other.leader_id != own.leader_id,
            Ordering::Greater => other.leader_id < own.leader_id,
        })
    }

    /// Whether this entry is in the log and on disk.
    pub fn holds_durably(&self, log_id: LogId) -> bool {
        Some(log_id) > self.purged
            && log_id.index < self.durable_end
            && self.log_id_at(log_id.index) == Some(log_id)
    }

    /// Splits a range into the part to read from disk and the entries available in memory.
    pub fn read(&self, start: u64, end: u64) -> (Option<(u64, u64)>, Vec<Entry>) {
        let log_end = self.last.map_or(0, |id| id.index.saturating_add(1));
        let start = start.max(self.first);
        let end = end.min(log_end);
        if start >= end {
            return (None, Vec::new());
        }
        let tail_start = self.tail.keys().next().copied().unwrap_or(log_end);
        let disk_end = end.min(tail_start);
        let from_disk = (start < disk_end).then_some((start, disk_end));
        let from_tail = start.max(tail_start);
        let tail = if from_tail < end {
            let range = self.tail.range(from_tail..end);
            range.map(|(_, entry)| entry.clone()).collect()
        } else {
            Vec::new()
        };
        (from_disk, tail)
    }

    /// Records a durable write. `appended` yields the truncation count and end index of its appends.
    pub fn record_durable(&mut self, appended: impl Iterator<Item = (u64, u64)>) {
        self.commits = self.commits.saturating_add(1);
        for (truncation_count, end) in appended {
            if truncation_count == self.truncation_count {
                self.durable_end = self.durable_end.max(end);
            }
        }
    }

    /// Evicts durable entries that exceed the cache's limits. The journal must be empty, since readers do not consult it.
    pub fn trim_tail(&mut self) {
        while self.tail.len() > TAIL_ENTRIES_MAX || self.tail_bytes > TAIL_BYTES_MAX {
            let Some(oldest) = self.tail.first_entry() else {
                break;
            };
            if *oldest.key() >= self.durable_end {
                break;
            }
            self.tail_bytes = self
                .tail_bytes
                .saturating_sub(memory_size(&oldest.remove()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::LogBatch;

    fn entry(term: u64, index: u64) -> Entry {
        Entry {
            log_id: LogId {
                leader_id: openraft::LeaderId::new(term, 1),
                index,
            },
            payload: EntryPayload::Normal(LogBatch::from_encoded(vec![0; 10])),
        }
    }

    fn indices(entries: &[Entry]) -> Vec<u64> {
        entries.iter().map(|entry| entry.log_id.index).collect()
    }

    #[test]
    fn only_committed_entries_can_be_contradicted() {
        let id = |term, index| entry(term, index).log_id;
        let mut view = InMemoryLogState::default();
        view.append(&[
            entry(1, 0),
            entry(1, 1),
            entry(2, 2),
            entry(4, 3),
            entry(4, 4),
        ]);
        assert!(!view.contradicts_committed(id(5, 0), None));
        view.set_committed(Some(id(4, 3)));
        view.purge(id(1, 1));
        for fits in [id(1, 0), id(1, 1), id(2, 2), id(4, 3), id(5, 4), id(4, 9)] {
            assert!(!view.contradicts_committed(fits, None), "{fits}");
        }
        for other in [id(2, 0), id(1, 2), id(3, 2), id(5, 3), id(3, 9)] {
            assert!(view.contradicts_committed(other, None), "{other}");
        }
        assert!(view.contradicts_committed(id(5, 4), Some(id(4, 4))));
        let snapshot = Some(id(5, 9));
        assert!(!view.contradicts_committed(id(5, 4), snapshot));
    }

    #[test]
    fn truncation_restores_the_id_of_the_entry_before() {
        let mut view = InMemoryLogState::default();
        view.append(&[entry(1, 0), entry(1, 1), entry(2, 2), entry(3, 3)]);
        view.truncate(3);
        assert_eq!(view.last_log_id(), Some(entry(2, 2).log_id));
        view.truncate(1);
        assert_eq!(view.last_log_id(), Some(entry(1, 0).log_id));
        view.append(&[entry(4, 1)]);
        assert_eq!(view.last_log_id(), Some(entry(4, 1).log_id));
        view.truncate(0);
        assert_eq!(view.last_log_id(), None);
    }

    #[test]
    fn purge_keeps_the_leader_of_what_is_left() {
        let mut view = InMemoryLogState::default();
        view.append(&[entry(1, 0), entry(1, 1), entry(1, 2), entry(2, 3)]);
        view.purge(entry(1, 1).log_id);
        view.truncate(3);
        assert_eq!(view.last_log_id(), Some(entry(1, 2).log_id));
        view.purge(entry(5, 9).log_id);
        assert_eq!(view.last_log_id(), Some(entry(5, 9).log_id));
        assert_eq!(view.read(0, u64::MAX), (None, vec![]));
    }

    #[test]
    fn purge_beyond_another_history_takes_all_of_it_along() {
        let mut view = InMemoryLogState::default();
        view.append(&(0..=15).map(|index| entry(2, index)).collect::<Vec<_>>());
        view.purge(entry(2, 5).log_id);
        view.purge(entry(2, 7).log_id);
        view.purge(entry(3, 12).log_id);
        assert_eq!(view.last_log_id(), Some(entry(3, 12).log_id));
        assert_eq!(view.read(0, u64::MAX), (None, vec![]));
        let (_, removed) = view.append(&[entry(3, 13)]);
        let all = RemovedEntries {
            truncated_from: Some(13),
            purged_through: Some(entry(3, 12).log_id),
        };
        assert_eq!(removed, all);
        view.purge(entry(3, 12).log_id);
        assert_eq!(
            indices(&view.read(0, u64::MAX).1),
            [13],
            "nothing is given up again"
        );
    }

    #[test]
    fn a_history_that_was_given_up_goes_also_when_its_leader_was_the_later_one() {
        let mut view = InMemoryLogState::default();
        view.append(&[entry(2, 0), entry(3, 1), entry(3, 2)]);
        view.purge(entry(2, 1).log_id);
        assert_eq!(view.last_log_id(), Some(entry(2, 1).log_id));
        assert_eq!(view.read(0, u64::MAX), (None, vec![]));
        let mut view = InMemoryLogState::default();
        view.append(&[entry(2, 0), entry(3, 1)]);
        view.purge(entry(2, 1).log_id);
        assert_eq!(view.last_log_id(), Some(entry(2, 1).log_id));
        let mut view = InMemoryLogState::default();
        view.append(&[entry(2, 0), entry(3, 1)]);
        view.purge(entry(2, 5).log_id);
        assert_eq!(view.last_log_id(), Some(entry(2, 5).log_id));
        view.append(&[entry(4, 6)]);
        assert_eq!(indices(&view.read(0, u64::MAX).1), [6]);
    }

    #[test]
    fn what_was_removed_goes_with_the_next_entries_and_once() {
        let mut view = InMemoryLogState::default();
        let (_, removed) = view.append(&(0..=9).map(|index| entry(1, index)).collect::<Vec<_>>());
        assert_eq!(removed, RemovedEntries::default());
        view.purge(entry(1, 3).log_id);
        view.purge(entry(1, 2).log_id);
        view.truncate(8);
        view.truncate(7);
        let (_, removed) = view.append(&[entry(2, 7)]);
        assert_eq!(indices(&view.read(0, u64::MAX).1), [4, 5, 6, 7]);
        let both = RemovedEntries {
            truncated_from: Some(7),
            purged_through: Some(entry(1, 3).log_id),
        };
        assert_eq!(removed, both);
        assert_eq!(view.append(&[entry(2, 8)]).1, RemovedEntries::default());
    }

    #[test]
    fn only_durable_entries_leave_the_tail() {
        let mut view = InMemoryLogState::default();
        let entries: Vec<Entry> = (0..6000).map(|index| entry(1, index)).collect();
        let (truncation_count, _) = view.append(&entries);
        view.record_durable(std::iter::once((truncation_count, 1000)));
        view.trim_tail();
        let (from_disk, tail) = view.read(0, u64::MAX);
        assert_eq!(from_disk, Some((0, 1000)));
        assert_eq!(indices(&tail).first(), Some(&1000));
        view.record_durable(std::iter::once((truncation_count, 6000)));
        view.trim_tail();
        let (from_disk, tail) = view.read(10, u64::MAX);
        assert_eq!(from_disk, Some((10, 6000 - TAIL_ENTRIES_MAX as u64)));
        assert_eq!(tail.len(), TAIL_ENTRIES_MAX);
    }

    #[test]
    fn an_append_from_before_a_truncation_does_not_count_as_durable() {
        let mut view = InMemoryLogState::default();
        let entries: Vec<Entry> = (0..5000).map(|index| entry(1, index)).collect();
        let (before, _) = view.append(&entries);
        view.truncate(4000);
        view.append(&[entry(2, 4000)]);
        view.record_durable(std::iter::once((before, 5000)));
        view.trim_tail();
        assert_eq!(view.read(0, 1).1.len(), 1, "nothing may have been dropped");
    }
}
