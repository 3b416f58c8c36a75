//! Compares clocks and states with the other members.
//!
//! Leaders, followers and learners all poll, so clock readings are available even when there is no leader. The results
//! are evaluated in [`super::clocks`] and [`super::state_digests`].

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_state::FORMAT_NEWEST;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::clocks::{ClockState, MemberClocks};
use super::formats::MemberFormatVersions;
use super::leaf_retention::LeafRetentionTracker;
use super::log_conflict::LogConflict;
use super::member_addresses::RemoteMember;
use super::member_health::MemberHealth;
use super::peers::{CALL_TIMEOUT, PeerClients};
use super::presence::MemberReachability;
use super::service::PeerService;
use super::sink_progress::SharedSinkProgress;
use super::state_digests::{StateDigest, StateDigests};
use super::status::{RaftStatus, StatusWatch};
use super::type_config::NodeId;

/// Interval between polls of every member.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter polling interval, used while this server's clock state is unknown, because that state delays elections.
const UNKNOWN_CLOCK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum round-trip time for a clock reading. A reading's uncertainty is half its round-trip time, so slower readings
/// are discarded.
const READING_ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

/// Polls the other members.
pub struct MemberPoller {
    pub peers: PeerClients,
    pub status: StatusWatch,
    pub clocks: MemberClocks,
    pub digests: StateDigests,
    pub formats: MemberFormatVersions,
    pub presence: MemberReachability,
    pub sinks: SharedSinkProgress,
    pub leaf_retention: LeafRetentionTracker,
    pub member_health: MemberHealth,
    pub stop: CancellationToken,
}

impl MemberPoller {
    /// Runs until the process or consensus stops.
    pub async fn run(self) {
        let mut status = self.status.subscribe_to_roles();
        let mut responses = FuturesUnordered::new();
        let mut awaited = BTreeSet::new();
        let started = Instant::now();
        loop {
            let now = status.borrow_and_update().clone();
            let begun = Instant::now();
            for member in self.other_members(&now) {
                if awaited.insert(member.node) {
                    let is_voter = now.voters.contains(&member.node);
                    responses.push(self.ask(member, is_voter, now.leader));
                }
            }
            let round = async {
                while let Some(node) = responses.next().await {
                    awaited.remove(&node);
                }
            };
            tokio::select! {
                // Slow calls carry over into the next round, which then starts immediately.
                _ = tokio::time::timeout(COMPARE_INTERVAL, round) => {}
                () = self.stop.cancelled() => return,
            }
            if !now.voters.is_empty() && (awaited.is_empty() || started.elapsed() >= CALL_TIMEOUT) {
                self.clocks.record_round_finished();
            }
            let period = match self.clocks.check() {
                ClockState::Unknown => UNKNOWN_CLOCK_INTERVAL,
                ClockState::Good(_) | ClockState::Skewed(_) => COMPARE_INTERVAL,
            };
            self.digests
                .set_latency_allowance(self.peers.latency_allowance());
            self.digests.stop_if_diverged();
            let changed = status
                .wait_for(|next| (&next.members, &next.voters) != (&now.members, &now.voters));
            // A slow member does not delay polling of the other members.
            let pause = period.saturating_sub(begun.elapsed());
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                changed = changed => if changed.is_err() {
                    return;
                },
                () = self.stop.cancelled() => return,
            }
        }
    }

    /// Drops the records of former members and returns the current members.
    fn other_members(&self, now: &RaftStatus) -> Vec<RemoteMember> {
        let members: BTreeSet<_> = now.members.keys().copied().collect();
        self.clocks.retain(|node| members.contains(&node));
        self.digests.retain(|node| members.contains(&node));
        self.presence.retain(|node| members.contains(&node));
        self.leaf_retention.retain(|node| members.contains(&node));
        self.member_health.retain(|node| members.contains(&node));
        let round_trips = self.peers.round_trips();
        round_trips.retain(|node| members.contains(&node));
        let own = self.peers.sessions().own_instance().node_id;
        let others = members.into_iter().filter(|node| *node != own);
        others.filter_map(|node| now.remote_member(node)).collect()
    }

    async fn ask(&self, member: RemoteMember, is_voter: bool, leader: Option<NodeId>) -> NodeId {
        let asked = self
            .peers
            .call(
                &member,
                CALL_TIMEOUT,
                || pb::CompareRequest {
                    check_unseal: false,
                    marks: self
                        .digests
                        .latest_own_digests()
                        .iter()
                        .map(StateDigest::to_pb)
                        .collect(),
                    committed_under: self.peers.sessions().committed_under(),
                },
                |mut client, request| async move {
                    let sent = self.clocks.now();
                    let answer = client.compare(request).await;
                    answer.map(|answer| answer.map(|answer| (sent, answer)))
                },
            )
            .await;
        match asked {
            Ok((sent, answer)) => {
                self.presence.record_answer(&member);
                let round_trip = self.clocks.now().since(sent);
                self.peers
                    .round_trips()
                    .record(member.node, round_trip, is_voter);
                if round_trip <= READING_ROUND_TRIP_MAX {
                    self.clocks
                        .record_reading(member.node, sent, answer.clock_ms);
                }
                let marks: Vec<_> = answer
                    .marks
                    .iter()
                    .filter_map(StateDigest::from_pb)
                    .collect();
                if let Some(leader) = answer.conflicting_leader {
                    let member = member.node;
                    self.peers
                        .log_conflicts()
                        .record_report(LogConflict { member, leader });
                }
                if shares_history(&self.peers, answer.committed_under.as_ref()) {
                    self.digests.record_member_digests(member.node, &marks);
                }
                self.formats
                    .record_format_version(member.node, answer.format);
                self.leaf_retention
                    .record_first_needed_leaf(member.node, answer.needs_leaves_from);
                self.member_health.record_poll_of(member.node);
                self.member_health.record_health(member.node, answer.health);
                // Only the leader sends to shared sinks, so their progress is only available from the leader.
                if leader == Some(member.node) {
                    self.sinks.merge(&answer.sinks);
                }
            }
            Err(error) => {
                self.presence.record_failure(&member, &error);
                tracing::debug!(%error, "cannot compare the state with a member");
            }
        }
        member.node
    }
}

impl PeerService {
    /// Builds the response to another member's poll.
    pub(super) fn answer_comparison(
        &self,
        node: NodeId,
        request: &pb::CompareRequest,
    ) -> pb::CompareResponse {
        let theirs = request
            .marks
            .iter()
            .take(super::state_digests::DIGESTS_PER_MESSAGE_MAX);
        let theirs: Vec<_> = theirs.filter_map(StateDigest::from_pb).collect();
        if shares_history(&self.peers, request.committed_under.as_ref()) {
            self.digests.record_member_digests(node, &theirs);
        }
        self.member_health.record_poll_by(node);
        if request.check_unseal {
            self.member_health.request_unseal_check();
        }
        let mut told = self.digests.latest_own_digests();
        told.extend(self.digests.own_digests_for(&theirs));
        pb::CompareResponse {
            clock_ms: self.clocks.read_time().0.unix_millis(),
            marks: told.iter().map(StateDigest::to_pb).collect(),
            lacks_leaves: !self.leaves.is_complete(),
            format: FORMAT_NEWEST,
            sinks: self.sinks.to_pb(),
            needs_leaves_from: Some(self.leaf_retention.own_first_needed_leaf(&self.leaves)),
            health: Some(self.member_health.own_health()),
            committed_under: self.sessions.committed_under(),
            conflicting_leader: self
                .peers
                .log_conflicts()
                .own()
                .map(|conflict| conflict.leader),
        }
    }
}

/// Returns true if a member's digests describe the same log as ours, because the same leader created the last committed
/// entry of both. Otherwise, a majority with a reverted disk could stop the only member that has the lost entries. A
/// member that merely lags is compared once it reaches the current term.
fn shares_history(peers: &PeerClients, theirs: Option<&pb::Leadership>) -> bool {
    let both = peers.sessions().committed_under().zip(theirs);
    peers.log_conflicts().current().is_none()
        && both.is_none_or(|(own, theirs)| {
            own.leader == theirs.leader
                && (own.boot == theirs.boot || own.boot.is_empty() || theirs.boot.is_empty())
        })
}

/// Logs changes in this server's clock state.
pub async fn log_clock_changes(clocks: MemberClocks, stop: CancellationToken) {
    let mut changes = clocks.subscribe();
    loop {
        let state = *changes.borrow_and_update();
        match state {
            ClockState::Unknown => {
                tracing::debug!(
                    "this server's clock has not been checked against the voters' clocks yet"
                );
            }
            ClockState::Good(offset) => {
                tracing::info!(%offset, "this server's clock is in sync with the voters");
            }
            ClockState::Skewed(offset) => tracing::error!(
                %offset,
                "this server's clock is wrong, so it does not propose, campaign or sign. Correct the clock \
                 (`timedatectl` shows the NTP status); `mintmark cluster status` shows the offset"
            ),
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() {
                return;
            },
            () = stop.cancelled() => return,
        }
    }
}
