//! Removes the hash tiles of released leaves.
//!
//! Tiles that reach past the boundary are kept, so proofs about local leaves never need the archive.

use std::sync::Arc;

use mintmark_consensus::store::StoreError;
use mintmark_consensus::store::database::RecordReader;
use mintmark_consensus::store::record::RecordDamage;
use mintmark_tlog::prefix::TreePrefix;
use mintmark_tlog::tile::{LEVEL_MAX, encode_hashes};

use super::{FRONTIER, HASHES_FILE, HashStore, META, TreeEdge, key, tile_tables};
use crate::released::tiles_before;

const RELEASED: &str = "released";

impl HashStore {
    /// Removes the full tiles of `prefix`. A store that has not reached the end of the prefix continues from there.
    pub(super) async fn release(&self, prefix: TreePrefix) -> Result<(), StoreError> {
        let _in_order = self.shared.writing.lock().await;
        let is_behind = self.size() < prefix.size();
        let database = Arc::clone(&self.shared.database);
        let disk = Arc::clone(&self.shared.disk);
        let release = move || {
            database.write(|writing| {
                for level in 0..=LEVEL_MAX {
                    let edge = key(level, tiles_before(prefix.size(), level));
                    tile_tables::remove(writing, key(level, 0), edge)?;
                    let tile = prefix.tile(level);
                    if is_behind && !tile.is_empty() {
                        tile_tables::write(writing, edge, &encode_hashes(tile), false)?;
                    }
                }
                if is_behind {
                    writing.put_named(META, FRONTIER, &prefix.frontier().encode())?;
                }
                writing.put_named(META, RELEASED, &prefix.size().to_be_bytes())
            })?;
            // The tiles are removed either way, and the next release retries.
            if let Err(error) = database.reclaim_space(&*disk) {
                tracing::warn!(%error, "failed to shrink the audit log's hash store");
            }
            TreeEdge::load(&database.read()?)
        };
        let edge = self.run(release).await?;
        *self.edge() = edge;
        self.shared.size.send_replace(self.size());
        Ok(())
    }
}

/// Returns the number of leaves whose tiles have been removed.
pub(super) fn read_released(reading: &RecordReader) -> Result<u64, StoreError> {
    let Some(bytes) = reading.get_named(META, RELEASED)? else {
        return Ok(0);
    };
    let bytes = bytes.try_into().map_err(|_| StoreError::Damaged {
        file: HASHES_FILE,
        record: format!("meta/{RELEASED}"),
        damage: RecordDamage::UndecodableContent,
    })?;
    Ok(u64::from_be_bytes(bytes))
}
