//! Limits the index to the leaves that this server keeps, and to the disk space that it can spare.
//!
//! Searches scan the leaves that the index does not cover, so shrinking the index never changes their results.

use std::path::Path;

use mintmark_proto::issuance::is_disk_full;
use mintmark_runtime::disk::Disk;

use super::segment::OpenSegment;
use super::{INTERRUPTED, IndexUpdater, SEARCH_FILE, SearchError};

/// A disk that was full has a little more space after the server has stopped.
const START_MARGIN_BYTES: u64 = 16 << 20;
/// The space that the index leaves before the disk counts as full. It exceeds the margin above, so that a restart does
/// not delete an index that was just rebuilt.
pub(super) const WRITE_MARGIN_BYTES: u64 = 2 * START_MARGIN_BYTES;
/// A generous estimate of the index's size, so that building it does not fill the disk again.
const INDEX_BYTES_PER_LEAF: u64 = 64;

/// Deletes the index in a data directory whose disk is full, to make room for the server to start. This call blocks.
pub fn remove_index_if_disk_is_full(disk: &dyn Disk, folder: &Path) {
    if lacks_space(disk, folder, START_MARGIN_BYTES)
        && disk.remove_file(&folder.join(SEARCH_FILE)).is_ok()
    {
        tracing::warn!(
            "the disk is full, so the audit log's search index was deleted; searches are slower until there is room \
             to rebuild it: run `mintmark doctor` for ways to free space"
        );
    }
}

/// Returns true if the disk would count as full after `bytes` more.
fn lacks_space(disk: &dyn Disk, folder: &Path, bytes: u64) -> bool {
    let space = disk.space(folder);
    space.is_ok_and(|space| is_disk_full(space.free_bytes.saturating_sub(bytes), space.total_bytes))
}

impl IndexUpdater {
    /// Moves the start of the index to the first local leaf.
    pub(super) async fn follow_window(&self) -> Result<(), SearchError> {
        let width = u64::from(self.index.leaves_per_segment.max(1));
        let first_local = self.index.first_local();
        if self.index.covered().end < first_local {
            return self.restart_at(first_local).await;
        }
        let first_segment = first_local / width;
        let index_store = {
            let mut indexed = self.index.indexed();
            let count = first_segment.saturating_sub(indexed.first_segment);
            if count == 0 {
                return Ok(());
            }
            let count = usize::try_from(count).unwrap_or(usize::MAX);
            let kept = indexed.summaries.get(count..).unwrap_or_default().to_vec();
            indexed.summaries = kept;
            indexed.first_segment = first_segment;
            indexed.first_leaf = first_segment * width;
            (!indexed.summaries.is_empty()).then(|| indexed.index_store.clone())
        };
        let Some(index_store) = index_store else {
            return self.remove_file().await;
        };
        let remove = move || index_store.remove_segments_before(first_segment);
        let removed = self.index.disk.run(remove).await;
        Ok(removed.unwrap_or(Err(INTERRUPTED))?)
    }

    /// Discards the index, and continues with an empty one at `first_leaf`.
    pub(super) async fn restart_at(&self, first_leaf: u64) -> Result<(), SearchError> {
        let width = u64::from(self.index.leaves_per_segment.max(1));
        let summaries = {
            let mut indexed = self.index.indexed();
            indexed.first_leaf = first_leaf;
            indexed.first_segment = first_leaf / width;
            indexed.open = OpenSegment::starting_at(first_leaf % width);
            std::mem::take(&mut indexed.summaries)
        };
        self.index.size.send_replace(first_leaf);
        if summaries.is_empty() {
            Ok(())
        } else {
            self.remove_file().await
        }
    }

    async fn remove_file(&self) -> Result<(), SearchError> {
        let mut index_store = self.index.indexed().index_store.take();
        let removed = self.index.disk.run(move || index_store.remove_all()).await;
        Ok(removed.map_err(|_| INTERRUPTED)?)
    }

    pub(super) fn lacks_space_for(&self, leaf_count: u64) -> bool {
        let bytes = leaf_count.saturating_mul(INDEX_BYTES_PER_LEAF);
        let bytes = bytes.saturating_add(self.margin_bytes);
        lacks_space(&*self.index.disk, &self.folder, bytes)
    }
}
