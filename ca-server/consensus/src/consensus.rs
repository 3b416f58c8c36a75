//! The consensus API used by the rest of the server.
//!
//! Reads return only locally applied state. If consensus stops permanently, [`Consensus::wait_for_failure`] returns the
//! cause.
//!
//! [`Consensus`] is generic, so every crate that calls a method compiles it again. The methods therefore delegate to
//! non-generic functions that return boxed futures.

mod error;
mod start;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use mintmark_proto::mintmark::cluster::v1::AgentSight;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_proto::mintmark::raft::v1::peer_server::PeerServer;
use mintmark_runtime::Host;
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_runtime::caller_log::CallerLogLimiter;
use mintmark_runtime::disk::DiskLock;
use mintmark_runtime::drain::DrainWatch;
use mintmark_runtime::grpc::{ConnectionLimits, GrpcLimits, GrpcServer};
use mintmark_runtime::network::Listener;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::tls::ServerConfigSource;
use mintmark_state::{State, StatePosition};
use openraft::BasicNode;
use openraft::error::{InitializeError, RaftError};
use tokio::sync::watch;
use tonic::service::Routes;

pub use self::error::{BootstrapError, RaftFault, ReadIndexError};
use super::agent_presence::{AgentPresenceCollector, AgentPresenceSource};
use super::auth::PeerAuth;
use super::clocks::{ClockState, MemberClocks};
use super::config::RaftConfig;
use super::failure_detector::FailureDetector;
use super::formats::MemberFormatVersions;
use super::leader_check::LeaderCheck;
use super::leaf_retention::LeafRetentionTracker;
use super::links::LinkStatistics;
use super::log_conflict::LogConflict;
use super::log_store::LogStore;
use super::lost_leaves::LeafHashes;
use super::member_addresses::RemoteMember;
use super::member_health::MemberHealth;
use super::membership::{MembershipChange, MembershipChanges, MembershipError};
use super::peers::{MESSAGE_LEN_MAX, PeerClients};
use super::presence::MemberReachability;
use super::propose::{AppliedProposal, FormatGate, ProposeError, Proposer};
use super::quorum::QuorumTracker;
use super::read_index::{READ_RETRY_PAUSE, ReadIndex};
use super::replicated_state::ReplicatedState;
use super::service::PeerService;
use super::session::ExpulsionReason;
use super::sink_progress::SharedSinkProgress;
use super::state_digests::StateDigests;
use super::state_machine::StateMachine;
use super::status::{RaftRole, RaftStatus, StatusWatch};
use super::type_config::{NodeId, Raft};
use crate::store::StoreError;
use crate::store::leaves::{LeafHold, ReadLeavesError};

/// Maximum concurrent calls per peer connection. A peer has only a few connections.
const PEER_STREAMS_MAX: u32 = 1024;
/// HTTP/2 window size for the peer listener. This limits snapshot transfers to 27 MB/s at a round-trip time of 300 ms.
const PEER_WINDOW_BYTES: u32 = 8 * 1024 * 1024;

/// A cloneable handle to this cluster member.
pub struct Consensus<S = State>(Arc<Inner<S>>);

impl<S> Clone for Consensus<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

struct Inner<S> {
    config: RaftConfig,
    raft: Raft,
    reads: ReadIndex,
    machine: StateMachine<S>,
    log: LogStore,
    peers: PeerClients,
    detector: FailureDetector,
    quorum: QuorumTracker,
    clocks: MemberClocks,
    digests: StateDigests,
    formats: MemberFormatVersions,
    presence: MemberReachability,
    sinks: SharedSinkProgress,
    leaf_retention: LeafRetentionTracker,
    member_health: MemberHealth,
    agent_presence: AgentPresenceCollector,
    lost_leaves: watch::Sender<Range<u64>>,
    leaf_hashes: Arc<OnceLock<Arc<dyn LeafHashes>>>,
    status: StatusWatch,
    proposer: Proposer,
    format_gate: FormatGate,
    membership: MembershipChanges,
    auth: Arc<dyn PeerAuth>,
    host: Host,
    /// Starts tasks on the priority executor.
    tasks: Tasks,
    /// Held as long as the stores are open.
    _lock: Box<dyn DiskLock>,
}

impl<S> std::fmt::Debug for Consensus<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus")
            .field("node_id", &self.0.config.node_id)
            .finish_non_exhaustive()
    }
}

impl<S: ReplicatedState> Consensus<S> {
    /// Creates a single-member cluster and waits until this member is its leader.
    ///
    /// # Errors
    /// See [`BootstrapError`].
    pub async fn bootstrap(&self) -> Result<(), BootstrapError> {
        let config = &self.0.config;
        let members =
            std::collections::BTreeMap::from([(config.node_id, BasicNode::new(&config.address))]);
        match self.0.raft.initialize(members).await {
            Ok(()) => {}
            Err(RaftError::APIError(
                InitializeError::NotAllowed(_) | InitializeError::NotInMembers(_),
            )) => return Err(BootstrapError::AlreadyMember),
            Err(RaftError::Fatal(_)) => return Err(BootstrapError::Stopped),
        }
        let mut status = self.0.status.subscribe();
        let leads = status.wait_for(|now| matches!(now.role, RaftRole::Leader | RaftRole::Stopped));
        match leads.await.map(|now| now.role) {
            Ok(RaftRole::Leader) => Ok(()),
            _ => Err(BootstrapError::Stopped),
        }
    }

    /// Returns true if this member has ever been part of a cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        !self.0.log.is_pristine()
    }

    /// Proposes a command and waits until it has been applied locally. Commands that the cluster's format does not
    /// support are rejected before they reach the log.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub fn propose(
        &self,
        body: pb::command::Body,
        actor: pb::Actor,
        idempotency_key: Option<[u8; 16]>,
    ) -> BoxFuture<'_, Result<AppliedProposal, ProposeError>> {
        // Box this large future, which would otherwise be embedded in the future of almost every request.
        Box::pin(async move {
            self.require_format(S::min_format(&actor, &body)).await?;
            tokio::select! {
                biased;
                result = self.0.proposer.propose(body, actor, idempotency_key) => result,
                () = wait_for_shutdown(&self.0.tasks) => Err(ProposeError::OutcomeUnknown),
            }
        })
    }

    /// Checks that the cluster supports this format. The check only fails after a quorum round trip.
    ///
    /// # Errors
    /// [`ProposeError::Format`], or [`ProposeError::NoLeader`] if no quorum confirms the format.
    pub async fn require_format(&self, needed: u32) -> Result<(), ProposeError> {
        // Boxed on first use, because it is large and rarely needed.
        let catch_up = async { Box::pin(self.read_index()).await };
        let checked = self.0.format_gate.check(needed, catch_up).await;
        Ok(checked.map_err(|_| ProposeError::NoLeader)??)
    }

    /// Reads the state between two commands. `reader` blocks apply, so keep it short.
    pub fn read<R>(&self, reader: impl FnOnce(&S) -> R) -> R {
        self.0.machine.read(reader)
    }

    /// Watches the state's position, which changes after every applied command.
    #[must_use]
    pub fn watch_position(&self) -> watch::Receiver<StatePosition> {
        self.0.machine.watch_position()
    }

    /// Returns the number of snapshots installed from other members since this process started.
    #[must_use]
    pub fn snapshots_installed(&self) -> u64 {
        self.0.machine.watch_progress().borrow().snapshots_installed
    }

    /// Waits until the local state includes every write acknowledged by any member before this call.
    ///
    /// # Errors
    /// Fails if no leader confirms the read index in time.
    pub async fn read_index(&self) -> Result<(), ReadIndexError> {
        let reading = async {
            loop {
                if let Some(index) = self.try_read_index().await {
                    let mut progress = self.0.machine.watch_progress();
                    let reached = progress.wait_for(|now| now.has_applied(index));
                    // The sender lives as long as the state machine.
                    let _ = reached.await;
                    return;
                }
                tokio::time::sleep(READ_RETRY_PAUSE).await;
            }
        };
        let timeout = self.extend_timeout(self.0.config.read_timeout);
        tokio::select! {
            biased;
            read = tokio::time::timeout(timeout, reading) => read.map_err(|_| ReadIndexError::NoQuorum),
            () = wait_for_shutdown(&self.0.tasks) => Err(ReadIndexError::NoQuorum),
        }
    }

    pub(super) async fn try_read_index(&self) -> Option<u64> {
        let inner = &self.0;
        let (leader, term) = inner.status.wait_for_leader().await;
        // The leader's state may lack acknowledged writes.
        if self.log_conflict().is_some() {
            return None;
        }
        if leader.node == inner.config.node_id {
            // Do not contact the followers, as that would prevent them from electing a new leader.
            if inner.clocks.check().skew().is_some() {
                return None;
            }
            return inner.reads.confirm().await.ok();
        }
        request_read_index(
            &inner.peers,
            &inner.status,
            leader,
            term,
            inner.config.read_timeout,
        )
        .await
    }

    /// An upper bound on how far this server's state is behind the cluster's. `None` if no quorum is known to have
    /// confirmed the leader, or if the state or the log has diverged.
    #[must_use]
    pub fn state_age(&self) -> Option<Duration> {
        if self.0.digests.watch_divergence().borrow().is_some() || self.log_conflict().is_some() {
            return None;
        }
        let applied = self.0.machine.watch_progress().borrow().applied;
        self.0.quorum.state_age(applied)
    }

    /// [`Self::state_age`], minus an allowance for measured network and disk latency (zero on a LAN, at most two
    /// seconds). Quorum-loss detection uses this value, so that high latency alone does not trigger it.
    #[must_use]
    pub fn time_since_quorum(&self) -> Option<Duration> {
        let age = self.state_age()?;
        Some(age.saturating_sub(self.0.peers.latency_allowance()))
    }

    /// On slow links, waits briefly for [`Self::state_age`] to fall within `limit`. Returns true if it waited, in which
    /// case the state may have changed. Never waits on a LAN.
    pub async fn wait_for_state_within(&self, limit: Duration) -> bool {
        self.wait_for_age(Self::state_age, limit, Duration::ZERO)
            .await
    }

    /// Like [`Self::wait_for_state_within`], but for [`Self::time_since_quorum`], and also on a LAN: a new leader can
    /// commit before its first heartbeat is confirmed.
    pub async fn wait_for_quorum_within(&self, limit: Duration) -> bool {
        self.wait_for_age(Self::time_since_quorum, limit, limit / 2)
            .await
    }

    async fn wait_for_age(
        &self,
        age: fn(&Self) -> Option<Duration>,
        limit: Duration,
        lan_patience: Duration,
    ) -> bool {
        let (began, patience) = (self.now(), self.extend_timeout(lan_patience));
        let mut has_waited = false;
        while age(self).is_none_or(|age| age > limit) && self.now().since(began) < patience {
            tokio::time::sleep(READ_RETRY_PAUSE).await;
            has_waited = true;
        }
        has_waited
    }

    /// Extends a LAN timeout by up to four seconds to account for measured network and disk latency.
    #[must_use]
    pub fn extend_timeout(&self, timeout: Duration) -> Duration {
        self.0.peers.extend_timeout(timeout)
    }

    /// Round-trip times, log sync latency and replication lag, as measured by this server.
    #[must_use]
    pub fn link_statistics(&self) -> LinkStatistics {
        let syncs = self.0.log.syncs();
        LinkStatistics {
            round_trips: self.0.peers.round_trips().all(),
            log_sync_latency: syncs.average().max(syncs.running_for()),
            log_sync_count: syncs.count(),
            replication_lag: self.0.status.get().replication_lag(),
        }
    }

    /// Returns the current instant on a monotonic clock that includes suspend.
    #[must_use]
    pub fn now(&self) -> BootInstant {
        self.0.clocks.now()
    }

    /// Compares this server's clock with the voters'.
    #[must_use]
    pub fn check_clock(&self) -> ClockState {
        self.0.clocks.check()
    }

    /// Returns the members known to be reachable, including this one.
    #[must_use]
    pub fn reachable_members(&self) -> BTreeSet<NodeId> {
        self.0.presence.reachable_members()
    }

    /// Probes `members` now and returns those that do not respond.
    pub async fn unreachable_among(&self, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        self.0.membership.unreachable_among(members).await
    }

    /// Fetches the current health of the reachable members, and returns those that no longer respond.
    pub fn refresh_member_health(&self, check_unseal: bool) -> BoxFuture<'_, BTreeSet<NodeId>> {
        let mut others = self.reachable_members();
        others.remove(&self.node_id());
        refresh_health(
            &self.0.membership,
            &self.0.member_health,
            others,
            check_unseal,
        )
    }

    /// Returns true if a write to the Raft log has exceeded the stall timeout.
    #[must_use]
    pub fn is_disk_stalled(&self) -> bool {
        self.0.detector.is_disk_stalled()
    }

    /// Returns the conflict between committed logs that suspends proposals and linearizable reads, if there is one.
    #[must_use]
    pub fn log_conflict(&self) -> Option<LogConflict> {
        self.0.peers.log_conflicts().current()
    }

    /// Suspends this member for a few seconds, as if `member` had reported committed entries that the leader lacks.
    pub fn report_log_conflict(&self, member: NodeId) {
        if let Some(leader) = self.leader() {
            let conflicts = self.0.peers.log_conflicts();
            conflicts.record_report(LogConflict { member, leader });
        }
    }

    /// Returns the number of members whose state differs from the local state at the same log index.
    #[must_use]
    pub fn diverged_member_count(&self) -> usize {
        self.0.digests.diverged_member_count()
    }

    /// Returns the newest format supported by every member and all of `servers`, or `None` if any of them has not
    /// reported its version.
    #[must_use]
    pub fn common_format_version(&self, servers: BTreeSet<NodeId>) -> Option<u32> {
        let status = self.0.status.get();
        let own = self.node_id();
        let all = status.members.into_keys().chain(servers);
        self.0
            .formats
            .common_format_version(all.filter(|node| *node != own))
    }

    /// Like [`Self::common_format_version`], but asks every server now. The sender of a recent report may since have
    /// been upgraded, or stopped for a rollback.
    pub fn probe_common_format_version(
        &self,
        mut servers: BTreeSet<NodeId>,
    ) -> BoxFuture<'_, Option<u32>> {
        servers.extend(self.0.status.get().members.into_keys());
        servers.remove(&self.node_id());
        probe_formats(&self.0.membership, &self.0.formats, servers)
    }

    /// Returns the newest format that a server supports, if the server has reported its version recently.
    #[must_use]
    pub fn format_version_of(&self, server: NodeId) -> Option<u32> {
        let other = (server != self.node_id()).then_some(server);
        self.0.formats.common_format_version(other.into_iter())
    }

    /// Returns the delivery progress of the shared audit sinks.
    #[must_use]
    pub fn sink_progress(&self) -> &SharedSinkProgress {
        &self.0.sinks
    }

    /// Returns the members' self-reported health.
    #[must_use]
    pub fn member_health(&self) -> &MemberHealth {
        &self.0.member_health
    }

    /// Sets the data source used to serve agent presence queries from other members. Only the first call has an effect.
    pub fn set_agent_presence_source(&self, source: Arc<dyn AgentPresenceSource>) {
        // A second call comes from the same server.
        let _ = self.0.agent_presence.local_source.set(source);
    }

    /// Returns last-seen information for `agents` from all members, along with the members that did not respond.
    pub async fn collect_agent_presence(
        &self,
        agents: &[String],
    ) -> (Vec<AgentSight>, BTreeSet<NodeId>) {
        self.0.agent_presence.collect_from_members(agents).await
    }

    #[must_use]
    pub fn role(&self) -> RaftRole {
        self.0.status.get().role
    }

    /// Returns the leader known to this member.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.0.status.get().leader
    }

    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.0.config.node_id
    }

    /// Watches role, leader, term and membership. Commits do not update it, so its log indexes are stale.
    #[must_use]
    pub fn watch_roles(&self) -> watch::Receiver<RaftStatus> {
        self.0.status.subscribe_to_roles()
    }

    /// Signals changes of the state, except for workloads' SVIDs and audit checkpoints.
    #[must_use]
    pub fn watch_changes(&self) -> watch::Receiver<()> {
        self.0.machine.watch_changes()
    }

    /// Watches the whole status, which changes several times per commit.
    #[must_use]
    pub fn watch_status(&self) -> watch::Receiver<RaftStatus> {
        self.0.status.subscribe()
    }

    /// Adds a non-voting member through the leader, or updates the address of an existing member.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn add_learner(&self, node: NodeId, address: &str) -> Result<(), MembershipError> {
        let address = address.to_owned();
        let change = MembershipChange::AddLearner { node, address };
        self.0.membership.change(change).await
    }

    /// Promotes a learner to voter through the leader.
    ///
    /// # Errors
    /// Returns [`MembershipError::LogTooFarBehind`] until the learner's log has nearly caught up, and
    /// [`MembershipError::AuditLeavesMissing`] until the learner has fetched the audit leaves. Both errors are
    /// retryable.
    pub async fn promote_learner(&self, node: NodeId) -> Result<(), MembershipError> {
        self.0
            .membership
            .change(MembershipChange::Promote { node })
            .await
    }

    /// Removes a member through the leader.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn remove_member(&self, node: NodeId) -> Result<(), MembershipError> {
        self.0
            .membership
            .change(MembershipChange::Remove { node })
            .await
    }

    /// Reads a range of audit leaves, stopping early at `bytes_max`.
    ///
    /// # Errors
    /// Fails if part of the range is not available locally.
    pub async fn read_leaves(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, ReadLeavesError> {
        let leaves = self.0.machine.leaves();
        leaves.read(range.start, range.end, bytes_max).await
    }

    #[cfg(test)]
    pub(super) fn first_local_leaf(&self) -> u64 {
        self.0.machine.leaves().first_local()
    }

    /// Keeps the local audit leaves on disk until the result is dropped, even if the cluster releases them.
    #[must_use]
    pub fn hold_leaves(&self) -> LeafHold {
        self.0.machine.leaves().hold()
    }

    /// Overwrites audit leaves with their erased forms.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn replace_leaves(&self, leaves: Vec<(u64, Bytes)>) -> Result<(), StoreError> {
        self.0.machine.leaves().replace(leaves).await
    }

    /// Whether the audit log may be stored in the format 6 layout.
    #[must_use]
    pub fn has_compact_audit_log(&self) -> bool {
        self.0.machine.leaves().has_compact_layout()
    }

    /// Returns the first audit leaf whose content is still needed by another member, along with that member. Also
    /// records that this server's sinks have received everything before `first_undelivered`.
    #[must_use]
    pub fn first_needed_leaf(&self, first_undelivered: u64) -> Option<(u64, NodeId)> {
        self.0
            .leaf_retention
            .set_first_undelivered(first_undelivered);
        let (own, members) = (self.0.config.node_id, self.0.status.get().members);
        let others = members.into_keys().filter(|node| *node != own);
        self.0.leaf_retention.first_leaf_needed_by(others)
    }

    /// Sets the source of the hashes used to replace audit leaves that have been lost on all members. Only the first
    /// call has an effect.
    pub fn set_leaf_hashes(&self, hashes: Arc<dyn LeafHashes>) {
        // A second call would set the same hashes.
        let _ = self.0.leaf_hashes.set(hashes);
    }

    /// Returns the number of audit leaves that this member cannot read until it has fetched and verified them.
    #[must_use]
    pub fn missing_leaf_count(&self) -> u64 {
        self.0.machine.leaves().unreadable_count()
    }

    /// Returns the number of audit leaves that have been lost on all members due to disk corruption.
    #[must_use]
    pub fn lost_leaf_count(&self) -> u64 {
        self.0.machine.leaves().lost_count()
    }

    /// Watches the range of leaves for which only hashes remain, as of the last check.
    #[must_use]
    pub fn watch_lost_leaves(&self) -> watch::Receiver<Range<u64>> {
        self.0.lost_leaves.subscribe()
    }

    #[cfg(any(test, feature = "testing"))]
    pub async fn create_snapshot(&self) {
        // If openraft has stopped, that is reported elsewhere.
        let _ = self.0.raft.trigger().snapshot().await;
    }

    /// Purges the log entries covered by the last snapshot.
    #[cfg(test)]
    pub(super) async fn purge(&self) {
        let through = self.0.status.get().snapshot_log_index.unwrap_or(0);
        let _ = self.0.raft.trigger().purge_log(through).await;
    }

    /// Exposes openraft and the log, so that tests can act as a leader.
    #[cfg(test)]
    pub(super) fn raft_and_log(&self) -> (&Raft, &LogStore) {
        (&self.0.raft, &self.0.log)
    }

    #[cfg(test)]
    pub(super) fn last_log_index(&self) -> Option<u64> {
        self.0.log.last_log_id().map(|id| id.index)
    }

    /// Marks audit leaves up to `size` as missing, as installing a snapshot would.
    #[cfg(test)]
    pub(super) fn mark_leaves_missing(&self, size: u64) {
        self.0.machine.leaves().extend_to(size);
    }

    /// Proposes without checking the format first, as release 0.3 does.
    #[cfg(test)]
    pub(super) fn unchecked_proposer(&self) -> &Proposer {
        &self.0.proposer
    }

    /// Modifies the state without going through the log, to simulate memory corruption.
    #[cfg(test)]
    pub(super) fn corrupt_state(&self, change: impl FnOnce(&mut S)) {
        self.0.machine.corrupt_state(change);
    }

    /// Returns the gRPC routes of the peer port.
    #[must_use]
    pub fn peer_routes(&self) -> Routes {
        let inner = &self.0;
        let service = PeerService {
            raft: inner.raft.clone(),
            log: inner.log.clone(),
            leader_check: LeaderCheck {
                log: inner.log.clone(),
                leaves: inner.machine.leaves().clone(),
                peers: inner.peers.clone(),
                status: inner.status.clone(),
                progress: inner.machine.watch_progress(),
            },
            peers: inner.peers.clone(),
            detector: inner.detector.clone(),
            progress: inner.machine.watch_progress(),
            reads: inner.reads.clone(),
            sessions: inner.peers.sessions().clone(),
            addresses: inner.peers.addresses().clone(),
            auth: Arc::clone(&inner.auth),
            clocks: inner.clocks.clone(),
            digests: inner.digests.clone(),
            quorum: inner.quorum.clone(),
            leaves: inner.machine.leaves().clone(),
            sinks: inner.sinks.clone(),
            leaf_retention: inner.leaf_retention.clone(),
            member_health: inner.member_health.clone(),
            agent_presence: inner.agent_presence.clone(),
            proposer: inner.proposer.clone(),
            format_gate: inner.format_gate.clone(),
            membership: inner.membership.clone(),
            snapshot_lock: tokio::sync::Mutex::new(()),
            log_limiter: CallerLogLimiter::default(),
        };
        routes_of(service)
    }

    /// Serves the peer port until draining starts.
    pub async fn serve_peers(
        &self,
        listener: Box<dyn Listener>,
        tls: Option<ServerConfigSource>,
        drain: DrainWatch,
    ) {
        let limits = GrpcLimits {
            connections: ConnectionLimits::default(),
            max_concurrent_streams: PEER_STREAMS_MAX,
            // Peer calls carry their own deadlines, and a large snapshot takes minutes.
            default_deadline: None,
            flow_control_window_bytes: PEER_WINDOW_BYTES,
            ..GrpcLimits::default()
        };
        let server = GrpcServer::new(self.peer_routes(), Arc::clone(&self.0.host.entropy));
        let server = match tls {
            Some(tls) => server.with_tls(tls),
            None => server,
        };
        let server = server.with_limits(limits);
        server.serve(listener, &self.0.tasks, drain).await;
    }

    /// Waits until consensus stops permanently on this server, and returns the cause.
    pub async fn wait_for_failure(&self) -> RaftFault {
        let inner = &self.0;
        let mut expelled = inner.peers.sessions().watch_expulsion();
        let metrics = inner.raft.metrics();
        let mut role = inner.raft.server_metrics();
        let stopped = async {
            // The full metrics change several times per commit. This channel is quiet, and closes when openraft stops.
            while role.changed().await.is_ok() {}
            metrics.borrow().running_state.clone().err()
        };
        let mut diverged = inner.digests.watch_divergence();
        tokio::select! {
            biased;
            // Check the most specific cause first. Divergence also stops openraft, but openraft's error does not
            // include the reason.
            Ok(Some(divergence)) = async {
                diverged.wait_for(Option::is_some).await.map(|found| *found)
            } => RaftFault::Diverged(divergence),
            why = expelled.wait_for(Option::is_some) => match why.map(|why| *why) {
                Ok(Some(ExpulsionReason::RolledBack)) => RaftFault::RolledBack,
                Ok(Some(ExpulsionReason::Removed)) => RaftFault::Removed,
                _ => RaftFault::DiskWiped,
            },
            fault = inner.machine.leaves().wait_for_failure() => RaftFault::Store(fault),
            why = stopped => {
                match (inner.log.fault(), inner.machine.fault()) {
                    (Some(fault), _) => RaftFault::Store(fault),
                    (None, Some(fault)) => RaftFault::StateMachine(fault),
                    (None, None) => RaftFault::Stopped(
                        why.map_or_else(|| "it ended".to_owned(), |why| why.to_string()),
                    ),
                }
            }
        }
    }

    /// Shuts down gracefully, making everything applied durable.
    pub async fn shutdown(&self) {
        // Ignore the result, since any panic in openraft has already been reported.
        let _ = self.0.raft.shutdown().await;
        if let Err(error) = self.0.machine.leaves().flush().await {
            tracing::warn!(%error, "cannot write audit events; they remain in the Raft log");
        }
        if let Err(error) = self.0.log.close().await {
            tracing::warn!(%error, "cannot write the end of the Raft log");
        }
    }
}

/// Completes once the server stops its jobs, which would otherwise wait for a leader until their calls time out.
async fn wait_for_shutdown(tasks: &Tasks) {
    tasks.cancellation_token().cancelled_owned().await;
    // A caller that retries immediately must not spin.
    tokio::time::sleep(READ_RETRY_PAUSE).await;
}

/// Queries members concurrently, and records each response as it arrives. Returns the members that did not respond.
fn probe_members<'a>(
    membership: &'a MembershipChanges,
    members: &BTreeSet<NodeId>,
    check_unseal: bool,
    record: impl Fn(NodeId, pb::CompareResponse) + Copy + Send + 'a,
) -> BoxFuture<'a, BTreeSet<NodeId>> {
    let asked = members.iter().copied().map(|node| async move {
        let Some(answer) = membership.ask(node, check_unseal).await else {
            return Some(node);
        };
        record(node, answer);
        None
    });
    let answers = join_all(asked);
    Box::pin(async move { answers.await.into_iter().flatten().collect() })
}

/// With `check_unseal`, also starts an unseal check on this server and on `members`, and waits for the results.
fn refresh_health<'a>(
    membership: &'a MembershipChanges,
    health: &'a MemberHealth,
    members: BTreeSet<NodeId>,
    check_unseal: bool,
) -> BoxFuture<'a, BTreeSet<NodeId>> {
    /// Slightly longer than the timeout of a key service.
    const WAIT_MAX: Duration = Duration::from_secs(12);
    const POLL_INTERVAL: Duration = Duration::from_millis(50);

    let record = move |node, answer: pb::CompareResponse| health.record_health(node, answer.health);
    Box::pin(async move {
        if check_unseal {
            health.request_unseal_check();
        }
        let started = tokio::time::Instant::now();
        let silent = probe_members(membership, &members, check_unseal, record).await;
        let mut members = &members - &silent;
        while check_unseal && health.is_checking_unseal(&members) && started.elapsed() < WAIT_MAX {
            tokio::time::sleep(POLL_INTERVAL).await;
            members = &members - &probe_members(membership, &members, false, record).await;
        }
        silent
    })
}

fn probe_formats<'a>(
    membership: &'a MembershipChanges,
    formats: &'a MemberFormatVersions,
    members: BTreeSet<NodeId>,
) -> BoxFuture<'a, Option<u32>> {
    let unresponsive = probe_members(membership, &members, false, move |node, answer| {
        formats.record_format_version(node, answer.format);
    });
    Box::pin(async move {
        if !unresponsive.await.is_empty() {
            return None;
        }
        formats.common_format_version(members.into_iter())
    })
}

fn request_read_index<'a>(
    peers: &'a PeerClients,
    status: &'a StatusWatch,
    leader: RemoteMember,
    term: u64,
    timeout: Duration,
) -> BoxFuture<'a, Option<u64>> {
    Box::pin(async move {
        let asked = peers.call(
            &leader,
            timeout,
            || pb::ReadIndexRequest {},
            |mut client, request| async move { client.read_index(request).await },
        );
        let answer = tokio::select! {
            biased;
            answer = asked => answer,
            () = status.wait_for_successor(leader.node, term) => return None,
        };
        match answer {
            Ok(answer) => Some(answer.index),
            Err(error) => {
                tracing::debug!(%error, "the leader did not confirm a read index");
                None
            }
        }
    })
}

fn routes_of(service: PeerService) -> Routes {
    let server = PeerServer::new(service)
        .max_decoding_message_size(MESSAGE_LEN_MAX)
        .max_encoding_message_size(MESSAGE_LEN_MAX);
    Routes::new(server)
}
