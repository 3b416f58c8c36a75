//! Member startup: opens the stores, constructs the components and spawns their tasks.
//!
//! Our tasks all belong to the process's task set. openraft's own tasks stop on [`Consensus::shutdown`] or when the
//! last handle is dropped.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use mintmark_identity::entropy::{draw_bytes, draw_u64};
use mintmark_runtime::Host;
use mintmark_runtime::task::Tasks;
use mintmark_state::FORMAT_LOG_JOURNAL;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{Consensus, Inner};
use crate::agent_presence::AgentPresenceCollector;
use crate::auth::PeerAuth;
use crate::backfill::LeafBackfill;
use crate::compare::{MemberPoller, log_clock_changes};
use crate::config::RaftConfig;
use crate::election::ElectionTimer;
use crate::failure_detector::FailureDetector;
use crate::formats::MemberFormatVersions;
use crate::heartbeat::HeartbeatSender;
use crate::leaf_release::follow_boundary;
use crate::leaf_retention::LeafRetentionTracker;
use crate::log_store::LogStore;
use crate::lost_leaves::LostLeaves;
use crate::member_addresses::MemberAddresses;
use crate::member_health::MemberHealth;
use crate::member_search;
use crate::membership::MembershipChanges;
use crate::network::PeerLinks;
use crate::open::{OpenError, open_stores};
use crate::peers::{CALL_TIMEOUT, PeerClients};
use crate::presence::MemberReachability;
use crate::propose::{FormatGate, PendingCommand, ProposalBatcher, Proposer};
use crate::read_index::ReadIndex;
use crate::replicated_state::ReplicatedState;
use crate::seeded_runtime::SeededRuntime;
use crate::session::{OwnInstance, PeerSessions};
use crate::sink_progress::SharedSinkProgress;
use crate::state_digests::StateDigests;
use crate::state_machine::StateMachine;
use crate::status::{StatusWatch, VoterTrackers};
use crate::store::StoreError;
use crate::store::checkpoint::{HEAD_RECORD, STATE_FILE};
use crate::type_config::{NodeId, Raft};
use crate::waiters::CommandWaiters;

impl Consensus {
    /// Opens the stores and starts the member. A new member stays idle until it bootstraps a cluster or is added to
    /// one.
    ///
    /// # Errors
    /// See [`OpenError`].
    pub fn open<'a>(
        host: &'a Host,
        config: &'a RaftConfig,
        auth: Arc<dyn PeerAuth>,
        tasks: &'a Tasks,
    ) -> BoxFuture<'a, Result<Self, OpenError>> {
        // Boxed and not generic, so that openraft is compiled in this crate and not in each caller's.
        Box::pin(Self::open_generic(host, config, auth, tasks))
    }
}

impl<S: ReplicatedState> Consensus<S> {
    /// [`Consensus::open`] for any type of state.
    pub(crate) async fn open_generic(
        host: &Host,
        config: &RaftConfig,
        auth: Arc<dyn PeerAuth>,
        tasks: &Tasks,
    ) -> Result<Self, OpenError> {
        let executor = host.priority_executor();
        let priority_tasks = tasks.on(executor.clone());
        // The library spawns its own tasks on the current runtime.
        let opening = Box::pin(Self::assemble(host, config, auth, &priority_tasks));
        let (consensus, pending) = executor.scope_async(opening).await?;
        consensus.start_failure_detection();
        consensus.start(pending, tasks);
        Ok(consensus)
    }

    async fn assemble(
        host: &Host,
        config: &RaftConfig,
        auth: Arc<dyn PeerAuth>,
        tasks: &Tasks,
    ) -> Result<(Self, mpsc::Receiver<PendingCommand>), OpenError> {
        let timing = config
            .to_openraft_config()
            .map_err(|error| OpenError::InvalidTiming(error.to_string()))?;
        let stores = open_stores(host, config).await?;
        let (checkpoints, leaves) = (stores.checkpoints, stores.leaves);
        let waiters = CommandWaiters::new(&*host.entropy);
        let agreement = VoterTrackers::new(config, &host.clock);
        let (quorum, clocks) = (agreement.quorum.clone(), agreement.clocks.clone());
        let marks = agreement.digests.clone();
        let machine =
            StateMachine::open(checkpoints, leaves, waiters.clone(), marks.clone()).await?;
        let (log, writer) = (stores.log, stores.writer);
        match_checkpoint(&log, &machine)?;
        // A failure is recorded in the log's view and returned to every waiter.
        tasks.spawn("raft log writer", async move { drop(writer.run().await) });
        let peers = peers(host, config, &auth, &log);
        let detector =
            FailureDetector::new(config.timing, log.clone(), peers.round_trips().clone());
        let links = PeerLinks::new(&peers, &quorum, &log, tasks);
        let new = Raft::new(config.node_id, timing, links, log.clone(), machine.clone());
        let raft = SeededRuntime::run_seeded(draw_u64(&*host.entropy), new).await;
        let raft = raft.map_err(|error| open_error(&log, &machine, &error))?;
        lead_if_alone(&raft, config.node_id).await;
        let (position, suspicion) = (machine.watch_position(), detector.watch_suspicion());
        let (status, keep) =
            StatusWatch::from_metrics(raft.metrics(), position, agreement, suspicion);
        tasks.spawn("raft status", keep);
        let (proposer, pending) = Proposer::new(
            config,
            waiters,
            peers.clone(),
            status.clone(),
            machine.watch_progress(),
            clocks.clone(),
            marks.watch_divergence(),
        );
        let membership = MembershipChanges::new(
            config.node_id,
            raft.clone(),
            peers.clone(),
            status.clone(),
            clocks.clone(),
            machine.leaves().clone(),
        );
        let consensus = Self(Arc::new(Inner {
            config: config.clone(),
            reads: ReadIndex::new(raft.clone()),
            raft,
            format_gate: FormatGate::new(machine.clone()),
            machine,
            log,
            agent_presence: AgentPresenceCollector::new(peers.clone(), status.clone()),
            peers,
            detector,
            quorum,
            clocks,
            digests: marks,
            formats: MemberFormatVersions::new(Arc::clone(&host.clock)),
            presence: MemberReachability::new(config.node_id, Arc::clone(&host.clock)),
            sinks: SharedSinkProgress::default(),
            leaf_retention: LeafRetentionTracker::default(),
            member_health: MemberHealth::default(),
            lost_leaves: watch::Sender::default(),
            leaf_hashes: Arc::default(),
            status,
            proposer,
            membership,
            auth,
            host: host.clone(),
            tasks: tasks.clone(),
            _lock: stores.lock,
        }));
        Ok((consensus, pending))
    }

    fn start_failure_detection(&self) {
        let inner = &self.0;
        let tasks = &inner.tasks;
        let heartbeats = HeartbeatSender {
            raft: inner.raft.clone(),
            links: PeerLinks::new(&inner.peers, &inner.quorum, &inner.log, tasks),
            clocks: inner.clocks.clone(),
            detector: inner.detector.clone(),
            interval: inner.config.timing.heartbeat,
        };
        tasks.spawn(
            "raft heartbeats",
            until(tasks.cancellation_token(), heartbeats.run()),
        );
        let elections = ElectionTimer {
            raft: inner.raft.clone(),
            log: inner.log.clone(),
            peers: inner.peers.clone(),
            status: inner.status.clone(),
            clocks: inner.clocks.clone(),
            detector: inner.detector.clone(),
            entropy: Arc::clone(&inner.host.entropy),
        };
        tasks.spawn(
            "raft elections",
            until(tasks.cancellation_token(), elections.run()),
        );
    }

    fn start(&self, pending: mpsc::Receiver<PendingCommand>, ordinary_tasks: &Tasks) {
        let inner = &self.0;
        let tasks = &inner.tasks;
        let batcher = ProposalBatcher {
            raft: inner.raft.clone(),
            tasks: tasks.clone(),
            clocks: inner.clocks.clone(),
            pending,
            progress: inner.machine.watch_progress(),
        };
        tasks.spawn("raft batcher", batcher.run());
        let backfill = LeafBackfill {
            machine: inner.machine.clone(),
            peers: inner.peers.clone(),
            status: inner.status.clone(),
            lost: LostLeaves {
                leaves: inner.machine.leaves().clone(),
                hashes: Arc::clone(&inner.leaf_hashes),
                last_lost_range: inner.lost_leaves.clone(),
                missing_period: None,
            },
            stop: tasks.cancellation_token(),
        };
        let release = follow_boundary(inner.raft.clone(), inner.machine.clone());
        // Both run at normal priority because they process the whole audit log and commits do not depend on them.
        ordinary_tasks.spawn("audit leaves", async move {
            tokio::select! {
                biased;
                () = Box::pin(backfill.run()) => {}
                () = Box::pin(release) => {}
            }
        });
        let watch_over = until(
            tasks.cancellation_token(),
            inner.membership.clone().finish_interrupted_changes(),
        );
        tasks.spawn("raft membership", watch_over);
        let greet_all = greet_all(inner.peers.clone(), inner.status.clone());
        tasks.spawn(
            "raft greeting",
            until(tasks.cancellation_token(), greet_all),
        );
        let search = member_search::search_for_members(
            inner.peers.clone(),
            inner.quorum.clone(),
            inner.status.clone(),
        );
        tasks.spawn("raft search", until(tasks.cancellation_token(), search));
        let comparer = MemberPoller {
            peers: inner.peers.clone(),
            status: inner.status.clone(),
            clocks: inner.clocks.clone(),
            digests: inner.digests.clone(),
            formats: inner.formats.clone(),
            presence: inner.presence.clone(),
            sinks: inner.sinks.clone(),
            leaf_retention: inner.leaf_retention.clone(),
            member_health: inner.member_health.clone(),
            stop: tasks.cancellation_token(),
        };
        tasks.spawn("raft comparing", comparer.run());
        let logging = log_clock_changes(inner.clocks.clone(), tasks.cancellation_token());
        tasks.spawn("raft clock", logging);
        let enabling = enable_journal(inner.log.clone(), inner.machine.clone());
        tasks.spawn("raft journal", until(tasks.cancellation_token(), enabling));
        let saving = save_when_outgrown(inner.raft.clone(), inner.machine.clone());
        tasks.spawn("raft snapshots", until(tasks.cancellation_token(), saving));
        let halt = halt_when_diverged(inner.raft.clone(), inner.digests.clone());
        tasks.spawn("raft divergence", until(tasks.cancellation_token(), halt));
    }
}

/// Picks the most specific startup error, preferring a store fault over openraft's less informative error.
fn open_error<S: ReplicatedState>(
    log: &LogStore,
    machine: &StateMachine<S>,
    error: &dyn std::error::Error,
) -> OpenError {
    match (log.fault(), machine.fault()) {
        (Some(fault), _) => OpenError::Store(fault),
        (None, Some(fault)) => OpenError::Replay(fault),
        (None, None) => OpenError::Consensus(error.to_string()),
    }
}

/// Starts an election immediately if this member is the only voter.
async fn lead_if_alone(raft: &Raft, own: NodeId) {
    let is_alone = raft.with_raft_state(move |state| {
        let membership = state.membership_state.effective();
        membership.voter_ids().eq([own])
    });
    // These calls only fail if consensus has stopped, which is reported through the status.
    if matches!(is_alone.await, Ok(true)) {
        let _ = raft.trigger().elect().await;
    }
}

/// Reconciles the log with the checkpoint.
///
/// The log is never purged past the last durable checkpoint, so if it starts later, the checkpoint has been lost.
/// openraft would report this as missing entries, pointing the operator to the wrong file. If the log is behind an
/// installed snapshot, it is advanced to that snapshot.
fn match_checkpoint<S: ReplicatedState>(
    log: &LogStore,
    machine: &StateMachine<S>,
) -> Result<(), OpenError> {
    let applied = machine.watch_progress().borrow().applied;
    if log.last_purged().map(|id| id.index) > applied.map(|id| id.index) {
        return Err(OpenError::Store(StoreError::Missing {
            file: STATE_FILE,
            record: HEAD_RECORD.to_owned(),
        }));
    }
    if let Some(applied) = applied {
        log.discard_unless_contains(applied);
    }
    Ok(())
}

async fn until(stop: CancellationToken, work: impl Future<Output = ()>) {
    tokio::select! {
        () = work => {}
        () = stop.cancelled() => {}
    }
}

/// Enables the log's journal once the cluster's format rules out a rollback to a release that would ignore it.
async fn enable_journal<S: ReplicatedState>(log: LogStore, machine: StateMachine<S>) {
    let mut progress = machine.watch_progress();
    while machine.read(S::format_version) < FORMAT_LOG_JOURNAL {
        if progress.changed().await.is_err() {
            return;
        }
    }
    log.enable_journal();
}

/// Triggers a snapshot based on the log's size in bytes, regardless of the number of entries.
async fn save_when_outgrown<S: ReplicatedState>(raft: Raft, machine: StateMachine<S>) {
    loop {
        machine.wait_until_snapshot_due().await;
        // If openraft has stopped, that is reported elsewhere.
        let _ = raft.trigger().snapshot().await;
    }
}

/// Stops consensus as soon as the state diverges, independently of other tasks, so that the wrong state is never read
/// or checkpointed.
async fn halt_when_diverged(raft: Raft, digests: StateDigests) {
    let mut fault = digests.watch_divergence();
    if fault.wait_for(Option::is_some).await.is_ok() {
        tracing::error!("the replicated state differs between members; stopping this server");
        // Ignore the result, since any panic in openraft has already been reported.
        let _ = raft.shutdown().await;
    }
}

fn peers(
    host: &Host,
    config: &RaftConfig,
    auth: &Arc<dyn PeerAuth>,
    log: &LogStore,
) -> PeerClients {
    let own = OwnInstance {
        node_id: config.node_id,
        cluster_id: config.cluster_id,
        incarnation: log.owner().incarnation,
        boot: draw_bytes(&*host.entropy),
    };
    PeerClients::new(
        Arc::clone(&host.network),
        Arc::clone(auth),
        Arc::clone(&host.clock),
        PeerSessions::new(own, log.clone()),
        MemberAddresses::new(
            config.node_id,
            &config.address,
            config.fallback_member_host.clone(),
        ),
        log.syncs().clone(),
    )
}

/// Sends Hello to every member once, so that a rolled-back disk is detected before this member is asked to vote.
async fn greet_all(peers: PeerClients, status: StatusWatch) {
    let own = peers.sessions().own_instance().node_id;
    let mut changes = status.subscribe();
    let known = changes.wait_for(|now| !now.members.is_empty()).await;
    let Ok(now) = known.map(|now| now.clone()) else {
        return;
    };
    for node in now.members.keys().filter(|node| **node != own) {
        if peers.sessions().peer_instance(*node).is_none()
            && let Some(remote) = now.remote_member(*node)
            && let Err(error) = peers.say_hello(&remote, CALL_TIMEOUT).await
        {
            tracing::debug!(%error, "a member was unreachable at startup");
        }
    }
}
