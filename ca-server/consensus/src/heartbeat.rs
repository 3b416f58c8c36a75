//! Sends the leader's heartbeats, in place of openraft.
//!
//! openraft sends nothing while it waits for its own log sync, and allows only one in-flight request per member. The
//! heartbeats in this module do not wait for the disk or for the previous response. They are ordinary empty
//! `AppendEntries` requests, so servers running release 0.3 also accept them.

mod progress;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::time::MissedTickBehavior;

use self::progress::ProgressMonitor;
use super::clocks::MemberClocks;
use super::failure_detector::FailureDetector;
use super::member_addresses::RemoteMember;
use super::network::PeerLinks;
use super::type_config::{LogId, NodeId, Raft, Vote};

/// Maximum number of in-flight heartbeats per member.
const IN_FLIGHT_MAX: usize = 32;
/// How often a leader without other members records its own progress.
const SOLE_MEMBER_INTERVAL: Duration = Duration::from_secs(1);

/// Sends heartbeats while this member is the leader.
pub struct HeartbeatSender {
    pub raft: Raft,
    pub links: PeerLinks,
    pub clocks: MemberClocks,
    pub detector: FailureDetector,
    pub interval: Duration,
}

impl HeartbeatSender {
    /// Runs until it is dropped.
    pub async fn run(self) {
        let own = self.links.peers.sessions().own_instance().node_id;
        // The saved vote indicates leadership two syncs earlier than openraft's metrics do.
        let mut votes = self.links.log.watch_saved_vote();
        loop {
            let vote = *votes.borrow_and_update();
            let leading = async {
                match vote.filter(|vote| vote.committed && vote.leader_id.node_id == own) {
                    Some(vote) => self.lead(vote).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                changed = async { votes.wait_for(|now| *now != vote).await.is_ok() } => if !changed {
                    return;
                },
                () = leading => {}
            }
        }
    }

    async fn lead(&self, vote: Vote) {
        let mut ticks = tokio::time::interval(self.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut progress = ProgressMonitor::new();
        let mut responses = FuturesUnordered::new();
        let mut in_flight: BTreeMap<NodeId, usize> = BTreeMap::new();
        loop {
            tokio::select! {
                biased;
                Some(node) = responses.next() => {
                    in_flight.entry(node).and_modify(|count| *count = count.saturating_sub(1));
                    continue;
                }
                _ = ticks.tick() => {}
            }
            // Stop sending heartbeats, so that the other members elect a leader that can commit.
            if !self.clocks.check().is_good() || self.detector.is_disk_stalled() {
                continue;
            }
            let Some(members) = self.members(vote) else {
                continue;
            };
            progress.update(&self.raft.metrics().borrow(), &self.links);
            let quorum_age = self.links.quorum.time_since_quorum();
            self.detector.record_leader_contact(quorum_age);
            if members.is_empty() && responses.is_empty() {
                let _ =
                    tokio::time::timeout(SOLE_MEMBER_INTERVAL, self.wait_for_other_member()).await;
            }
            for (member, matching) in members {
                // One Hello at a time is enough.
                let session = self.links.peers.sessions().peer_instance(member.node);
                let limit = session.map_or(1, |_| IN_FLIGHT_MAX);
                let count = in_flight.entry(member.node).or_default();
                if *count < limit {
                    *count = count.saturating_add(1);
                    responses.push(self.send(vote, member, matching));
                }
            }
        }
    }

    async fn wait_for_other_member(&self) {
        let mut metrics = self.raft.server_metrics();
        // An error means that openraft has stopped.
        let _ = metrics
            .wait_for(|now| now.membership_config.membership().nodes().count() > 1)
            .await;
    }

    /// Returns the other members, each with the last entry it acknowledged under `vote`, or `None` if this member has
    /// stepped down.
    fn members(&self, vote: Vote) -> Option<Vec<(RemoteMember, Option<LogId>)>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let is_leading = matches!(metrics.state, ServerState::Leader | ServerState::Candidate);
        if !is_leading || metrics.current_term != vote.leader_id.term {
            return None;
        }
        let nodes = metrics.membership_config.membership().nodes();
        let others = nodes.filter(|(node, _)| **node != metrics.id);
        let members = others.map(|(node, record)| {
            let member = RemoteMember {
                node: *node,
                address: record.addr.clone(),
            };
            let progress = metrics.replication.as_ref();
            (member, progress.and_then(|all| *all.get(node)?))
        });
        Some(members.collect())
    }

    async fn send(&self, vote: Vote, member: RemoteMember, matching: Option<LogId>) -> NodeId {
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: matching,
            // The link fills in the current commit index.
            leader_commit: None,
            entries: Vec::new(),
        };
        let node = member.node;
        let response = self.links.link_to(member).append(&request).await;
        if matches!(response, Ok(AppendEntriesResponse::HigherVote(_))) {
            // openraft only steps down when one of its own requests is rejected, so trigger a heartbeat. An error means
            // that openraft has stopped.
            let _ = self.raft.trigger().heartbeat().await;
        }
        node
    }
}
