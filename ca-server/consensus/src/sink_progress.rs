//! Delivery progress of the shared audit sinks, per sink and log, exchanged through [`super::compare`].
//!
//! Progress is monotonic and is accepted only from the leader. The number of tracked sinks is capped at the number that
//! can be configured.

use std::collections::BTreeMap;
use std::sync::Arc;

use mintmark_proto::mintmark::raft::v1 as pb;
use parking_lot::{Mutex, MutexGuard};

/// Maximum number of sinks per server.
pub const SINKS_MAX: usize = 16;

/// The first undelivered leaf for each sink and log. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct SharedSinkProgress(Arc<Mutex<BTreeMap<(String, String), u64>>>);

impl SharedSinkProgress {
    /// Records that a sink has received all leaves before `next_leaf_index`.
    pub fn record(&self, sink: &str, log_origin: &str, next_leaf_index: u64) {
        let mut known = self.lock();
        let key = (sink.to_owned(), log_origin.to_owned());
        // Positions in earlier logs are useless now.
        known.retain(|(name, of), _| name != sink || of == log_origin);
        if known.len() < SINKS_MAX || known.contains_key(&key) {
            let place = known.entry(key).or_default();
            *place = next_leaf_index.max(*place);
        }
    }

    /// Returns the first leaf of `log_origin` whose delivery to the sink has not been confirmed.
    #[must_use]
    pub fn next_leaf(&self, sink: &str, log_origin: &str) -> u64 {
        let key = (sink.to_owned(), log_origin.to_owned());
        self.lock().get(&key).copied().unwrap_or(0)
    }

    /// Merges the progress reported by the leader.
    pub fn merge(&self, reported: &[pb::SinkProgress]) {
        for one in reported.iter().take(SINKS_MAX) {
            self.record(&one.sink, &one.log, one.next);
        }
    }

    #[must_use]
    pub fn to_pb(&self) -> Vec<pb::SinkProgress> {
        let known = self.lock();
        let one = |((sink, log), next): (&(String, String), &u64)| pb::SinkProgress {
            sink: sink.clone(),
            log: log.clone(),
            next: *next,
        };
        known.iter().map(one).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, String), u64>> {
        // No critical section leaves the map inconsistent.
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sink_goes_forward_in_one_log_and_begins_again_in_the_next() {
        let (leader, follower) = (SharedSinkProgress::default(), SharedSinkProgress::default());
        leader.record("siem", "log/1", 7);
        leader.record("siem", "log/1", 5);
        follower.merge(&leader.to_pb());
        assert_eq!(follower.next_leaf("siem", "log/1"), 7);
        assert_eq!(follower.next_leaf("other", "log/1"), 0);
        leader.record("siem", "log/2", 1);
        follower.merge(&leader.to_pb());
        assert_eq!(follower.next_leaf("siem", "log/2"), 1);
        assert_eq!(follower.to_pb().len(), 1, "the earlier log is forgotten");
    }

    #[test]
    fn a_member_cannot_fill_the_memory_of_another() {
        let sinks = SharedSinkProgress::default();
        for number in 0..100 {
            sinks.record(&format!("sink {number}"), "log/1", 1);
        }
        assert_eq!(sinks.to_pb().len(), SINKS_MAX);
    }
}
