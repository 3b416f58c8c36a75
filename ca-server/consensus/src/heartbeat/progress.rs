//! Detects a leader that cannot commit even though its heartbeats are being delivered.
//!
//! This can happen because entries and heartbeats use separate connections, and an MTU black hole drops only large
//! packets.

use tokio::time::Instant;

use crate::failure_detector::QUORUM_LOSS_MAX;
use crate::network::{ENTRIES_TIMEOUT, PeerLinks};
use crate::type_config::{LogId, RaftMetrics};

/// Watches replication during one term.
pub(super) struct ProgressMonitor {
    elected_at: Instant,
    advanced_at: Instant,
    /// The last entry that each other voter had acknowledged at `advanced_at`.
    acknowledged: Vec<Option<LogId>>,
    is_stuck: bool,
}

impl ProgressMonitor {
    pub(super) fn new() -> Self {
        Self {
            elected_at: Instant::now(),
            advanced_at: Instant::now(),
            acknowledged: Vec::new(),
            is_stuck: false,
        }
    }

    /// Reports the leader's progress to the quorum tracker, from where it is propagated to followers.
    pub(super) fn update(&mut self, metrics: &RaftMetrics, links: &PeerLinks) {
        let voters = || {
            let voters = metrics.membership_config.membership().voter_ids();
            voters.filter(|node| *node != metrics.id)
        };
        let acknowledged: Vec<_> = voters()
            .map(|node| *metrics.replication.as_ref()?.get(&node)?)
            .collect();
        let committed = links.log.last_committed().map(|id| id.index);
        if committed >= metrics.last_log_index
            || acknowledged.is_empty()
            || acknowledged != self.acknowledged
            || voters().any(|node| links.peers.is_sending_snapshot_to(node))
        {
            self.advanced_at = Instant::now();
            self.acknowledged = acknowledged;
        }
        let is_stuck = self.advanced_at.elapsed() > ENTRIES_TIMEOUT
            || self.elected_at.elapsed() > QUORUM_LOSS_MAX && !Self::has_had_quorum(metrics, links);
        if is_stuck && !self.is_stuck {
            tracing::warn!(
                "this leader cannot replicate to a quorum, so the other servers may elect a new one; `mintmark \
                 cluster status` shows which lag. If they are running, check that the network passes full-size \
                 packets (MTU)"
            );
        }
        self.is_stuck = is_stuck;
        // Forget the previous commit index if it has been applied.
        links
            .quorum
            .record_applied(metrics.last_applied.map_or(0, |id| id.index));
        links
            .quorum
            .record_own_progress(committed.unwrap_or(0), is_stuck);
    }

    /// A commit in the current term also proves that there was a quorum. Responses alone are not sufficient right after
    /// a voter has been added.
    fn has_had_quorum(metrics: &RaftMetrics, links: &PeerLinks) -> bool {
        let committed = links.log.last_committed();
        committed.is_some_and(|id| id.leader_id == metrics.vote.leader_id)
            || links.quorum.has_had_quorum()
    }
}
