//! Finds leaves by time. Leaves are in chronological order, which allows a binary search.

use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_tlog::tile::TILE_WIDTH;

use crate::leaf;
use crate::signed_log::{LeafContents, SignedLog};

/// Returns the index of the first leaf at or after `time`, or the size of the log if there is none.
pub async fn first_leaf_since(log: &mut SignedLog<'_>, time: Timestamp) -> Result<u64, Failure> {
    let (mut low, mut high) = (0, log.tile_count());
    // Compare each tile by its last leaf.
    let mut first = log.size();
    while low < high {
        let middle = low.midpoint(high);
        let mut fitting = None;
        log.read([middle], LeafContents::Required, |stretch| {
            for (index, bytes) in stretch.leaves() {
                if leaf::read_leaf_at(index, bytes)?.time_ms >= time.unix_millis() {
                    fitting = Some(index);
                    break;
                }
            }
            Ok(())
        })
        .await?;
        match fitting {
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
