//! The leader's progress through the log: where it resumes, and which checkpoint it archives next.
//!
//! A checkpoint is written after its tiles, and recorded in the Raft log after that.

use std::time::Duration;

use mintmark_archive::ArchivedLog;
use mintmark_archive::layout::checkpoint_path;
use mintmark_proto::mintmark::state::v1::Checkpoint;
use mintmark_tlog::checked_tiles::edge_tiles;
use mintmark_tlog::tile::{TILE_WIDTH, TileId, TileLevel};
use tokio::time::Instant;

use super::round::{Round, RoundError, full_tiles, round_down_to_tile};

/// A backlog is recorded in steps of this many events, so that a failure repeats little work.
const BATCH_EVENTS: u64 = 256 * TILE_WIDTH;
/// An archived checkpoint cannot gain cosignatures, but unavailable witnesses must not stop archiving.
const COSIGNATURE_WAIT_MAX: Duration = Duration::from_secs(30);

/// What this server has established about the archive since it became the leader.
#[derive(Debug)]
pub(super) struct UploadProgress {
    term: Option<u64>,
    log: String,
    /// The full tiles below this index are archived.
    next: u64,
    /// The size of the newest archived checkpoint, or 0.
    pub signed: u64,
    awaits_witnesses_since: Option<Instant>,
}

impl UploadProgress {
    /// Resumes at the archive's newest checkpoint, or at the recorded size if that is lower.
    pub(super) async fn resume(round: &Round) -> Result<Self, RoundError> {
        let store = round.store()?;
        let mut newest = None;
        if let Some(&size) = ArchivedLog::checkpoint_sizes(&*store, &round.log)
            .await?
            .first()
        {
            let note = store
                .get_if_readable(&checkpoint_path(&round.log, size))
                .await?;
            newest = note
                .and_then(|note| round.open_checkpoint(&note))
                .filter(|newest| newest.size == size);
        }
        if let Some(newest) = newest
            .as_ref()
            .filter(|newest| newest.size >= round.storage.released)
            && (newest.size > round.audit.leaves.head().size
                || round.local_prefix(newest.size).await?.0.root() != newest.root)
        {
            // Continuing would "repair" the only record of the lost events.
            return Err(RoundError::Archive(format!(
                "{} has a signed checkpoint of {} events that is not part of this cluster's log, so the servers' disks \
                 were reverted or cloned; archiving resumes in a new epoch: see `mintmark help guides/audit-archive`",
                round.audit.archive.url, newest.size
            )));
        }
        let signed = newest.map(|newest| newest.size);
        Ok(Self {
            term: round.leader_term,
            log: round.log.clone(),
            next: round.storage.archived.min(signed.unwrap_or(u64::MAX)),
            signed: signed.unwrap_or(0),
            awaits_witnesses_since: None,
        })
    }

    pub(super) fn applies_to(&self, round: &Round) -> bool {
        self.term == round.leader_term && self.log == round.log
    }

    pub(super) fn covers(&self, size: u64) -> bool {
        size <= self.next.min(self.signed)
    }

    /// Returns false if the newest checkpoint is gone, as it is when the store has returned to an earlier state.
    pub(super) async fn matches_store(&self, round: &Round) -> Result<bool, RoundError> {
        if self.signed == 0 {
            return Ok(true);
        }
        let note = round
            .store()?
            .get_if_readable(&checkpoint_path(&round.log, self.signed))
            .await?;
        Ok(note.is_some_and(|note| round.open_checkpoint(&note).is_some()))
    }

    /// Archives one batch, and rechecks known damage and a sample of older objects. Returns true if a backlog remains.
    pub(super) async fn advance(&mut self, round: &mut Round) -> Result<bool, RoundError> {
        let start = self.next.max(round.storage.released);
        let checkpoint = self.next_checkpoint(round, start);
        let target = checkpoint
            .as_ref()
            .map_or(start, |checkpoint| checkpoint.size);
        let end = target.min(round_down_to_tile(start) + BATCH_EVENTS);
        let checkpoint = checkpoint.filter(|_| end == target);
        let signed = checkpoint
            .as_ref()
            .map_or(self.signed, |checkpoint| checkpoint.size);

        let mut suspects = round.audit.reported_damage(&round.consensus);
        suspects.extend(round.recorded_damage());
        let mut tiles = full_tiles(start, end);
        if signed >= round.storage.released {
            tiles.extend(partial_tiles(signed));
        }
        let mut damaged = round.sync_tiles(&round.released, tiles).await?;
        if let Some(checkpoint) = &checkpoint {
            // In place of an archive that has just vanished, a recorded checkpoint would pass for the archive.
            if checkpoint.size <= round.storage.archived {
                round.confirm_ownership().await?;
            }
            round.store_checkpoint(checkpoint).await?;
            (self.signed, self.awaits_witnesses_since) = (signed, None);
        }
        // Older objects come last, so that no failure to read one holds back new events.
        let mut older = round.tiles_at(&suspects, round.storage.archived);
        older.extend(round.sample_tiles());
        let rechecked = round.sync_tiles(&round.released, older).await;
        damaged.extend(
            rechecked
                .as_ref()
                .cloned()
                .unwrap_or_else(|_| round.recorded_damage()),
        );
        round.record(end, damaged).await?;
        self.next = end;
        rechecked?;
        round
            .audit
            .archive
            .status
            .lock()
            .suspects
            .retain(|path| !suspects.contains(path));
        Ok(end < target)
    }

    fn next_checkpoint(&mut self, round: &Round, start: u64) -> Option<Checkpoint> {
        if self.covers(round.latest.size) {
            return None;
        }
        let preferred = round.consensus.read(|state| {
            if state.witness_policy().is_none() {
                return Some(round.latest.clone());
            }
            let (published, status) = (state.published_checkpoint()?, state.witness_status()?);
            (published.size <= status.quorum_size).then(|| published.clone())
        });
        let is_next = |checkpoint: &Checkpoint| {
            checkpoint.size >= start.max(self.signed)
                && !self.covers(checkpoint.size)
                && round.open_checkpoint(checkpoint.note.as_bytes()).is_some()
        };
        if let Some(checkpoint) = preferred.filter(is_next) {
            return Some(checkpoint);
        }
        let since = self.awaits_witnesses_since.get_or_insert_with(Instant::now);
        (since.elapsed() >= COSIGNATURE_WAIT_MAX).then(|| round.latest.clone())
    }
}

/// Returns the partial tiles and the partial bundle that a checkpoint needs.
pub(super) fn partial_tiles(size: u64) -> Vec<TileId> {
    let mut tiles: Vec<_> = edge_tiles(size).collect();
    let leaves = tiles
        .first()
        .copied()
        .filter(|tile| tile.level == TileLevel::Hashes(0));
    tiles.extend(leaves.map(|tile| TileId {
        level: TileLevel::Entries,
        ..tile
    }));
    tiles
}
