//! openraft's network layer, built on [`PeerClients`]. [`super::service`] is the server side.
//!
//! Every response passed to openraft comes from the addressed member, and from the process that completed Hello.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_runtime::task::{Tasks, without_blocking_priority_tasks};
use openraft::error::{Fatal, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend};
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;

use super::config::SNAPSHOT_TIMEOUT_MAX;
use super::convert;
use super::log_store::LogStore;
use super::member_addresses::RemoteMember;
use super::peers::{CALL_TIMEOUT, CallError, Lane, PeerClients};
use super::quorum::QuorumTracker;
use super::session::PeerRefusal;
use super::type_config::{NodeId, RpcError, Snapshot, SnapshotMeta, TypeConfig, Vote};

const SNAPSHOT_CHUNK_LEN: usize = 64 * 1024;
/// Minimum timeout for a snapshot transfer.
const SNAPSHOT_TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// Minimum acceptable transfer rate, in bytes per second. TCP achieves about 60 KB/s with a 300 ms round-trip time and
/// 1% packet loss.
const SNAPSHOT_RATE_MIN: u64 = 16 * 1024;
/// Timeout for a request that carries entries, long enough to send the largest request at the TCP rate above.
/// Keep-alives detect a dead connection sooner.
pub const ENTRIES_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before retrying an unreachable member.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub struct PeerLinks {
    pub peers: PeerClients,
    pub quorum: QuorumTracker,
    pub log: LogStore,
    /// Cancels pending calls, which would otherwise keep the log open after shutdown.
    stop: CancellationToken,
}

/// The link to one member.
pub struct PeerLink {
    to: RemoteMember,
    peers: PeerClients,
    quorum: QuorumTracker,
    log: LogStore,
    stop: CancellationToken,
    /// The furthest chunk that a connection has taken since the last complete snapshot transfer.
    furthest_chunk: Arc<AtomicUsize>,
}

impl PeerLinks {
    pub fn new(peers: &PeerClients, quorum: &QuorumTracker, log: &LogStore, tasks: &Tasks) -> Self {
        Self {
            peers: peers.clone(),
            quorum: quorum.clone(),
            log: log.clone(),
            stop: tasks.cancellation_token(),
        }
    }

    pub fn link_to(&self, to: RemoteMember) -> PeerLink {
        PeerLink {
            to,
            peers: self.peers.clone(),
            quorum: self.quorum.clone(),
            log: self.log.clone(),
            stop: self.stop.clone(),
            furthest_chunk: Arc::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerLinks {
    type Network = PeerLink;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> PeerLink {
        self.link_to(RemoteMember {
            node: target,
            address: node.addr.clone(),
        })
    }
}

fn unreachable(error: &CallError) -> RpcError {
    Unreachable::new(error).into()
}

impl PeerLink {
    /// Records that the peer's response confirms our leadership as of `sent`, and which entries the peer holds.
    async fn note(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        sent: BootInstant,
        answer: &AppendEntriesResponse<NodeId>,
    ) -> Result<(), CallError> {
        let sent_through = request.entries.last().map(|entry| entry.log_id);
        let sent_through = sent_through.or(request.prev_log_id);
        let holds = match answer {
            AppendEntriesResponse::Success => sent_through,
            AppendEntriesResponse::PartialSuccess(matching) => *matching,
            AppendEntriesResponse::Conflict => None,
            AppendEntriesResponse::HigherVote(_) => return Ok(()),
        };
        self.quorum.record_answer(self.to.node, &request.vote, sent);
        if let Some(log_id) = holds {
            let sessions = self.peers.sessions();
            sessions
                .record_acknowledged(self.to.node, log_id, &request.vote)
                .await?;
        }
        Ok(())
    }

    /// Encodes a request with the current quorum age and commit index.
    fn encode(&self, request: &AppendEntriesRequest<TypeConfig>) -> pb::AppendEntriesRequest {
        // Read the echo first, because the member assumes that the age and commit index are at least as recent as the
        // echo.
        let echo_ms = self.peers.sessions().latest_peer_clock_ms(self.to.node);
        let age = self
            .quorum
            .time_since_quorum_with(self.to.node, &request.vote);
        let committed = self.log.last_committed();
        let mut message = convert::append_request_to_pb(request, u64::MAX, echo_ms);
        // If the vote has changed, the age and commit index may belong to a different leader.
        if self.log.vote() == Some(request.vote) {
            let age_ms = age.and_then(|age| u64::try_from(age.as_millis()).ok());
            message.quorum_age_ms = age_ms.unwrap_or(u64::MAX);
            let committed = committed.max(request.leader_commit);
            message.leader_commit = committed.as_ref().map(convert::log_id_to_pb);
        }
        message
    }

    async fn until_stopped<T>(
        &self,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let result = self.stop.run_until_cancelled(call).await;
        result.unwrap_or(Err(CallError::Timeout { node: self.to.node }))
    }

    /// Sends entries or a heartbeat.
    pub async fn append(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<NodeId>, CallError> {
        let sessions = self.peers.sessions();
        let (lane, timeout) = if request.entries.is_empty() {
            (Lane::Control, CALL_TIMEOUT)
        } else {
            (Lane::Log, ENTRIES_TIMEOUT)
        };
        let node = self.to.node;
        let acknowledged = sessions.acknowledged_under(node, &request.vote);
        let sent = self.quorum.now();
        let call = self.peers.call_on(
            lane,
            &self.to,
            timeout,
            || self.encode(request),
            |mut client, request| async move { client.append_entries(request).await },
        );
        let answer = self.until_stopped(call).await?;
        sessions.record_peer_clock(self.to.node, answer.clock_ms);
        let answer = self.understood(convert::append_response_from_pb(answer))?;
        // A VM that was reverted with its memory sends no new Hello, and openraft asserts that logs never shrink.
        if matches!(answer, AppendEntriesResponse::Conflict) && request.prev_log_id <= acknowledged
        {
            let source = PeerRefusal::RolledBack { node };
            return Err(CallError::Refused { node, source });
        }
        self.note(request, sent, &answer).await?;
        Ok(answer)
    }

    async fn send_snapshot(
        &self,
        vote: &Vote,
        snapshot: &Snapshot,
    ) -> Result<SnapshotResponse<NodeId>, CallError> {
        let transfer = self.peers.begin_snapshot_transfer(self.to.node);
        let content = &snapshot.snapshot.0;
        let begin = without_blocking_priority_tasks(|| begin(vote, &snapshot.meta, content));
        let seconds = (content.len() as u64).div_ceil(SNAPSHOT_RATE_MIN);
        let time = SNAPSHOT_TIMEOUT_MIN
            .saturating_add(Duration::from_secs(seconds))
            .min(SNAPSHOT_TIMEOUT_MAX);
        // An attempt that never connects, or stalls where the previous one did, must not hide a stuck leader.
        let parts = || {
            let (transfer, furthest) =
                (Arc::downgrade(&transfer), Arc::clone(&self.furthest_chunk));
            let numbered = chunks(begin.clone(), content.clone()).enumerate();
            stream::iter(numbered.map(move |(number, chunk)| {
                if furthest.fetch_max(number, Ordering::Relaxed) < number
                    && let Some(has_advanced) = transfer.upgrade()
                {
                    has_advanced.store(true, Ordering::Relaxed);
                }
                chunk
            }))
        };
        let answer = self
            .peers
            .call_on(
                Lane::Bulk,
                &self.to,
                time,
                parts,
                |mut client, request| async move { client.install_snapshot(request).await },
            )
            .await?;
        self.furthest_chunk.store(0, Ordering::Relaxed);
        let answered = self.understood(convert::vote_from_pb(answer.vote))?;
        if answered.leader_id == vote.leader_id
            && let Some(log_id) = snapshot.meta.last_log_id
        {
            let sessions = self.peers.sessions();
            sessions
                .record_acknowledged(self.to.node, log_id, vote)
                .await?;
        }
        Ok(SnapshotResponse { vote: answered })
    }

    fn understood<T>(&self, answer: Result<T, convert::ConvertError>) -> Result<T, CallError> {
        answer.map_err(|source| CallError::InvalidResponse {
            node: self.to.node,
            source,
        })
    }
}

fn begin(vote: &Vote, meta: &SnapshotMeta, content: &Bytes) -> pb::snapshot_chunk::Begin {
    pb::snapshot_chunk::Begin {
        vote: Some(convert::vote_to_pb(vote)),
        meta: Some(pb::SnapshotMeta {
            last_log_id: meta.last_log_id.as_ref().map(convert::log_id_to_pb),
            last_membership: Some(convert::stored_membership_to_pb(&meta.last_membership)),
            snapshot_id: meta.snapshot_id.clone(),
            sha256: Sha256::digest(content).to_vec(),
            length: content.len() as u64,
        }),
    }
}

fn chunks(
    begin: pb::snapshot_chunk::Begin,
    content: Bytes,
) -> impl Iterator<Item = pb::SnapshotChunk> {
    use pb::snapshot_chunk::Part;
    let count = content.len().div_ceil(SNAPSHOT_CHUNK_LEN);
    let pieces = (0..count).map(move |number| {
        let start = number.saturating_mul(SNAPSHOT_CHUNK_LEN);
        let end = start.saturating_add(SNAPSHOT_CHUNK_LEN).min(content.len());
        Part::Data(content.slice(start..end).to_vec())
    });
    std::iter::once(Part::Begin(begin))
        .chain(pieces)
        .map(|part| pb::SnapshotChunk { part: Some(part) })
}

impl RaftNetwork<TypeConfig> for PeerLink {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RpcError> {
        let answer = self.append(&request).await;
        answer.map_err(|error| unreachable(&error))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        _option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RpcError> {
        let call = self.peers.call(
            &self.to,
            CALL_TIMEOUT,
            || convert::vote_request_to_pb(&request),
            |mut client, request| async move { client.vote(request).await },
        );
        let answer = self
            .until_stopped(call)
            .await
            .and_then(|answer| self.understood(convert::vote_response_from_pb(answer)));
        answer.map_err(|error| unreachable(&error))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<TypeConfig, Fatal<NodeId>>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(&vote, &snapshot) => {
                sent.map_err(|error| Unreachable::new(&error).into())
            }
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_PAUSE))
    }
}
