//! How much was written to the log since the state was last saved.
//!
//! Responsible for: asking for a snapshot before a start would take long, since it applies again whatever
//! follows the last one. Always holds: what may follow is bounded by the greater of [`LOG_BYTES_MIN`] and the length
//! of the last snapshot, so that saving never costs much more than the log itself. Not here: snapshots after
//! a number of entries, which the library makes.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mintmark_runtime::task::periodic::LoopWaker;

/// Commands that may follow a small snapshot. They are applied again in a fraction of a second.
const LOG_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// Distance at which it is noted how far the log was at which entry.
const SAMPLE_INTERVAL_BYTES: u64 = LOG_BYTES_MIN / 16;

/// The growth of one member's log. A clone shares it.
#[derive(Clone)]
pub struct SnapshotTrigger(Arc<Shared>);

struct Shared {
    inner: Mutex<Inner>,
    due: LoopWaker,
}

struct Inner {
    /// Bytes of the commands that were applied since the process began.
    applied: u64,
    /// The same when the last snapshot was made.
    saved: u64,
    /// What may lie between the two.
    limit: u64,
    /// The same as `applied` after some entries since then.
    notes: VecDeque<(u64, u64)>,
    /// Whether a snapshot was asked for since the last one.
    asked: bool,
}

impl SnapshotTrigger {
    /// Nothing was applied since the last snapshot.
    #[must_use]
    pub fn new() -> Self {
        Self(Arc::new(Shared {
            inner: Mutex::new(Inner {
                applied: 0,
                saved: 0,
                limit: LOG_BYTES_MIN,
                notes: VecDeque::new(),
                asked: false,
            }),
            due: LoopWaker::new(),
        }))
    }

    /// Notes that an entry with this many bytes of commands was applied.
    pub fn record_applied(&self, log_index: u64, bytes: usize) {
        let mut inner = self.lock();
        inner.applied = inner.applied.saturating_add(bytes as u64);
        let noted = inner.notes.back().map_or(inner.saved, |(_, bytes)| *bytes);
        if inner.applied.saturating_sub(noted) >= SAMPLE_INTERVAL_BYTES {
            let note = (log_index, inner.applied);
            inner.notes.push_back(note);
        }
        if !inner.asked && inner.applied.saturating_sub(inner.saved) >= inner.limit {
            inner.asked = true;
            self.0.due.wake();
        }
    }

    /// Notes that a snapshot of the state after this entry was saved, with its length in bytes.
    pub fn record_snapshot(&self, log_index: u64, length: usize) {
        let mut inner = self.lock();
        while let Some((_, bytes)) = inner.notes.pop_front_if(|note| note.0 <= log_index) {
            inner.saved = bytes;
        }
        inner.limit = LOG_BYTES_MIN.max(length as u64);
        inner.asked = false;
    }

    /// Waits until a snapshot is due.
    pub async fn wait_until_due(&self) {
        self.0.due.wait().await;
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        let inner = self.0.inner.lock();
        inner.unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const MIB: usize = 1024 * 1024;

    fn is_due(growth: &SnapshotTrigger) -> bool {
        growth.wait_until_due().now_or_never().is_some()
    }

    #[test]
    fn a_snapshot_is_asked_for_once_and_again_when_as_much_has_followed_it() {
        let growth = SnapshotTrigger::new();
        (0..15).for_each(|entry| growth.record_applied(entry, MIB));
        assert!(!is_due(&growth));
        (15..20).for_each(|entry| growth.record_applied(entry, MIB));
        assert!(is_due(&growth));
        assert!(!is_due(&growth), "one is enough");
        // It was made of an earlier state: what followed that counts.
        growth.record_snapshot(17, MIB);
        (20..33).for_each(|entry| growth.record_applied(entry, MIB));
        assert!(!is_due(&growth));
        growth.record_applied(33, MIB);
        assert!(is_due(&growth));
    }

    #[test]
    fn a_large_state_is_saved_after_as_large_a_log() {
        let growth = SnapshotTrigger::new();
        growth.record_snapshot(0, 40 * MIB);
        (1..40).for_each(|entry| growth.record_applied(entry, MIB));
        assert!(!is_due(&growth));
        growth.record_applied(40, MIB);
        assert!(is_due(&growth));
    }
}
