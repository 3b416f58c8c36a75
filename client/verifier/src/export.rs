//! Collects the part of a log that is needed for an evidence file (`evidence`). Leaves from outside the period are
//! never included.

use std::ops::Range;

use mintmark_client::BoxFuture;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::clock::Timestamp;
use mintmark_tlog::checked_tiles::{edge_tiles, tile_containing_node};
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::tile::{
    LEVEL_MAX, TILE_HEIGHT, TILE_WIDTH, TileId, TileLevel, encode_bundle, encode_hashes,
};

pub use crate::archive::FilesByName;
use crate::layout::CHECKPOINT_PATH;
use crate::leaf_time::first_leaf_since;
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
}

pub fn collect_period<'a>(
    source: &'a LogSource,
    verifier: &'a NoteVerifier,
    period: Range<Timestamp>,
) -> BoxFuture<'a, Result<CollectedPeriod, Failure>> {
    Box::pin(async move {
        let mut log = SignedLog::open(source, verifier).await?;
        let start = first_leaf_since(&mut log, period.start).await?;
        let end = first_leaf_since(&mut log, period.end).await?;
        let mut range = start..end.max(start);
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
                });
            }
        }
    })
}

/// Rejects an export that would be too large to read back.
fn check_count(count: u64) -> Result<(), Failure> {
    if count <= LEAVES_MAX {
        return Ok(());
    }
    let what =
        format!("the period contains {count} events, but a file can hold at most {LEAVES_MAX}");
    Err(Failure::new("MM-3532", Exit::Usage, what))
}

/// Collects the checkpoint, the leaves, and the tiles that link them.
async fn part_of_log(log: &mut SignedLog<'_>, range: &Range<u64>) -> Result<FilesByName, Failure> {
    let size = log.size();
    let mut files =
        FilesByName::from([(CHECKPOINT_PATH.to_owned(), log.note.clone().into_bytes())]);
    let tiles = match range.is_empty() {
        true => 0..0,
        false => range.start / TILE_WIDTH..range.end.div_ceil(TILE_WIDTH),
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
