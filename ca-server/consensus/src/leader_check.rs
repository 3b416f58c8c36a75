//! Checks that a leader holds everything that this member has committed, before openraft sees the leader's message.
//!
//! Raft guarantees this unless a voter's disk was reverted. openraft relies on it: it takes every entry at or below its
//! commit index for a match, so it would splice two histories together, or panic. Each check tests an invariant, and
//! none depends on timing:
//!
//! - A leader whose vote is not below ours holds every entry that we know to be committed (Raft, section 5.4.3).
//! - Only one process leads in a term, because a restarted leader needs a new election (`LogStore::read_vote`).
//! - Members have the same audit leaf at the same index. Only this check can see behind a snapshot.

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_state::erased::stored_hash;
use openraft::raft::AppendEntriesRequest;
use prost::Message as _;
use tokio::sync::watch;
use tonic::Status;

use super::backfill::CHUNK_BYTES_MAX;
use super::log_conflict::LogConflict;
use super::log_store::LogStore;
use super::peers::{CALL_TIMEOUT, Lane, PeerClients};
use super::session::InstanceId;
use super::state_machine::ApplyProgress;
use super::status::StatusWatch;
use super::type_config::{LogId, NodeId, TypeConfig, Vote};
use crate::store::leaves::LeafStore;

/// Protects this member's committed entries.
pub struct LeaderCheck {
    pub log: LogStore,
    pub leaves: LeafStore,
    pub peers: PeerClients,
    pub status: StatusWatch,
    pub progress: watch::Receiver<ApplyProgress>,
}

impl LeaderCheck {
    /// Fails once this member has found a conflict. From then on, it neither follows nor votes.
    pub fn require_no_conflict(&self) -> Result<(), Status> {
        match self.peers.log_conflicts().own() {
            Some(_) => Err(Status::failed_precondition(
                "this member holds committed entries that its leader lacks",
            )),
            None => Ok(()),
        }
    }

    /// Checks entries or a heartbeat from the process `boot`.
    pub async fn check_entries(
        &self,
        boot: InstanceId,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), Status> {
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let held: Vec<LogId> = entries
            .chain(request.prev_log_id)
            .chain(request.leader_commit)
            .collect();
        self.check(boot, request.vote, &held).await
    }

    /// Checks a snapshot that ends with `last`.
    pub async fn check_snapshot(
        &self,
        boot: InstanceId,
        vote: Vote,
        last: Option<LogId>,
    ) -> Result<(), Status> {
        self.check(boot, vote, last.as_slice()).await?;
        let leader = vote.leader_id.node_id;
        // A leaf that cannot be fetched proves nothing, and must not keep a member from catching up.
        let differs = tokio::time::timeout(CALL_TIMEOUT, self.has_other_last_leaf(leader)).await;
        if matches!(differs, Ok(Some(true))) {
            self.record_conflict(leader);
        }
        self.require_no_conflict()
    }

    async fn check(&self, boot: InstanceId, vote: Vote, held: &[LogId]) -> Result<(), Status> {
        self.require_no_conflict()?;
        let applied = self.progress.borrow().applied;
        let sessions = self.peers.sessions();
        let reuses_term = sessions
            .boot_of_leader(vote.leader_id)
            .is_some_and(|known| known != boot);
        if reuses_term || self.log.contradicts_committed(vote, held, applied) {
            self.record_conflict(vote.leader_id.node_id);
            return self.require_no_conflict();
        }
        let recorded = sessions.record_leadership(vote.leader_id, boot).await;
        recorded.map_err(|_| Status::unavailable("the log of this server is closed"))
    }

    fn record_conflict(&self, leader: NodeId) {
        let member = self.log.owner().node_id;
        self.peers
            .log_conflicts()
            .record_own(LogConflict { member, leader });
    }

    /// Compares this member's last audit leaf with the leader's leaf at that index, if both are available.
    async fn has_other_last_leaf(&self, leader: NodeId) -> Option<bool> {
        let end = self.leaves.size();
        let start = end.checked_sub(1)?;
        let own = self.leaves.read(start, end, CHUNK_BYTES_MAX).await.ok()?;
        let leader = self.status.get().remote_member(leader)?;
        let call = self.peers.call_on(
            Lane::Bulk,
            &leader,
            CALL_TIMEOUT,
            || pb::FetchLeavesRequest {
                start,
                limit: 1,
                unverified: false,
            },
            |mut client, request| async move { client.fetch_leaves(request).await },
        );
        let mut chunks = call.await.ok()?;
        let chunk = chunks.message().await.ok()??;
        Some(record_different_commands(
            own.first()?,
            chunk.leaves.first()?,
        ))
    }
}

/// Different leaves for the same command indicate a diverged state, which is no reason to suspend the majority.
fn record_different_commands(own: &[u8], theirs: &[u8]) -> bool {
    let command = |bytes: &[u8]| {
        let leaf = Leaf::decode(bytes).ok().filter(|leaf| leaf.time_ms != 0)?;
        Some((leaf.log_index, leaf.time_ms))
    };
    stored_hash(own) != stored_hash(theirs)
        && command(own).is_none_or(|own| Some(own) != command(theirs))
}
