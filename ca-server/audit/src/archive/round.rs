//! The context of one round of the job: a copy of the replicated state, the local log, and the store.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use mintmark_archive::layout::tile_end;
use mintmark_archive::{ArchiveError, ArchivePart, ObjectError, ObjectStore};
use mintmark_consensus::{Consensus, RaftRole};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, RecordAuditArchive, Refusal};
use mintmark_proto::mintmark::state::v1::{AuditStorage, Checkpoint, Settings};
use mintmark_runtime::Host;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_tlog::checked_tiles::edge_tiles;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::prefix::TreePrefix;
use mintmark_tlog::tile::{TILE_HEIGHT, TILE_WIDTH, TileId, tiles_added};
use parking_lot::Mutex;

use crate::AuditLog;

const HASH_WAIT_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub(super) enum RoundError {
    /// The archive is unusable.
    #[error("{0}")]
    Archive(String),
    #[error("cannot read this server's audit log: {0}")]
    Local(String),
    /// An election or a concurrent change, which says nothing about the archive's health.
    #[error("{0}")]
    Interrupted(String),
}

impl RoundError {
    pub(super) fn local(error: impl Error) -> Self {
        Self::Local(describe_with_causes(&error))
    }
}

impl From<ObjectError> for RoundError {
    fn from(error: ObjectError) -> Self {
        Self::Archive(error.to_string())
    }
}

impl From<ArchiveError> for RoundError {
    fn from(error: ArchiveError) -> Self {
        Self::Archive(error.to_string())
    }
}

pub(super) struct Round {
    pub host: Host,
    pub consensus: Consensus,
    pub audit: AuditLog,
    /// `None` on a follower.
    pub leader_term: Option<u64>,
    pub cluster_id: [u8; 16],
    pub log: String,
    pub key: NoteVerifier,
    pub settings: Settings,
    pub storage: AuditStorage,
    pub released: TreePrefix,
    /// Includes this epoch's part, even before it is recorded.
    pub parts: Vec<ArchivePart>,
    pub latest: Checkpoint,
    /// Collects facts about the uploaded events for the next record.
    pub uploaded: Mutex<RecordAuditArchive>,
}

impl Round {
    /// Returns `None` if there is nothing to do, or the epoch has no checkpoint yet.
    pub(super) fn new(host: &Host, consensus: &Consensus, audit: &AuditLog) -> Option<Box<Self>> {
        let leader_term = leader_term(consensus);
        consensus.read(|state| {
            let key = state
                .log_key()
                .filter(|_| audit.archive.is_relevant(state))?;
            Some(Box::new(Self {
                host: host.clone(),
                consensus: consensus.clone(),
                audit: audit.clone(),
                leader_term,
                cluster_id: state.cluster_id()?,
                log: state.audit_log_name().to_owned(),
                key: NoteVerifier::new(&key.origin, key.public_key.as_slice().try_into().ok()?)
                    .ok()?,
                settings: state.settings()?.clone(),
                storage: state.audit_storage().clone(),
                released: state.released_prefix().clone(),
                parts: state.next_archive_parts(),
                latest: state.latest_checkpoint()?.clone(),
                uploaded: Mutex::default(),
            }))
        })
    }

    pub(super) fn store(&self) -> Result<Arc<dyn ObjectStore>, RoundError> {
        let problem = "the cluster has an audit archive, but this server's configuration has no [audit.archive]";
        self.audit
            .archive
            .store()
            .ok_or_else(|| RoundError::Archive(problem.to_owned()))
    }

    /// Commits a command, and updates the storage record.
    pub(super) async fn propose(&mut self, body: Body) -> Result<(), RoundError> {
        // A deposed leader would forward findings that its successor may have superseded.
        if leader_term(&self.consensus) != self.leader_term {
            return Err(RoundError::Interrupted("the leader has changed".to_owned()));
        }
        let actor = Actor::server(self.consensus.node_id());
        let proposed = self.consensus.propose(body, actor, None).await;
        let result = proposed
            .map_err(|error| RoundError::Interrupted(error.to_string()))?
            .result;
        self.consensus.read(|state| {
            self.storage = state.audit_storage().clone();
            self.released = state.released_prefix().clone();
        });
        match result.refusal() {
            Refusal::Unspecified => Ok(()),
            _ => Err(RoundError::Interrupted(result.detail)),
        }
    }

    pub(super) async fn wait_for_hashes(&self, size: u64) -> Result<(), RoundError> {
        let recorded = tokio::time::timeout(HASH_WAIT_MAX, self.audit.hashes.wait_for_size(size));
        recorded
            .await
            .map_err(|_| RoundError::Local(format!("it has not hashed {size} events yet")))
    }

    /// Returns a local hash tile. For an entry bundle, it returns the hashes of the leaves.
    pub(super) async fn local_hashes(&self, tile: TileId) -> Result<Vec<u8>, RoundError> {
        self.wait_for_hashes(tile_end(tile)).await?;
        let level = tile.node_range().0 / TILE_HEIGHT;
        self.audit
            .hashes
            .tile(level, tile.index, tile.width)
            .await
            .map_err(RoundError::local)
    }

    /// Returns the tree of the first `size` leaves, with its encoded edge tiles.
    pub(super) async fn local_prefix(
        &self,
        size: u64,
    ) -> Result<(TreePrefix, Vec<Vec<u8>>), RoundError> {
        let mut tiles = Vec::new();
        for tile in edge_tiles(size) {
            tiles.push(self.local_hashes(tile).await?);
        }
        Ok((
            TreePrefix::from_tiles(size, &tiles).map_err(RoundError::local)?,
            tiles,
        ))
    }
}

fn leader_term(consensus: &Consensus) -> Option<u64> {
    let status = consensus.watch_status();
    let status = status.borrow();
    (status.role == RaftRole::Leader).then_some(status.term)
}

pub(super) fn round_down_to_tile(size: u64) -> u64 {
    size - size % TILE_WIDTH
}

pub(super) fn is_full(tile: &TileId) -> bool {
    u64::from(tile.width) == TILE_WIDTH
}

/// Returns the bundles and hash tiles that the leaves in `start..end` complete.
pub(super) fn full_tiles(start: u64, end: u64) -> Vec<TileId> {
    tiles_added(start, end).filter(is_full).collect()
}
