//! Starts elections, in place of openraft's fixed timer.
//!
//! A member increments its term only after a quorum has granted a pre-vote (Raft dissertation, section 9.6). This
//! prevents a member that is partitioned, paused or behind a lossy link from deposing a healthy leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_proto::mintmark::raft::v1 as pb;
use tonic::Code;

use super::clocks::MemberClocks;
use super::convert;
use super::failure_detector::FailureDetector;
use super::log_store::LogStore;
use super::member_addresses::RemoteMember;
use super::peers::{CALL_TIMEOUT, CallError, PeerClients};
use super::status::{RaftRole, StatusWatch};
use super::type_config::{NodeId, Raft};

/// Delay before retrying a denied or failed pre-vote request.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// After this timeout, granted pre-votes are discarded and the membership is reloaded.
const PRE_VOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// Campaigns when the leader has failed.
pub struct ElectionTimer {
    pub raft: Raft,
    pub log: LogStore,
    pub peers: PeerClients,
    pub status: StatusWatch,
    pub clocks: MemberClocks,
    pub detector: FailureDetector,
    pub entropy: Arc<dyn Entropy>,
}

impl ElectionTimer {
    /// Runs until it is dropped.
    pub async fn run(self) {
        let mut votes = self.log.watch_saved_vote();
        loop {
            tokio::select! {
                biased;
                Ok(()) = votes.changed() => self.detector.restart_timer(),
                () = self.campaign_after_timeout() => {}
            }
        }
    }

    async fn campaign_after_timeout(&self) {
        self.wait_for_timeout().await;
        // A learner never campaigns, but must stop forwarding proposals whose outcome it could not learn.
        if self.status.get().role == RaftRole::Learner {
            self.detector.suspect_leader();
        }
        if !self.may_campaign() {
            return tokio::time::sleep(RETRY_PAUSE).await;
        }
        self.detector.suspect_leader();
        let mut suspicion = self.detector.watch_suspicion();
        let has_quorum = tokio::select! {
            biased;
            _ = suspicion.wait_for(|suspected| !suspected) => false,
            granted = tokio::time::timeout(PRE_VOTE_TIMEOUT, self.pre_vote()) => granted.is_ok(),
        };
        if has_quorum && self.may_campaign() {
            tracing::info!(silence = ?self.detector.silence(), "no heartbeat from a leader; starting an election");
            self.detector.restart_timer();
            // This only fails if consensus has stopped, which is reported through the status.
            let _ = self.raft.trigger().elect().await;
        }
    }

    async fn wait_for_timeout(&self) {
        let mut status = self.status.subscribe_to_roles();
        let is_eligible = |role| !matches!(role, RaftRole::Leader | RaftRole::Stopped);
        if status.wait_for(|now| is_eligible(now.role)).await.is_err() {
            return std::future::pending().await;
        }
        // Add up to 25% jitter, so that members rarely campaign at the same time.
        let jitter = u32::try_from(draw_u64(&*self.entropy) % 256).unwrap_or(0);
        loop {
            let timeout = self.detector.election_timeout();
            let timeout = timeout.saturating_add(timeout.saturating_mul(jitter) / 1024);
            let remaining = timeout.saturating_sub(self.detector.silence());
            if remaining.is_zero() {
                return;
            }
            tokio::time::sleep(remaining).await;
        }
    }

    fn may_campaign(&self) -> bool {
        matches!(self.status.get().role, RaftRole::Follower | RaftRole::Candidate)
            && self.clocks.check().is_good()
            && self.peers.log_conflicts().own().is_none()
            // Do not campaign during a log write. Heartbeats may be queued behind it, and a stalled disk could not
            // persist the new term.
            && self.log.syncs().running_for().is_none()
    }

    /// Returns when a quorum has granted its pre-vote.
    async fn pre_vote(&self) {
        let own = self.peers.sessions().own_instance().node_id;
        let stored = Arc::clone(&self.raft.metrics().borrow().membership_config);
        let membership = stored.membership();
        let others = membership.voter_ids().filter(|node| *node != own);
        let mut grants: FuturesUnordered<_> = others
            .filter_map(|node| {
                let address = membership.get_node(&node)?.addr.clone();
                Some(self.request_until_granted(RemoteMember { node, address }))
            })
            .collect();
        let mut granted = BTreeSet::from([own]);
        while !is_quorum(membership.get_joint_config(), &granted) {
            let Some(node) = grants.next().await else {
                return std::future::pending().await;
            };
            granted.insert(node);
        }
    }

    async fn request_until_granted(&self, voter: RemoteMember) -> NodeId {
        loop {
            let request = || pb::PreVoteRequest {
                last_log_id: (self.log.last_log_id_and_vote().0.as_ref())
                    .map(convert::log_id_to_pb),
            };
            let response = self.peers.call(
                &voter,
                CALL_TIMEOUT,
                request,
                |mut client, request| async move { client.pre_vote(request).await },
            );
            match response.await {
                Ok(response) if response.granted => return voter.node,
                // Release 0.3 has no pre-vote. The election itself decides.
                Err(CallError::Status { source, .. }) if source.code() == Code::Unimplemented => {
                    return voter.node;
                }
                Ok(_) | Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }
}

/// Whether `granted` contains a majority of each voter set. There are two sets during a membership change.
fn is_quorum(voter_sets: &[BTreeSet<NodeId>], granted: &BTreeSet<NodeId>) -> bool {
    voter_sets
        .iter()
        .all(|voters| voters.intersection(granted).count() > voters.len() / 2)
}
