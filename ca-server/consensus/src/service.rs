//! The server side of the peer protocol. [`super::network`] is the client side.
//!
//! - The caller's certificate, cluster, store and process are verified before any message is dispatched.
//! - Only listed members may change the log or the membership.
//! - Snapshots are size-limited and verified before they are installed.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt as _;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_proto::mintmark::raft::v1::peer_server::Peer;
use mintmark_runtime::caller_log::CallerLogLimiter;
use mintmark_runtime::grpc::ConnectionInfo;
use mintmark_runtime::task::without_blocking_priority_tasks;
use openraft::error::{CheckIsLeaderError, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use prost::Message;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio_stream::Stream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::agent_presence::AgentPresenceCollector;
use super::auth::PeerAuth;
use super::backfill::{CHUNK_BYTES_MAX, FETCH_LEAVES_MAX};
use super::clocks::MemberClocks;
use super::convert::{self, ConvertError};
use super::failure_detector::FailureDetector;
use super::leader_check::LeaderCheck;
use super::leaf_retention::LeafRetentionTracker;
use super::log_store::LogStore;
use super::member_addresses::MemberAddresses;
use super::member_health::MemberHealth;
use super::membership::{MembershipChange, MembershipChanges, MembershipError, outcome_to_pb};
use super::peers::PeerClients;
use super::propose::{FormatGate, ProposeOutcome, Proposer};
use super::quorum::QuorumTracker;
use super::read_index::ReadIndex;
use super::session::{HelloError, PROTOCOL_VERSION, PeerRefusal, PeerSessions, boot_of_caller};
use super::sink_progress::SharedSinkProgress;
use super::snapshot::{SNAPSHOT_LEN_MAX, SnapshotBytes};
use super::state_digests::StateDigests;
use super::state_machine::ApplyProgress;
use super::type_config::{LogId, NodeId, Raft, Snapshot, SnapshotMeta, TypeConfig, Vote};
use crate::store::leaves::{LeafStore, ReadLeavesError};

/// Maximum time to wait for a forwarded proposal.
const PROPOSE_TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// Timeout for each snapshot chunk.
const SNAPSHOT_PART_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial capacity of the snapshot buffer. It grows only as data arrives.
const SNAPSHOT_BUFFER_LEN: usize = 1024 * 1024;

pub struct PeerService {
    pub raft: Raft,
    pub log: LogStore,
    pub leader_check: LeaderCheck,
    pub peers: PeerClients,
    pub detector: FailureDetector,
    pub progress: watch::Receiver<ApplyProgress>,
    pub reads: ReadIndex,
    pub sessions: PeerSessions,
    pub addresses: MemberAddresses,
    pub auth: Arc<dyn PeerAuth>,
    pub clocks: MemberClocks,
    pub digests: StateDigests,
    pub quorum: QuorumTracker,
    pub leaves: LeafStore,
    pub sinks: SharedSinkProgress,
    pub leaf_retention: LeafRetentionTracker,
    pub member_health: MemberHealth,
    pub agent_presence: AgentPresenceCollector,
    pub proposer: Proposer,
    pub format_gate: FormatGate,
    pub membership: MembershipChanges,
    /// One snapshot at a time: each may take gigabytes.
    pub snapshot_lock: tokio::sync::Mutex<()>,
    /// Limits logging of rejected callers, since a removed server may retry forever.
    pub log_limiter: CallerLogLimiter,
}

impl PeerService {
    /// Proposes a command forwarded by another member, unless the cluster's format does not support it.
    async fn propose_forwarded(&self, command: pb::Command) -> ProposeOutcome {
        let catch_up = async {
            let index = self.reads.confirm().await.map_err(drop)?;
            let mut progress = self.progress.clone();
            let reached = progress.wait_for(|now| now.has_applied(index)).await;
            reached.map(drop).map_err(drop)
        };
        let needed = self.format_gate.needed_by(&command);
        match self.format_gate.check(needed, catch_up).await {
            Ok(Ok(())) => self.proposer.propose_forwarded(command).await,
            Ok(Err(refusal)) => refusal.into(),
            Err(()) => ProposeOutcome::NotAccepted { leader: None },
        }
    }

    /// Identifies the caller.
    fn caller<M>(&self, request: &Request<M>, is_hello: bool) -> Result<NodeId, Status> {
        let checked = self.check_caller(request.metadata(), request.extensions(), is_hello);
        checked.map_err(|refusal| {
            let is_passing = matches!(refusal, PeerRefusal::NoSession { .. });
            if !is_passing
                && self
                    .log_limiter
                    .may_log_deduplicated("", &refusal.to_string())
            {
                tracing::warn!(error = %refusal, "rejected a caller on the peer port");
            }
            refusal.into_status()
        })
    }

    fn check_caller(
        &self,
        metadata: &MetadataMap,
        extensions: &tonic::Extensions,
        is_hello: bool,
    ) -> Result<NodeId, PeerRefusal> {
        let node = self.sessions.authenticate_caller(metadata, is_hello)?;
        let connection = extensions.get::<ConnectionInfo>();
        let certificates = connection.map_or(&[][..], |info| &info.peer_certificates);
        if !self.auth.authorize(node, certificates) {
            return Err(if self.auth.was_removed(node) {
                PeerRefusal::Removed { node }
            } else {
                PeerRefusal::NotAuthorized { node }
            });
        }
        Ok(node)
    }

    fn answer<M>(&self, message: M) -> Response<M> {
        let mut response = Response::new(message);
        self.sessions.write_metadata(response.metadata_mut(), None);
        response
    }

    /// Passes a request to openraft. Heartbeats that are certain to succeed are acknowledged without waiting for
    /// openraft's response.
    async fn append(
        &self,
        message: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<NodeId>, Status> {
        let is_certain = message.entries.is_empty()
            && self
                .log
                .accepts_heartbeat(message.vote, message.prev_log_id)
            && !self.detector.is_disk_stalled()
            && self.raft.metrics().borrow().running_state.is_ok();
        if !is_certain {
            return self.raft.append_entries(message).await.map_err(stopped);
        }
        if message.leader_commit > self.log.last_committed() {
            // The first poll queues the message.
            let _ = self.raft.append_entries(message).now_or_never();
        }
        Ok(AppendEntriesResponse::Success)
    }

    fn record_leader_report(
        &self,
        vote: Vote,
        committed: Option<LogId>,
        age: Option<Duration>,
        echo_ms: u64,
    ) {
        // A new leader knows the commit index only after an entry from its own term has been committed.
        let committed = committed.filter(|id| id.leader_id == vote.leader_id);
        if let (Some(age), Some(committed)) = (age, committed) {
            self.quorum
                .record_leader_report(age, echo_ms, committed.index);
            let applied = self.progress.borrow().applied;
            self.quorum.record_applied(applied.map_or(0, |id| id.index));
        }
    }

    async fn receive_snapshot(
        &self,
        mut parts: Streaming<pb::SnapshotChunk>,
    ) -> Result<(Vote, Snapshot), Status> {
        use pb::snapshot_chunk::Part;
        let first = next_part(&mut parts).await?.and_then(|chunk| chunk.part);
        let Some(Part::Begin(begin)) = first else {
            return Err(Status::invalid_argument(
                "a snapshot must start with its header",
            ));
        };
        let vote = convert::vote_from_pb(begin.vote).map_err(malformed)?;
        let head = begin.meta.ok_or(ConvertError::MissingField("meta"));
        let head = head.map_err(malformed)?;
        if head.length > SNAPSHOT_LEN_MAX {
            return Err(Status::resource_exhausted("the snapshot is too long"));
        }
        let expected = usize::try_from(head.length).unwrap_or(usize::MAX);
        let mut content = BytesMut::with_capacity(expected.min(SNAPSHOT_BUFFER_LEN));
        while let Some(chunk) = next_part(&mut parts).await? {
            let Some(Part::Data(data)) = chunk.part else {
                return Err(Status::invalid_argument(
                    "a snapshot must have only one header",
                ));
            };
            if content.len().saturating_add(data.len()) > expected {
                return Err(Status::data_loss(
                    "the snapshot is longer than its header declares",
                ));
            }
            content.extend_from_slice(&data);
        }
        if content.len() != expected {
            return Err(Status::data_loss("the snapshot is truncated"));
        }
        if without_blocking_priority_tasks(|| Sha256::digest(&content)).as_slice() != head.sha256 {
            return Err(Status::data_loss("the snapshot is corrupt"));
        }
        let membership = convert::stored_membership_from_pb(head.last_membership);
        let meta = SnapshotMeta {
            last_log_id: convert::optional_log_id_from_pb(head.last_log_id).map_err(malformed)?,
            last_membership: membership.map_err(malformed)?,
            snapshot_id: head.snapshot_id,
        };
        let snapshot = Box::new(SnapshotBytes(content.freeze()));
        Ok((vote, Snapshot { meta, snapshot }))
    }
}

/// Receives the next chunk, with a timeout so that a dead sender cannot block the next leader's snapshot.
async fn next_part(
    parts: &mut Streaming<pb::SnapshotChunk>,
) -> Result<Option<pb::SnapshotChunk>, Status> {
    let part = tokio::time::timeout(SNAPSHOT_PART_TIMEOUT, parts.message()).await;
    part.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded(
            "the snapshot transfer is incomplete",
        ))
    })
}

#[allow(clippy::needless_pass_by_value, reason = "used with map_err")]
fn malformed(error: ConvertError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopped<E: std::fmt::Display>(error: E) -> Status {
    tracing::debug!(%error, "consensus is unavailable");
    Status::unavailable("consensus has stopped on this server")
}

impl Peer for PeerService {
    async fn hello(
        &self,
        request: Request<pb::HelloRequest>,
    ) -> Result<Response<pb::HelloResponse>, Status> {
        let node = self.caller(&request, true)?;
        let mut hello = request.into_inner();
        let places = std::mem::take(&mut hello.places);
        let met = self.sessions.accept_hello(node, hello).await;
        met.map_err(|error| match error {
            HelloError::Refused(refusal) => {
                if self
                    .log_limiter
                    .may_log_deduplicated("", &refusal.to_string())
                {
                    tracing::error!(error = %refusal, "rejected a cluster member");
                }
                refusal.into_status()
            }
            HelloError::Store(_) => Status::unavailable("the log of this server is closed"),
        })?;
        self.addresses.merge(node, places);
        let own = self
            .sessions
            .hello_request(self.clocks.read_time().0.unix_millis());
        Ok(self.answer(pb::HelloResponse {
            node_id: own.node_id,
            incarnation: own.incarnation,
            protocol: PROTOCOL_VERSION,
            clock_ms: own.clock_ms,
            last_log_id: own.last_log_id,
            boot: own.boot,
            vote: own.vote,
            places: self.addresses.to_wire(),
        }))
    }

    async fn append_entries(
        &self,
        request: Request<pb::AppendEntriesRequest>,
    ) -> Result<Response<pb::AppendEntriesResponse>, Status> {
        self.caller(&request, false)?;
        let boot = boot_of_caller(request.metadata())?;
        let message = request.into_inner();
        let age = Some(message.quorum_age_ms).filter(|age| *age != u64::MAX);
        let (age, echo_ms) = (age.map(Duration::from_millis), message.echo_ms);
        let message = convert::append_request_from_pb(message).map_err(malformed)?;
        self.leader_check.check_entries(boot, &message).await?;
        let (vote, committed) = (message.vote, message.leader_commit);
        let known_vote = self.log.vote();
        // Record the contact before passing the message to openraft, which may be blocked on disk I/O.
        if known_vote <= Some(vote) {
            self.detector.record_leader_contact(age);
        }
        if known_vote == Some(vote) {
            self.record_leader_report(vote, committed, age, echo_ms);
        }
        let answer = self.append(message).await?;
        // Ignore reports from a deposed leader, because they do not reflect the current quorum.
        if known_vote != Some(vote) && !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
            self.record_leader_report(vote, committed, age, echo_ms);
        }
        let mut answer = convert::append_response_to_pb(&answer);
        answer.clock_ms = self.quorum.clock_ms();
        Ok(self.answer(answer))
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        self.caller(&request, false)?;
        self.leader_check.require_no_conflict()?;
        let message = convert::vote_request_from_pb(request.into_inner()).map_err(malformed)?;
        let answer = self.raft.vote(message).await.map_err(stopped)?;
        Ok(self.answer(convert::vote_response_to_pb(&answer)))
    }

    async fn pre_vote(
        &self,
        request: Request<pb::PreVoteRequest>,
    ) -> Result<Response<pb::PreVoteResponse>, Status> {
        self.caller(&request, false)?;
        self.leader_check.require_no_conflict()?;
        let last = convert::optional_log_id_from_pb(request.into_inner().last_log_id);
        let granted = self.detector.grants_pre_vote(last.map_err(malformed)?);
        Ok(self.answer(pb::PreVoteResponse { granted }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        self.caller(&request, false)?;
        self.leader_check.require_no_conflict()?;
        let boot = boot_of_caller(request.metadata())?;
        let Ok(_receiving) = self.snapshot_lock.try_lock() else {
            return Err(Status::resource_exhausted(
                "another snapshot is being received",
            ));
        };
        let (vote, snapshot) = self.receive_snapshot(request.into_inner()).await?;
        let last = snapshot.meta.last_log_id;
        self.leader_check.check_snapshot(boot, vote, last).await?;
        let installed = self.raft.install_full_snapshot(vote, snapshot).await;
        let answer = installed.map_err(stopped)?;
        Ok(self.answer(pb::SnapshotResponse {
            vote: Some(convert::vote_to_pb(&answer.vote)),
        }))
    }

    async fn propose(
        &self,
        request: Request<pb::ProposeRequest>,
    ) -> Result<Response<pb::ProposeResponse>, Status> {
        let node = self.caller(&request, false)?;
        let message = request.into_inner();
        let command = pb::Command::decode(message.command.as_slice())
            .map_err(|_| Status::invalid_argument("cannot decode the command"))?;
        if command.proposer != node {
            return Err(Status::invalid_argument(
                "the command names a different proposer",
            ));
        }
        if !self.auth.is_known_member(node) {
            // The caller may have been removed, or the local member list may be stale. Respond with "not accepted" so
            // that the caller retries.
            let unheard = ProposeOutcome::NotAccepted { leader: None };
            return Ok(self.answer(unheard.into_pb()));
        }
        let time = Duration::from_millis(message.deadline_ms).min(PROPOSE_TIMEOUT_MAX);
        let verdict = tokio::time::timeout(time, self.propose_forwarded(command)).await;
        let verdict = verdict.unwrap_or(ProposeOutcome::Unknown);
        Ok(self.answer(verdict.into_pb()))
    }

    async fn change_membership(
        &self,
        request: Request<pb::ChangeMembershipRequest>,
    ) -> Result<Response<pb::ChangeMembershipResponse>, Status> {
        let node = self.caller(&request, false)?;
        let change = MembershipChange::from_pb(request.into_inner())
            .ok_or_else(|| Status::invalid_argument("the change is missing"))?;
        if !self.auth.is_known_member(node) {
            return Ok(self.answer(outcome_to_pb(Err(MembershipError::NoLeader))));
        }
        let outcome = self.membership.change_as_leader(change).await;
        Ok(self.answer(outcome_to_pb(outcome)))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexResponse>, Status> {
        self.caller(&request, false)?;
        if self.peers.log_conflicts().current().is_some() {
            return Err(Status::failed_precondition(
                "the members have committed different histories",
            ));
        }
        // Contacting the followers would keep them from electing another leader.
        if self.clocks.check().skew().is_some() {
            return Err(Status::failed_precondition(
                "this server's clock is wrong, so it has stepped down as leader",
            ));
        }
        let index = match self.reads.confirm().await {
            Ok(index) => index,
            Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(_))) => {
                return Err(Status::failed_precondition("this server is not the leader"));
            }
            Err(error) => return Err(stopped(error)),
        };
        Ok(self.answer(pb::ReadIndexResponse { index }))
    }

    async fn compare(
        &self,
        request: Request<pb::CompareRequest>,
    ) -> Result<Response<pb::CompareResponse>, Status> {
        let node = self.caller(&request, false)?;
        let answer = self.answer_comparison(node, request.get_ref());
        Ok(self.answer(answer))
    }

    async fn see_agents(
        &self,
        request: Request<pb::SeeAgentsRequest>,
    ) -> Result<Response<pb::SeeAgentsResponse>, Status> {
        self.caller(&request, false)?;
        let agents = self
            .agent_presence
            .local_presence(&request.get_ref().agent_ids);
        Ok(self.answer(pb::SeeAgentsResponse { agents }))
    }

    type FetchLeavesStream =
        std::pin::Pin<Box<dyn Stream<Item = Result<pb::LeafChunk, Status>> + Send + 'static>>;

    async fn fetch_leaves(
        &self,
        request: Request<pb::FetchLeavesRequest>,
    ) -> Result<Response<Self::FetchLeavesStream>, Status> {
        self.caller(&request, false)?;
        let message = request.into_inner();
        let limit = message.limit.min(FETCH_LEAVES_MAX);
        let end = message.start.saturating_add(limit).min(self.leaves.size());
        let leaves = self.leaves.clone();
        let mut next = message.start;
        let chunks = async_stream::try_stream! {
            while next < end {
                let read = match message.unverified {
                    true => leaves.read_unverified(next, end, CHUNK_BYTES_MAX).await,
                    false => leaves.read(next, end, CHUNK_BYTES_MAX).await,
                };
                let read = read.map_err(absent)?;
                let first_index = next;
                next = next.saturating_add(read.len() as u64);
                yield pb::LeafChunk {
                    first_index,
                    leaves: read.into_iter().map(Vec::from).collect(),
                };
            }
        };
        Ok(self.answer(Box::pin(chunks)))
    }
}

fn absent(error: ReadLeavesError) -> Status {
    match error {
        ReadLeavesError::NotFetchedYet { .. } | ReadLeavesError::BeyondEnd { .. } => {
            Status::out_of_range(error.to_string())
        }
        // The caller has yet to apply the release. `OutOfRange` would be evidence that the leaves are lost.
        ReadLeavesError::Released { .. } => Status::not_found(error.to_string()),
        ReadLeavesError::Store(error) => {
            tracing::error!(%error, "cannot read audit events");
            Status::data_loss("cannot read audit events")
        }
    }
}
