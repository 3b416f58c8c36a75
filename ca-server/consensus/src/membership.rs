//! Adds, promotes and removes Raft members, one change at a time.
//!
//! - A learner is promoted only when its log has nearly caught up and it holds the audit leaves
//!   (docs/design/membership.md).
//! - The last voter is never removed. A voter is also not removed if that would leave too few reachable voters.
//! - If a membership change is interrupted by a leader change, the next leader completes it before starting another.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use mintmark_proto::mintmark::raft::v1 as pb;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers};
use thiserror::Error;

use super::clocks::MemberClocks;
use super::member_addresses::RemoteMember;
use super::peers::PeerClients;
use super::status::{RaftRole, RaftStatus, StatusWatch};
use super::type_config::{NodeId, Raft};
use crate::store::leaves::LeafStore;

/// Timeout for a member's status response.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a membership change, which requires two rounds of replication to a quorum.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Starts replicating the log to a member. Idempotent.
    AddLearner {
        node: NodeId,
        /// Its peer address, `host:port`.
        address: String,
    },
    /// Makes a learner a voter. Has no effect on a voter.
    Promote { node: NodeId },
    /// Removes a member. Has no effect on an unknown node.
    Remove { node: NodeId },
}

/// A failed membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum MembershipError {
    /// There is no leader, or it changed during the call.
    #[error("the cluster has no leader")]
    NoLeader,
    /// Timed out waiting for the previous change.
    #[error("another membership change is in progress")]
    InProgress,
    /// Only learners can be promoted.
    #[error("unknown member")]
    UnknownNode,
    /// The learner's log must catch up first.
    #[error("the member's log is too far behind")]
    LogTooFarBehind,
    /// The learner or the remaining voters must fetch the audit leaves first. Also returned if a member does not report
    /// whether it has them.
    #[error("audit events must be fetched first")]
    AuditLeavesMissing,
    /// The member's or the leader's clock is out of sync with the voters' clocks.
    #[error("the member's clock offset from the voters is too large, or not known yet")]
    ClockNotInSync,
    #[error("the last voter cannot be removed")]
    LastVoter,
    /// Removing this member would leave the cluster unable to commit anything, including the promotion of a
    /// replacement.
    #[error("most of the remaining voters are unreachable")]
    NoQuorum,
    /// The change may have been committed.
    #[error("the outcome of the change is unknown")]
    OutcomeUnknown,
}

/// Serializes membership changes. Clones share the lock.
#[derive(Clone)]
pub struct MembershipChanges {
    own_node_id: NodeId,
    raft: Raft,
    peers: PeerClients,
    status: StatusWatch,
    clocks: MemberClocks,
    leaves: LeafStore,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl MembershipChanges {
    #[must_use]
    pub fn new(
        own_node_id: NodeId,
        raft: Raft,
        peers: PeerClients,
        status: StatusWatch,
        clocks: MemberClocks,
        leaves: LeafStore,
    ) -> Self {
        Self {
            own_node_id,
            raft,
            peers,
            status,
            clocks,
            leaves,
            turn: Arc::default(),
        }
    }

    /// Applies the change, forwarding it to the leader if necessary.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub fn change(&self, change: MembershipChange) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let leader = tokio::time::timeout(CHANGE_TIMEOUT, self.status.wait_for_leader()).await;
            let (leader, term) = leader.map_err(|_| MembershipError::NoLeader)?;
            if leader.node == self.own_node_id {
                return self.change_as_leader(change).await;
            }
            tokio::select! {
                biased;
                outcome = self.forward(&leader, &change) => outcome,
                () = self.status.wait_for_successor(leader.node, term) => Err(MembershipError::OutcomeUnknown),
            }
        })
    }

    /// Applies the change if this member is the leader.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn change_as_leader(&self, change: MembershipChange) -> Result<(), MembershipError> {
        let turn = tokio::time::timeout(CHANGE_TIMEOUT, self.turn.lock()).await;
        let _turn = turn.map_err(|_| MembershipError::InProgress)?;
        let changing = async {
            // Raft rejects membership changes while an earlier change is still incomplete.
            self.finish_joint().await?;
            let status = self.status.get();
            if status.role != RaftRole::Leader || self.clocks.check().skew().is_some() {
                return Err(MembershipError::NoLeader);
            }
            let Some(step) = steps(&change, &status)? else {
                return Ok(());
            };
            if let MembershipChange::Promote { node } = change {
                // A skewed clock would shift the median and could split the voters permanently.
                if !self.clocks.may_vote(node) {
                    return Err(MembershipError::ClockNotInSync);
                }
                // The learner may soon be the only voter, and snapshots do not contain leaves. Skip the check if the
                // leader is also missing leaves, because they may be permanently lost and that must not block all
                // promotions.
                if self.leaves.is_complete() && !self.holds_leaves(node).await {
                    return Err(MembershipError::AuditLeavesMissing);
                }
            }
            if let MembershipChange::Remove { node } = change {
                self.can_remove_safely(node, &status).await?;
            }
            self.write(step).await
        };
        tokio::time::timeout(self.peers.extend_timeout(CHANGE_TIMEOUT), changing)
            .await
            .unwrap_or(Err(MembershipError::OutcomeUnknown))
    }

    /// Returns true if a member reports that it holds every audit leaf.
    async fn holds_leaves(&self, node: NodeId) -> bool {
        if node == self.own_node_id {
            return self.leaves.is_complete();
        }
        let answer = self.ask(node, false).await;
        answer.is_some_and(|answer| !answer.lacks_leaves)
    }

    /// Checks that the cluster can operate without this member. A majority of the remaining voters must be reachable
    /// and caught up, since every commit waits for them, and one of them must hold the audit leaves.
    async fn can_remove_safely(
        &self,
        node: NodeId,
        status: &RaftStatus,
    ) -> Result<(), MembershipError> {
        // Commits never wait for a learner.
        if !status.voters.contains(&node) {
            return Ok(());
        }
        let staying = status.voters.iter().filter(|voter| **voter != node);
        let staying: Vec<NodeId> = staying.copied().collect();
        let is_there = |voter| async move {
            voter == self.own_node_id
                || status.has_caught_up(voter) && self.ask(voter, false).await.is_some()
        };
        let there = join_all(staying.iter().copied().map(is_there)).await;
        let answered = there.iter().filter(|is_there| **is_there).count();
        if answered * 2 <= staying.len() {
            return Err(MembershipError::NoQuorum);
        }
        let hold = join_all(staying.into_iter().map(|voter| self.holds_leaves(voter))).await;
        // Do not remove the only voter that stores all leaves.
        if !hold.contains(&true) && self.holds_leaves(node).await {
            return Err(MembershipError::AuditLeavesMissing);
        }
        Ok(())
    }

    /// Probes `members` and returns those that do not respond.
    pub fn unreachable_among<'a>(
        &'a self,
        members: &'a BTreeSet<NodeId>,
    ) -> BoxFuture<'a, BTreeSet<NodeId>> {
        Box::pin(async move {
            let others = members
                .iter()
                .copied()
                .filter(|node| *node != self.own_node_id);
            let asked =
                others.map(|node| async move { (node, self.ask(node, false).await.is_some()) });
            let answers = join_all(asked).await.into_iter();
            let silent = answers.filter(|(_, is_there)| !is_there);
            silent.map(|(node, _)| node).collect()
        })
    }

    /// Queries a member's status.
    pub(super) async fn ask(
        &self,
        node: NodeId,
        check_unseal: bool,
    ) -> Option<pb::CompareResponse> {
        let member = self.status.get().remote_member(node)?;
        let asked = self.peers.call(
            &member,
            ANSWER_TIMEOUT,
            || pb::CompareRequest {
                check_unseal,
                ..pb::CompareRequest::default()
            },
            |mut client, request| async move { client.compare(request).await },
        );
        asked.await.ok()
    }

    /// Completes any change left unfinished by a previous leader, whenever this member becomes leader.
    pub async fn finish_interrupted_changes(self) {
        let mut status = self.status.subscribe_to_roles();
        loop {
            let stuck =
                status.wait_for(|now| now.is_joint_consensus && now.role == RaftRole::Leader);
            if stuck.await.is_err() {
                return;
            }
            // Our own changes hold the lock until they complete.
            let _turn = self.turn.lock().await;
            // openraft never responds if the entry was replaced by a later leader's snapshot.
            let finished = tokio::time::timeout(CHANGE_TIMEOUT, self.finish_joint()).await;
            if let Err(error) = finished.unwrap_or(Err(MembershipError::OutcomeUnknown)) {
                tracing::debug!(%error, "a membership change is pending");
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }

    async fn finish_joint(&self) -> Result<(), MembershipError> {
        let status = self.status.get();
        if status.role == RaftRole::Leader && status.is_joint_consensus {
            self.write(ChangeMembers::AddVoterIds(BTreeSet::new()))
                .await?;
        }
        Ok(())
    }

    async fn write(&self, change: ChangeMembers<NodeId, BasicNode>) -> Result<(), MembershipError> {
        // Remove the voter entirely instead of demoting it to a learner.
        let written = self.raft.change_membership(change, false).await;
        match written {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => {
                Err(match error {
                    ChangeMembershipError::InProgress(_) => MembershipError::InProgress,
                    ChangeMembershipError::EmptyMembership(_) => MembershipError::LastVoter,
                    ChangeMembershipError::LearnerNotFound(_) => MembershipError::UnknownNode,
                })
            }
            // This can also occur after the entry was written, so the outcome is unknown.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(MembershipError::OutcomeUnknown)
            }
            Err(RaftError::Fatal(_)) => Err(MembershipError::OutcomeUnknown),
        }
    }

    async fn forward(
        &self,
        to: &RemoteMember,
        change: &MembershipChange,
    ) -> Result<(), MembershipError> {
        let answer = self
            .peers
            .call(
                to,
                CHANGE_TIMEOUT,
                || change.to_pb(),
                |mut client, request| async move { client.change_membership(request).await },
            )
            .await;
        match answer {
            Ok(answer) => outcome_from_pb(&answer),
            Err(error) => {
                tracing::debug!(%error, "cannot forward a membership change");
                Err(MembershipError::OutcomeUnknown)
            }
        }
    }
}

/// Translates a change into an openraft operation, or `None` if it is already in effect.
fn steps(
    change: &MembershipChange,
    status: &RaftStatus,
) -> Result<Option<ChangeMembers<NodeId, BasicNode>>, MembershipError> {
    match change {
        MembershipChange::AddLearner { node, address } => {
            let nodes = BTreeMap::from([(*node, BasicNode::new(address))]);
            Ok(match status.members.get(node) {
                None => Some(ChangeMembers::AddNodes(nodes)),
                Some(known) if known == address => None,
                Some(_) => Some(ChangeMembers::SetNodes(nodes)),
            })
        }
        MembershipChange::Promote { node } if status.voters.contains(node) => Ok(None),
        MembershipChange::Promote { node } => {
            if !status.members.contains_key(node) {
                return Err(MembershipError::UnknownNode);
            }
            if !status.has_caught_up(*node) {
                return Err(MembershipError::LogTooFarBehind);
            }
            Ok(Some(ChangeMembers::AddVoterIds(BTreeSet::from([*node]))))
        }
        MembershipChange::Remove { node } if status.voters.contains(node) => {
            if status.voters.len() == 1 {
                return Err(MembershipError::LastVoter);
            }
            Ok(Some(ChangeMembers::RemoveVoters(BTreeSet::from([*node]))))
        }
        MembershipChange::Remove { node } => {
            let is_member = status.members.contains_key(node);
            Ok(is_member.then(|| ChangeMembers::RemoveNodes(BTreeSet::from([*node]))))
        }
    }
}

impl MembershipChange {
    fn to_pb(&self) -> pb::ChangeMembershipRequest {
        use pb::change_membership_request as request;
        let change = match self.clone() {
            Self::AddLearner { node, address } => {
                request::Change::AddLearner(request::AddLearner {
                    node_id: node,
                    address,
                })
            }
            Self::Promote { node } => request::Change::Promote(request::Promote { node_id: node }),
            Self::Remove { node } => request::Change::Remove(request::Remove { node_id: node }),
        };
        pb::ChangeMembershipRequest {
            change: Some(change),
        }
    }

    /// Converts a request. Returns `None` if it contains no change.
    #[must_use]
    pub fn from_pb(request: pb::ChangeMembershipRequest) -> Option<Self> {
        use pb::change_membership_request::Change as Asked;
        Some(match request.change? {
            Asked::AddLearner(add) => Self::AddLearner {
                node: add.node_id,
                address: add.address,
            },
            Asked::Promote(promote) => Self::Promote {
                node: promote.node_id,
            },
            Asked::Remove(remove) => Self::Remove {
                node: remove.node_id,
            },
        })
    }
}

/// Converts the outcome to its wire format.
#[must_use]
pub fn outcome_to_pb(outcome: Result<(), MembershipError>) -> pb::ChangeMembershipResponse {
    use pb::change_membership_response::Outcome;
    let mut answer = pb::ChangeMembershipResponse::default();
    answer.set_outcome(match outcome {
        Ok(()) => Outcome::Changed,
        Err(MembershipError::NoLeader) => Outcome::NotLeader,
        Err(MembershipError::InProgress) => Outcome::InProgress,
        Err(MembershipError::UnknownNode) => Outcome::UnknownNode,
        Err(MembershipError::LogTooFarBehind) => Outcome::Behind,
        Err(MembershipError::ClockNotInSync) => Outcome::Clock,
        Err(MembershipError::AuditLeavesMissing) => Outcome::Leaves,
        Err(MembershipError::LastVoter) => Outcome::LastVoter,
        Err(MembershipError::NoQuorum) => Outcome::NoQuorum,
        Err(MembershipError::OutcomeUnknown) => Outcome::Unknown,
    });
    answer
}

fn outcome_from_pb(answer: &pb::ChangeMembershipResponse) -> Result<(), MembershipError> {
    use pb::change_membership_response::Outcome;
    match answer.outcome() {
        Outcome::Changed => Ok(()),
        Outcome::NotLeader => Err(MembershipError::NoLeader),
        Outcome::InProgress => Err(MembershipError::InProgress),
        Outcome::UnknownNode => Err(MembershipError::UnknownNode),
        Outcome::Behind => Err(MembershipError::LogTooFarBehind),
        Outcome::Clock => Err(MembershipError::ClockNotInSync),
        Outcome::Leaves => Err(MembershipError::AuditLeavesMissing),
        Outcome::LastVoter => Err(MembershipError::LastVoter),
        Outcome::NoQuorum => Err(MembershipError::NoQuorum),
        Outcome::Unknown | Outcome::Unspecified => Err(MembershipError::OutcomeUnknown),
    }
}
