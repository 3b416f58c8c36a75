//! Finds, repairs and records damaged objects.
//!
//! An object is repaired if its events are still local and the store allows it. Other damage blocks releases until the
//! object is restored, or the operator accepts the loss with `drop_unarchived`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mintmark_archive::layout::{tile_at, tile_end, tile_path};
use mintmark_archive::{ArchiveError, ObjectError, VerifiedTiles};
use mintmark_identity::entropy::draw_u64;
use mintmark_proto::mintmark::raft::v1::RecordAuditArchive;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_state::DAMAGED_OBJECTS_MAX;
use mintmark_tlog::prefix::TreePrefix;
use mintmark_tlog::tile::{TILE_WIDTH, TileId};

use super::round::{Round, RoundError, full_tiles, is_full, round_down_to_tile};

const CONCURRENT_TILES: usize = 8;
const SAMPLED_BUNDLES: usize = 4;

impl Round {
    pub(super) fn reader(&self, prefix: &TreePrefix) -> Result<VerifiedTiles, RoundError> {
        let reader = VerifiedTiles::new(self.store()?, self.parts.clone(), prefix.checked_tiles());
        Ok(reader.erased_only_before(self.storage.erased_end))
    }

    /// Verifies the tiles that `prefix` covers, as a reader would, and stores the others from the local log. Returns
    /// the paths of the damaged objects.
    pub(super) async fn sync_tiles(
        &self,
        prefix: &TreePrefix,
        mut tiles: Vec<TileId>,
    ) -> Result<BTreeSet<String>, RoundError> {
        let reader = self.reader(prefix)?;
        tiles.sort_unstable();
        tiles.dedup();
        let (mut running, mut damaged) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            while running.len() < CONCURRENT_TILES
                && let Some(tile) = tiles.pop()
            {
                running.push(self.sync_tile(&reader, tile));
            }
            match running.next().await {
                Some(result) => damaged.extend(result?),
                None => return Ok(damaged),
            }
        }
    }

    async fn sync_tile(
        &self,
        reader: &VerifiedTiles,
        tile: TileId,
    ) -> Result<Option<String>, RoundError> {
        if !is_full(&tile) || tile_end(tile) > reader.size() {
            return self.store_tile(tile).await;
        }
        match reader.check(tile).await {
            Ok(()) => Ok(None),
            // `record` fails if the store refuses all reads.
            Err(ArchiveError::Store(ObjectError::Refused(_))) => {
                Ok(Some(tile_path(&self.parts, tile)))
            }
            Err(error) => error
                .damaged_path()
                .map(|path| Some(path.to_owned()))
                .ok_or_else(|| error.into()),
        }
    }

    /// Returns the full tiles among `paths` that end within the first `end` events and were not dropped.
    pub(super) fn tiles_at(&self, paths: &BTreeSet<String>, end: u64) -> Vec<TileId> {
        let range = self.storage.dropped + 1..=end;
        let tiles = paths.iter().filter_map(|path| tile_at(path));
        tiles
            .filter(|tile| is_full(tile) && range.contains(&tile_end(*tile)))
            .collect()
    }

    /// Returns random archived tiles, and the last released ones, which an outdated copy of the archive would lack.
    pub(super) fn sample_tiles(&self) -> Vec<TileId> {
        let (mut first, released) = (self.storage.dropped, self.storage.released);
        // Older losses no longer fit in the list, so each sample would report them as new.
        if self.storage.damaged.len() >= DAMAGED_OBJECTS_MAX {
            first = self
                .storage
                .damaged
                .iter()
                .filter_map(|object| tile_at(&object.path))
                .map(tile_end)
                .fold(first, u64::max)
                .min(released);
        }
        let mut tiles = full_tiles(released.saturating_sub(1).max(first), released);
        let events = round_down_to_tile(self.storage.archived).saturating_sub(first);
        for _ in 0..SAMPLED_BUNDLES {
            if let Some(offset) = draw_u64(&*self.host.entropy).checked_rem(events) {
                tiles.extend(full_tiles(first + offset, first + offset + TILE_WIDTH));
            }
        }
        tiles
    }

    pub(super) fn recorded_damage(&self) -> BTreeSet<String> {
        self.storage
            .damaged
            .iter()
            .map(|object| object.path.clone())
            .collect()
    }

    pub(super) fn is_accepted_loss(&self, path: &str) -> bool {
        self.storage
            .damaged
            .iter()
            .any(|object| object.accepted && object.path == path)
    }

    /// Records that `size` events are archived, and the complete set of damaged objects, unless nothing has changed.
    pub(super) async fn record(
        &mut self,
        size: u64,
        damaged: BTreeSet<String>,
    ) -> Result<(), RoundError> {
        // If the list overflows, accepted losses must not displace new damage.
        let mut damaged = Vec::from_iter(damaged);
        damaged.sort_by_key(|path| {
            (
                self.is_accepted_loss(path),
                Reverse(tile_at(path).map(tile_end)),
            )
        });
        damaged.truncate(DAMAGED_OBJECTS_MAX);
        let uploaded = self.uploaded.lock().clone();
        let is_same_damage =
            self.recorded_damage() == damaged.iter().cloned().collect::<BTreeSet<_>>();
        let has_progress = size > self.storage.archived
            || uploaded.erased_end > self.storage.erased_end
            || self.parts != self.storage.parts;
        if is_same_damage && !has_progress {
            return Ok(());
        }
        self.confirm_ownership().await?;
        if !is_same_damage && let Some(first) = damaged.first() {
            tracing::error!(
                first,
                count = damaged.len(),
                "the audit archive has missing or altered objects; run `mintmark doctor`"
            );
        }
        let record = RecordAuditArchive {
            log: self.log.clone(),
            size,
            damaged,
            ..uploaded
        };
        self.propose(Body::RecordAuditArchive(record)).await
    }

    /// Checks that a follower sees the leader's latest objects, and rechecks the ones that it could not read. Returns
    /// the damage that the leader has not recorded.
    pub(super) async fn probe(
        &self,
        suspects: &BTreeSet<String>,
    ) -> Result<BTreeSet<String>, RoundError> {
        self.confirm_ownership().await?;
        let tiles = self.tiles_at(suspects, self.released.size());
        let mut damaged = self.sync_tiles(&self.released, tiles).await?;
        let end = round_down_to_tile(self.storage.archived);
        // The last one is a hash tile, which is small and has only one possible path.
        if let Some(tile) = full_tiles(end.saturating_sub(1).max(self.storage.dropped), end).pop() {
            let path = tile_path(&self.parts, tile);
            if self.store()?.get_if_readable(&path).await?.is_none() {
                damaged.insert(path);
            }
        }
        Ok(&damaged - &self.recorded_damage())
    }
}
