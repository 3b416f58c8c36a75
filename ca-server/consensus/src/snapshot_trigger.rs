//! Triggers snapshots by log size, to bound replay time at startup. openraft triggers them by entry count.
//!
//! The log after a snapshot is limited to the larger of [`LOG_BYTES_MIN`] and that snapshot's size, so snapshots never
//! cost much more than the log itself.

use std::collections::VecDeque;
use std::sync::Arc;

use mintmark_runtime::task::periodic::LoopWaker;
use parking_lot::{Mutex, MutexGuard};

/// Minimum number of log bytes between snapshots. Replaying this much takes a fraction of a second.
const LOG_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// Bytes between samples of the log's size.
const SAMPLE_INTERVAL_BYTES: u64 = LOG_BYTES_MIN / 16;

/// Tracks log growth since the last snapshot. Clones share state.
#[derive(Clone)]
pub struct SnapshotTrigger(Arc<Shared>);

struct Shared {
    inner: Mutex<Inner>,
    due: LoopWaker,
}

struct Inner {
    /// Command bytes applied since the process started.
    applied: u64,
    /// The value of `applied` at the last snapshot.
    saved: u64,
    /// Maximum difference between `applied` and `saved`.
    limit: u64,
    /// Samples of (log index, `applied`) since the last snapshot.
    notes: VecDeque<(u64, u64)>,
    /// Whether a new snapshot has already been requested.
    asked: bool,
}

impl SnapshotTrigger {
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

    /// Records an applied entry with `bytes` of commands.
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

    /// Records a saved snapshot of `length` bytes, taken after `log_index`.
    pub fn record_snapshot(&self, log_index: u64, length: usize) {
        let mut inner = self.lock();
        while let Some((_, bytes)) = inner.notes.pop_front_if(|note| note.0 <= log_index) {
            inner.saved = bytes;
        }
        inner.limit = LOG_BYTES_MIN.max(length as u64);
        inner.asked = false;
    }

    pub async fn wait_until_due(&self) {
        self.0.due.wait().await;
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.inner.lock()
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
        // The snapshot is of an earlier state, so the entries after it still count.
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
