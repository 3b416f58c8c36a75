//! Publishes role, leader, term and membership through watch channels.
//!
//! Each value is a consistent snapshot. openraft's metrics are copied and released immediately, because holding a
//! reference to them blocks openraft.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_identity::clock::Clock;
use mintmark_state::StatePosition;
use openraft::ServerState;
use tokio::sync::watch;

use super::clocks::MemberClocks;
use super::config::RaftConfig;
use super::member_addresses::RemoteMember;
use super::quorum::QuorumTracker;
use super::state_digests::StateDigests;
use super::type_config::{NodeId, RaftMetrics};

/// Maximum number of entries by which a member may lag and still be considered caught up. Commits have to wait until
/// the member has received these entries.
const LAG_MAX: u64 = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RaftRole {
    /// Replicates the log without voting.
    #[default]
    Learner,
    /// Replicates the log and votes.
    Follower,
    /// Is requesting votes.
    Candidate,
    /// Appends to the log. Leader-only jobs must also check the quorum age.
    Leader,
    /// Stopped until the process restarts.
    Stopped,
}

/// Snapshot of this member's Raft status.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RaftStatus {
    pub role: RaftRole,
    /// The leader known to this member.
    pub leader: Option<NodeId>,
    pub term: u64,
    pub last_log_index: Option<u64>,
    pub applied_log_index: Option<u64>,
    /// Last entry covered by a snapshot.
    pub snapshot_log_index: Option<u64>,
    /// The voters. During joint consensus, the union of the old and new sets.
    pub voters: BTreeSet<NodeId>,
    /// Members and their addresses, learners included.
    pub members: BTreeMap<NodeId, String>,
    /// True while the membership changes.
    pub is_joint_consensus: bool,
    /// Whether this member has applied the current membership entry.
    pub is_membership_applied: bool,
    /// On the leader: the last entry replicated to each member.
    pub replicated_through: BTreeMap<NodeId, Option<u64>>,
}

impl RaftStatus {
    /// Returns true if a member has replicated nearly all of the log. Meaningful only on the leader.
    #[must_use]
    pub fn has_caught_up(&self, node: NodeId) -> bool {
        let has = self.replicated_through.get(&node).copied().flatten();
        let wanted = self.last_log_index.unwrap_or(0);
        has.is_some_and(|has| wanted.saturating_sub(has) <= LAG_MAX)
    }

    /// On the leader: how many log entries each other member has yet to acknowledge.
    pub(super) fn replication_lag(&self) -> BTreeMap<NodeId, u64> {
        let length = |last: Option<u64>| last.map_or(0, |index| index.saturating_add(1));
        let lag = |through| length(self.last_log_index).saturating_sub(length(through));
        self.replicated_through
            .iter()
            .filter(|(node, _)| Some(**node) != self.leader)
            .map(|(node, through)| (*node, lag(*through)))
            .collect()
    }

    /// Whether this server has certainly left the cluster.
    #[must_use]
    pub fn has_left(&self, node: NodeId) -> bool {
        self.is_membership_applied && !self.is_joint_consensus && !self.members.contains_key(&node)
    }

    /// A member and its address.
    #[must_use]
    pub fn remote_member(&self, node: NodeId) -> Option<RemoteMember> {
        let address = self.members.get(&node)?.clone();
        Some(RemoteMember { node, address })
    }

    /// Whether the two differ at most in the progress of the log.
    fn has_same_roles(&self, other: &Self) -> bool {
        (self.role, self.leader, self.term) == (other.role, other.leader, other.term)
            && self.voters == other.voters
            && self.members == other.members
            && self.is_joint_consensus == other.is_joint_consensus
            && self.is_membership_applied == other.is_membership_applied
    }

    /// During a pre-vote, and on a learner, openraft still follows the unresponsive leader.
    fn with_suspicion(mut self, is_leader_suspected: bool) -> Self {
        if is_leader_suspected && self.role == RaftRole::Follower {
            self.role = RaftRole::Candidate;
            self.leader = None;
        }
        if is_leader_suspected && self.role == RaftRole::Learner {
            self.leader = None;
        }
        self
    }

    fn of(metrics: &RaftMetrics) -> Self {
        let membership = metrics.membership_config.membership();
        let members = membership.nodes();
        Self {
            role: match (&metrics.running_state, metrics.state) {
                (Err(_), _) | (_, ServerState::Shutdown) => RaftRole::Stopped,
                (_, ServerState::Learner) => RaftRole::Learner,
                (_, ServerState::Follower) => RaftRole::Follower,
                (_, ServerState::Candidate) => RaftRole::Candidate,
                (_, ServerState::Leader) => RaftRole::Leader,
            },
            leader: metrics.current_leader,
            term: metrics.current_term,
            last_log_index: metrics.last_log_index,
            applied_log_index: metrics.last_applied.map(|id| id.index),
            snapshot_log_index: metrics.snapshot.map(|id| id.index),
            voters: membership.voter_ids().collect(),
            members: members.map(|(id, node)| (*id, node.addr.clone())).collect(),
            is_joint_consensus: membership.get_joint_config().len() > 1,
            is_membership_applied: metrics.membership_config.log_id().is_some()
                && metrics.last_applied >= *metrics.membership_config.log_id(),
            replicated_through: metrics
                .replication
                .iter()
                .flatten()
                .map(|(id, through)| (*id, through.map(|id| id.index)))
                .collect(),
        }
    }
}

/// The trackers that depend on the current leader and voters.
#[derive(Clone)]
pub struct VoterTrackers {
    pub quorum: QuorumTracker,
    pub clocks: MemberClocks,
    pub digests: StateDigests,
}

impl VoterTrackers {
    #[must_use]
    pub fn new(config: &RaftConfig, wall_clock: &Arc<dyn Clock>) -> Self {
        Self {
            quorum: QuorumTracker::new(config.node_id, Arc::clone(wall_clock)),
            clocks: MemberClocks::new(config.node_id, Arc::clone(wall_clock)),
            digests: StateDigests::new(config.node_id, config.entries_per_snapshot),
        }
    }

    fn update_trackers(&self, now: &RaftMetrics) {
        let membership = now.membership_config.membership();
        self.quorum.update_leadership(
            now.vote,
            now.state == ServerState::Leader,
            membership.get_joint_config(),
        );
        self.digests.set_voters(membership.voter_ids().collect());
        self.clocks.set_voters(membership.voter_ids().collect());
    }
}

/// A receiver of status updates.
#[derive(Debug, Clone)]
pub struct StatusWatch {
    status: watch::Receiver<RaftStatus>,
    roles: watch::Receiver<RaftStatus>,
    position: watch::Receiver<StatePosition>,
}

impl StatusWatch {
    /// Returns the watch and the task that updates it, which exits when openraft stops.
    pub fn from_metrics(
        mut metrics: watch::Receiver<RaftMetrics>,
        position: watch::Receiver<StatePosition>,
        trackers: VoterTrackers,
        mut suspicion: watch::Receiver<bool>,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let sender = watch::Sender::new(RaftStatus::default());
        let status = sender.subscribe();
        let (roles_sender, roles) = watch::channel(RaftStatus::default());
        let keep = async move {
            loop {
                let now = metrics.borrow_and_update().clone();
                // Update the trackers first, so that code reacting to a new role never sees stale readings.
                trackers.update_trackers(&now);
                let next = RaftStatus::of(&now).with_suspicion(*suspicion.borrow_and_update());
                let new_roles =
                    (!roles_sender.borrow().has_same_roles(&next)).then(|| next.clone());
                sender.send_if_modified(|status| {
                    let changed = *status != next;
                    *status = next;
                    changed
                });
                if let Some(new_roles) = new_roles {
                    roles_sender.send_replace(new_roles);
                }
                let has_stopped = tokio::select! {
                    biased;
                    changed = metrics.changed() => changed.is_err(),
                    Ok(()) = suspicion.changed() => false,
                };
                if has_stopped {
                    sender.send_modify(|status| status.role = RaftRole::Stopped);
                    roles_sender.send_modify(|status| status.role = RaftRole::Stopped);
                    return;
                }
            }
        };
        (
            Self {
                status,
                roles,
                position,
            },
            keep,
        )
    }

    #[must_use]
    pub fn get(&self) -> RaftStatus {
        self.status.borrow().clone()
    }

    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<RaftStatus> {
        self.status.clone()
    }

    /// Like [`Self::subscribe`], but only updated when the leadership or membership changes, so its log indexes are stale.
    #[must_use]
    pub fn subscribe_to_roles(&self) -> watch::Receiver<RaftStatus> {
        self.roles.clone()
    }

    #[must_use]
    pub fn position(&self) -> StatePosition {
        *self.position.borrow()
    }

    /// Waits for a leader with a known address, and returns the leader and its term.
    pub async fn wait_for_leader(&self) -> (RemoteMember, u64) {
        let mut status = self.status.clone();
        loop {
            let known = {
                let now = status.borrow_and_update();
                let leader = now.leader.and_then(|leader| now.remote_member(leader));
                leader.map(|leader| (leader, now.term))
            };
            if let Some(leader) = known {
                return leader;
            }
            if status.changed().await.is_err() {
                // Consensus has stopped. Callers apply their own timeouts.
                return std::future::pending().await;
            }
        }
    }

    /// Waits until the leadership of `leader` in `term` has a known successor. A request to a silent leader would
    /// otherwise last until its timeout. Suspicion is not enough, because a slow leader may still respond.
    pub async fn wait_for_successor(&self, leader: NodeId, term: u64) {
        let mut status = self.status.clone();
        let replaced = status.wait_for(|now| {
            now.leader
                .is_some_and(|next| (next, now.term) != (leader, term))
        });
        if replaced.await.is_err() {
            std::future::pending().await
        }
    }

    /// Waits until the leader or the term changes.
    pub async fn wait_for_leader_change(&self) {
        let mut status = self.status.clone();
        let before = {
            let now = status.borrow_and_update();
            (now.leader, now.term)
        };
        let changed = status.wait_for(|now| (now.leader, now.term) != before);
        if changed.await.is_err() {
            std::future::pending().await
        }
    }
}
