//! Lets reads continue after an archived object whose loss an operator has accepted.
//!
//! An archive must prove the acceptance with a verified event. A server or an evidence file only declares it. In either
//! case, callers report the events that were skipped.

use mintmark_archive::layout::events_at;
use mintmark_client::BoxFuture;
use mintmark_client::failure::Failure;
use mintmark_events::gap::add_gap;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_records::leaf::{DECISION_ACCEPTED, REASON_ACCEPTED_LOSS};
use mintmark_tlog::tile::TILE_WIDTH;

use super::{LeafContents, SignedLog, TileLeaves};
use crate::dropped::is_absent;
use crate::gaps::{LostEvents, is_damaged_object};
use crate::leaf::read_hashed_leaf;
use crate::log_source::LogSource;

/// Number of tiles per step of the search for the record of a loss.
const SEARCH_STEP: u64 = 32;

fn recorded_loss(leaf: &Leaf) -> Option<LostEvents> {
    let is_record = leaf.action == "audit.archive" && leaf.decision == DECISION_ACCEPTED;
    let events = events_at(
        leaf.reason
            .strip_prefix(REASON_ACCEPTED_LOSS)
            .filter(|_| is_record)?,
    )?;
    Some(LostEvents {
        first: events.start,
        end: events.end,
    })
}

impl SignedLog<'_> {
    /// Returns the lost events that reads have skipped.
    pub fn skipped_events(&self) -> Vec<LostEvents> {
        let mut gaps = Vec::new();
        for tile in &self.skipped_tiles {
            add_gap(
                &mut gaps,
                LostEvents {
                    first: tile * TILE_WIDTH,
                    end: (tile + 1) * TILE_WIDTH,
                }
                .gap(),
            );
        }
        gaps.iter()
            .map(|gap| LostEvents {
                first: gap.first,
                end: gap.end,
            })
            .collect()
    }

    /// Returns true if a read failed because of one archived object.
    pub fn is_damage(&self, failure: &Failure) -> bool {
        match self.source {
            LogSource::Server(..) => is_absent(failure) || is_damaged_object(failure),
            LogSource::Archive(..) => is_absent(failure) || failure.code() == code::LOG_INVALID,
            LogSource::InMemoryFiles(_) => is_absent(failure),
            LogSource::Web(_) | LogSource::Folder(_) => false,
        }
    }

    /// Reads a tile's leaves, unless they are dropped or damaged.
    pub async fn read_if_intact(
        &mut self,
        tile_index: u64,
        on_tile: &mut (dyn FnMut(TileLeaves<'_>) -> Result<(), Failure> + Send),
    ) -> Result<(), Failure> {
        let wanted = vec![(tile_index, self.width(tile_index))];
        if matches!(self.source, LogSource::Web(_) | LogSource::Folder(_)) {
            return self
                .read_around_gaps(wanted, LeafContents::Required, on_tile)
                .await;
        }
        match self
            .read_tiles(wanted, LeafContents::Required, on_tile)
            .await
        {
            Err(failure) if self.is_damage(&failure) => Ok(()),
            read => read,
        }
    }

    pub fn is_known_loss(&self, tile_index: u64) -> bool {
        let first = tile_index.saturating_mul(TILE_WIDTH);
        self.accepted_losses
            .iter()
            .any(|lost| (lost.first..lost.end).contains(&first))
    }

    /// Searches the later events of an archive for the acceptance of a tile's loss.
    pub(super) fn find_loss_record(
        &mut self,
        tile_index: u64,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let mut next = tile_index + 1;
            while matches!(self.source, LogSource::Archive(..))
                && next < self.tile_count()
                && !self.is_known_loss(tile_index)
            {
                let tiles = next..self.tile_count().min(next + SEARCH_STEP);
                let wanted = Vec::from_iter(tiles.map(|index| (index, self.width(index))));
                let mut found = Vec::new();
                let mut on_tile = |tile: TileLeaves<'_>| {
                    for (index, bytes) in tile.leaves() {
                        found.extend(recorded_loss(&read_hashed_leaf(index, bytes)?));
                    }
                    next += 1;
                    Ok(())
                };
                match self
                    .read_tiles(wanted, LeafContents::Required, &mut on_tile)
                    .await
                {
                    Err(failure) if self.is_damage(&failure) => next += 1,
                    read => read?,
                }
                self.accepted_losses.extend(found);
            }
            Ok(())
        })
    }
}
