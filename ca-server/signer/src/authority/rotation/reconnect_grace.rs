//! Delays the steps that skip agents or servers, while those have had no chance to respond.
//!
//! A deadline can pass during an outage of the servers, or under a release that has no deadlines. Only an outage delays
//! a step indefinitely: nothing that agents do, or fail to do, can.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_queries::compromise::RESPONSE_TIME;
use mintmark_queries::rotation_deadlines::{
    COMPROMISE_EXTENDED_WAIT, agents_lacking_successor, extended_deadline,
};
use mintmark_state::{FORMAT_ROTATION_DEADLINES, State};
use tokio::time::Instant;

use super::RotationJob;

/// An agent's longest backoff.
pub(super) const RECONNECT_TIME: Duration = Duration::from_secs(30);
/// A longer time without a quorum counts as an outage. An election takes less.
const QUORUM_GAP_MAX: Duration = Duration::from_secs(5);

/// This server's record of outages and returning agents. Its own start counts as the end of an outage.
pub(super) struct ReconnectGrace {
    started_at: Timestamp,
    quorum_seen: Instant,
    outage_seen: Instant,
    /// When the fleet was last cut off or still returning.
    disruption_seen: Instant,
    /// The last extended deadline, which still limits the wait once half of the agents are back.
    limit: Timestamp,
    missing_agents: usize,
}

impl ReconnectGrace {
    pub(super) fn new(now: Timestamp) -> Self {
        Self {
            started_at: now,
            quorum_seen: Instant::now(),
            outage_seen: Instant::now(),
            disruption_seen: Instant::now(),
            limit: Timestamp::UNIX_EPOCH,
            missing_agents: 0,
        }
    }

    /// Records the current situation, and returns true if deadlines apply.
    pub(super) fn may_skip(&mut self, job: &RotationJob, now: Timestamp) -> bool {
        // If only this server is sealed, another one takes over the step. Suspended issuance does not count, because
        // one SVID forged with a stolen key can cause it.
        if self.quorum_seen.elapsed() > QUORUM_GAP_MAX || job.keyring.vault.is_sealed() {
            (self.outage_seen, self.disruption_seen) = (Instant::now(), Instant::now());
        }
        let quorum_age = job.consensus.time_since_quorum();
        if quorum_age.is_some_and(|age| age < QUORUM_GAP_MAX) {
            self.quorum_seen = Instant::now();
        }
        job.consensus.read(|state| {
            !self.waits_for_agents(state, now) && !self.waits_after_upgrade(state, now)
        })
    }

    fn waits_for_agents(&mut self, state: &State, now: Timestamp) -> bool {
        if let Some(limit) = extended_deadline(state, now) {
            (self.limit, self.disruption_seen) = (limit, Instant::now());
        }
        if self.disruption_seen.elapsed() >= RECONNECT_TIME {
            return false;
        }
        // A large fleet needs more than one backoff period to return.
        let missing = agents_lacking_successor(state, now).unwrap_or(0);
        if (1..self.missing_agents).contains(&missing) {
            self.disruption_seen = Instant::now();
        }
        self.missing_agents = missing;
        now < self.limit || self.outage_seen.elapsed() < COMPROMISE_EXTENDED_WAIT
    }

    /// Release 0.4 may have begun the work without announcing a deadline, so the operator gets time to start the nodes
    /// and servers that are down. The state does not record the release, so only overdue work qualifies.
    fn waits_after_upgrade(&self, state: &State, now: Timestamp) -> bool {
        let rotation = state
            .running_replacement()
            .map(|one| Timestamp::from_unix_millis(one.started_at_ms));
        let begun = state.last_compromise_time().max(rotation);
        state.format_version() < FORMAT_ROTATION_DEADLINES
            && begun.is_some_and(|at| self.started_at.since(at) > RESPONSE_TIME)
            && now.since(self.started_at) < RESPONSE_TIME
    }
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::raft::v1::RaiseFormat;
    use mintmark_proto::mintmark::raft::v1::command::Body;
    use mintmark_state::FORMAT_GUARDS;
    use mintmark_state::testing::{TestCluster, local_actor, server_actor};

    use super::*;
    use crate::tests::deadlines::COMPROMISE;

    #[test]
    fn only_a_compromise_from_before_the_upgrade_gets_five_more_minutes() {
        for (format, waits) in [(FORMAT_GUARDS, true), (FORMAT_ROTATION_DEADLINES, false)] {
            let mut cluster = TestCluster::with_authorities();
            cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
            cluster.accept(local_actor(), COMPROMISE);
            cluster.sleep(600_000);
            let now = cluster.timestamp();
            let grace = ReconnectGrace::new(now);
            assert_eq!(grace.waits_after_upgrade(&cluster.state, now), waits);
            assert!(!grace.waits_after_upgrade(&cluster.state, now.saturating_add(RESPONSE_TIME)));
            cluster.accept(local_actor(), COMPROMISE);
            let restart = now.saturating_add(RECONNECT_TIME);
            assert!(!ReconnectGrace::new(restart).waits_after_upgrade(&cluster.state, restart));
        }
    }
}
