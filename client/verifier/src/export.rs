//! Collects the part of a log that is needed for an evidence file (`evidence`). Leaves from outside the period are
//! never included, unless their times are wrong or unknown.

use std::ops::Range;

use mintmark_client::BoxFuture;
use mintmark_client::failure::Failure;
use mintmark_events::gap::{gap_of, overlaps};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::GapKind;
use mintmark_tlog::checked_tiles::{edge_tiles, tile_containing_node};
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::tile::{
    LEVEL_MAX, TILE_HEIGHT, TILE_WIDTH, TileId, TileLevel, encode_bundle, encode_hashes,
};

pub use crate::archive::FilesByName;
use crate::gaps::{LostEvents, describe_gap, restore_gaps};
use crate::layout::CHECKPOINT_PATH;
use crate::leaf_time::{in_millis, leaves_of_period};
use crate::log_source::LogSource;
use crate::signed_log::{LeafContents, SignedLog, tampered_log_error};

/// Maximum number of leaves per file. This amounts to about 200 MB, all of which is read into memory at once.
const LEAVES_MAX: u64 = 400_000;

/// The available leaves of a period.
#[derive(Debug)]
pub struct CollectedPeriod {
    pub range: Range<u64>,
    /// The leaves and their proofs.
    pub files: FilesByName,
    /// Whether earlier events of the period may have been dropped.
    pub follows_drop: bool,
    pub skipped: Vec<LostEvents>,
    /// Other reasons why events of the period may be missing.
    pub warnings: Vec<String>,
}

pub fn collect_period<'a>(
    source: &'a LogSource,
    verifier: &'a NoteVerifier,
    period: Range<Timestamp>,
) -> BoxFuture<'a, Result<CollectedPeriod, Failure>> {
    Box::pin(async move {
        let mut log = SignedLog::open(source, verifier).await?;
        let (mut range, warnings) = select_range(&mut log, &period).await?;
        let Range { start, end } = range;
        if !range.is_empty() {
            // Dropped events must not count towards the limit.
            log.next_available(start).await?;
        }
        loop {
            let dropped = log.dropped_tiles.clone();
            // The leaves of a file are consecutive, so it starts after a gap.
            let follows_drop = !dropped.is_empty()
                && start <= log.first_available()
                && dropped.start < range.end.div_ceil(TILE_WIDTH);
            if follows_drop {
                range = log.first_available()..end.max(log.first_available());
            }
            check_count(range.end.saturating_sub(range.start))?;
            let files = part_of_log(&mut log, &range).await;
            if log.dropped_tiles == dropped {
                return files.map(|files| CollectedPeriod {
                    range,
                    files,
                    follows_drop,
                    skipped: log.skipped_events(),
                    warnings,
                });
            }
        }
    })
}

/// Returns the consecutive leaves to export, and describes the events of the period that are not among them.
async fn select_range(
    log: &mut SignedLog<'_>,
    period: &Range<Timestamp>,
) -> Result<(Range<u64>, Vec<String>), Failure> {
    let mut restores = restore_gaps(&log.info);
    restores.retain(|gap| overlaps(gap, in_millis(period)));
    let mut warnings = Vec::from_iter(restores.iter().map(describe_gap));
    if log.has_unknown_restores() {
        warnings.push("this log follows a restore, and only a server can tell whether events of the period were lost or postdated".to_owned());
    }
    let mut selected = 0..0;
    for run in leaves_of_period(log, period).await? {
        let (first, last) = (selected.start, selected.end.max(1) - 1);
        if selected.end > 0 && run.first_ms >= period.start.unix_millis() {
            // The clock was reset during the period, so the postdated events in between belong to it.
            selected.end = run.events.end;
        } else if selected.is_empty() {
            selected = run.events;
        } else if !run.events.is_empty() {
            warnings.push(format!("a wrong clock gave events {first} to {last} times in this period, but they are older"));
            selected = run.events;
        }
    }
    let resets = &log.info.clock_resets;
    if let Some(reset) = resets
        .iter()
        .find(|reset| reset.first > selected.end)
        .copied()
        && period.end.unix_millis() <= reset.to_ms
    {
        // If the next event is later than the reset, the clock may have jumped during the period.
        let until_reset = period.end..Timestamp::from_unix_millis(reset.to_ms);
        let runs = leaves_of_period(log, &until_reset).await?;
        if runs.iter().any(|run| run.events.end == selected.end) {
            warnings.push(describe_gap(&gap_of(
                GapKind::Misdated,
                selected.end..reset.first,
            )));
        }
    }
    Ok((selected, warnings))
}

/// Rejects an export that would be too large to read back.
fn check_count(count: u64) -> Result<(), Failure> {
    if count <= LEAVES_MAX {
        return Ok(());
    }
    let what =
        format!("the period contains {count} events, but a file can hold at most {LEAVES_MAX}");
    Err(Failure::new(code::TIME_RANGE_INVALID, what))
}

/// Collects the checkpoint, the leaves, and the tiles that link them.
async fn part_of_log(log: &mut SignedLog<'_>, range: &Range<u64>) -> Result<FilesByName, Failure> {
    let size = log.size();
    let mut files =
        FilesByName::from([(CHECKPOINT_PATH.to_owned(), log.note.clone().into_bytes())]);
    let tiles = if range.is_empty() {
        0..0
    } else {
        range.start / TILE_WIDTH..range.end.div_ceil(TILE_WIDTH)
    };
    log.read(tiles.clone(), LeafContents::Required, |tile| {
        let leaves: Vec<&[u8]> = tile
            .leaves()
            .map(|(index, leaf)| if range.contains(&index) { leaf } else { &[] })
            .collect();
        let bundle = encode_bundle(&leaves).map_err(|e| tampered_log_error(e.to_string()))?;
        let id = TileId {
            level: TileLevel::Entries,
            index: tile.tile_index,
            width: leaves.len() as u16,
        };
        files.insert(id.to_string(), bundle);
        Ok(())
    })
    .await?;
    let mut proving: Vec<TileId> = edge_tiles(size).collect();
    let tiles = tiles.filter(|tile_index| !log.skipped_tiles.contains(tile_index));
    for leaf in tiles.map(|tile_index| tile_index.saturating_mul(TILE_WIDTH)) {
        // Include the tile and its ancestors.
        let levels = (0..=LEVEL_MAX).map(|level| level.saturating_mul(TILE_HEIGHT));
        proving.extend(levels.filter_map(|level| tile_containing_node(level, leaf >> level, size)));
    }
    proving.sort_unstable();
    proving.dedup();
    for id in proving {
        if let TileLevel::Hashes(level) = id.level {
            let hashes = log.tile(level, id.index).await?;
            files.insert(id.to_string(), encode_hashes(hashes));
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_leaves_than_can_be_read_back_are_refused() {
        assert!(check_count(LEAVES_MAX).is_ok());
        let refused = check_count(LEAVES_MAX + 1).unwrap_err().to_string();
        assert!(refused.contains("MM-3532"), "{refused}");
    }
}
