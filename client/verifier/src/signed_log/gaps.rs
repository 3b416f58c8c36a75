//! Distinguishes tiles that the cluster dropped from tiles that a source has lost or withholds.
//!
//! A copy or an archive with events may lack a tile only if a verified `audit.drop` event covers it. A source of hashes
//! has no such event, and reveals no event that a gap could hide, so it only has to declare the gap. A server also
//! declares it, and `server_log` verifies that declaration.

use mintmark_client::BoxFuture;
use mintmark_client::failure::Failure;
use mintmark_tlog::tile::TILE_WIDTH;

use super::{LeafContents, SignedLog, TileLeaves};
use crate::dropped::{is_absent, recorded_boundary};
use crate::gaps::LostEvents;
use crate::leaf::read_hashed_leaf;
use crate::log_source::{LogSource, missing_file_error};
use crate::server::fetch_log_info;

/// Number of tiles per step of the backward search for the latest drop.
const SEARCH_STEP: u64 = 32;

impl SignedLog<'_> {
    /// Returns the index of the first event after the dropped tiles that reads have encountered, or 0.
    pub fn first_available(&self) -> u64 {
        self.dropped_tiles.end.saturating_mul(TILE_WIDTH)
    }

    /// Returns `index` or, if that event was dropped, the index of the next available event.
    pub async fn next_available(&mut self, index: u64) -> Result<u64, Failure> {
        let tile_index = index / TILE_WIDTH;
        self.read([tile_index], LeafContents::Omitted, |_| Ok(()))
            .await?;
        Ok(if self.dropped_tiles.contains(&tile_index) {
            self.first_available()
        } else {
            index
        })
    }

    /// Fails if a gap is only declared. A source with events can pose as a source of hashes by omitting its last bundle.
    pub fn check_gap_is_recorded(&self) -> Result<(), Failure> {
        if self.dropped_tiles.is_empty() || self.verified_boundary.is_some() {
            return Ok(());
        }
        let what = format!(
            "audit.drop event for its gap before event {}",
            self.first_available()
        );
        Err(missing_file_error(self.source, &what))
    }

    /// Updates the boundaries if the source is a server.
    pub(super) async fn fetch_boundaries(&mut self) -> Result<(), Failure> {
        if let LogSource::Server(client, consistency) = self.source {
            let info = fetch_log_info(client, *consistency).await?;
            self.dropped_tiles = 0..info.first_available / TILE_WIDTH;
            self.accepted_losses = LostEvents::reported_in(&info);
            self.info = info;
        }
        Ok(())
    }

    /// Returns true if an absent tile was dropped, and adds its gap to `dropped_tiles`.
    pub(super) fn accept_gap(&mut self, absent: u64) -> BoxFuture<'_, Result<bool, Failure>> {
        Box::pin(async move {
            if matches!(
                self.source,
                LogSource::Server(..) | LogSource::InMemoryFiles(_)
            ) {
                self.fetch_boundaries().await?;
                return Ok(self.dropped_tiles.contains(&absent));
            }
            let last = self.tile_count().saturating_sub(1);
            let has_events = self.has_leaves(last).await? || self.is_marked_erased(last).await?;
            let boundary = if has_events {
                self.latest_drop(absent).await?
            } else {
                self.source.declared_boundary(absent).await?
            };
            // A copy may still have events that the cluster dropped later, so the gap can end before the boundary.
            let (mut low, mut high) = (absent.saturating_add(1), last.min(boundary / TILE_WIDTH));
            if high < low {
                return Ok(false);
            }
            while low < high {
                let middle = low.midpoint(high);
                match self.tile(0, middle).await {
                    Ok(_) => high = middle,
                    Err(failure) if is_absent(&failure) => low = middle.saturating_add(1),
                    Err(failure) => return Err(failure),
                }
            }
            let known = &self.dropped_tiles;
            let start = if known.is_empty() {
                absent
            } else {
                known.start.min(absent)
            };
            self.dropped_tiles = start..known.end.max(high);
            Ok(true)
        })
    }

    /// Returns the boundary in the latest `audit.drop` event after an absent tile, or 0 if there is none.
    async fn latest_drop(&mut self, absent: u64) -> Result<u64, Failure> {
        let (mut boundary, mut end) = (self.verified_boundary, self.tile_count());
        while boundary.is_none() && end > absent {
            let start = end.saturating_sub(SEARCH_STEP).max(absent);
            let wanted = Vec::from_iter((start..end).rev().map(|index| (index, self.width(index))));
            let mut on_tile = |tile: TileLeaves<'_>| {
                for (index, bytes) in tile.leaves() {
                    boundary = boundary.max(recorded_boundary(&read_hashed_leaf(index, bytes)?));
                }
                end = tile.tile_index;
                Ok(())
            };
            match self
                .read_tiles(wanted, LeafContents::IfAvailable, &mut on_tile)
                .await
            {
                // The record may precede a lost object.
                Err(failure) if self.is_damage(&failure) => end -= 1,
                Err(failure) if is_absent(&failure) => break,
                read => read?,
            }
        }
        self.verified_boundary = boundary;
        Ok(boundary.unwrap_or(0))
    }
}
