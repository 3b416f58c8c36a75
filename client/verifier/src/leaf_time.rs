//! Finds leaves by time. Leaves are in chronological order, which allows a binary search.

use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_tlog::tile::TILE_WIDTH;

use crate::leaf;
use crate::signed_log::{LeafContents, SignedLog};

/// Returns the index of the first available leaf at or after `time`, or the size of the log if there is none.
pub async fn first_leaf_since(log: &mut SignedLog<'_>, time: Timestamp) -> Result<u64, Failure> {
    let (mut low, mut high) = (0, log.tile_count());
    // Compare each tile by its last leaf.
    let mut first = log.size();
    while low < high {
        // Start with a server's oldest local tile, so that a recent time does not depend on the archive.
        let middle = match log.first_local_tile {
            local if low < local && local < high => local,
            _ => low.midpoint(high),
        };
        let (mut fitting, mut has_earlier) = (None, false);
        log.read([middle], LeafContents::Required, |stretch| {
            for (index, bytes) in stretch.leaves() {
                let leaf = leaf::read_hashed_leaf(index, bytes)?;
                if leaf.time_ms >= time.unix_millis() {
                    fitting = Some(index);
                    break;
                }
                has_earlier |= !leaf::is_undecoded(&leaf);
            }
            Ok(())
        })
        .await?;
        match fitting {
            Some(index) if has_earlier => return Ok(index),
            Some(index) => {
                first = index;
                high = middle;
            }
            None => low = middle.saturating_add(1),
        }
    }
    debug_assert!(first <= log.size() && first / TILE_WIDTH <= log.tile_count());
    Ok(first)
}
