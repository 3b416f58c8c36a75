//! Releases the oldest leaves: immediately for readers, and gradually on disk.
//!
//! The boundary is not stored in this file. It comes from the checkpoint at each start, which also resumes an
//! interrupted deletion.

use std::sync::Arc;

use tokio::time::Instant;

use super::LeafStore;
use crate::store::{StoreError, leaf_tables};

/// Leaves deleted per transaction, about 10 MB.
const DELETED_LEAVES_MAX: u64 = 64 * 1024;

impl LeafStore {
    /// Stops storing, serving and fetching the leaves below `size`, and extends the tree to at least that size.
    pub fn release(&self, size: u64) {
        let mut memory = self.memory();
        if size <= memory.first_local {
            return;
        }
        memory.first_local = size;
        memory.manifest.end = memory.manifest.end.max(size);
        memory.manifest.missing.remove(0, size);
        memory.manifest.unverified.remove(0, size);
        memory.manifest.lost.remove(0, size);
        memory.manifest_changed = true;
        memory.waiting = memory.waiting.split_off(&size);
        self.0.deletion_due.notify_one();
    }

    /// The first leaf that has not been released.
    #[must_use]
    pub fn first_local(&self) -> u64 {
        self.memory().first_local
    }

    pub(crate) async fn wait_until_deletion_due(&self) {
        self.0.deletion_due.notified().await;
    }

    /// Deletes the released leaves, and returns their space to the file system.
    pub(crate) async fn delete_released(&self) -> Result<(), StoreError> {
        let _deleting = self.0.deleting.lock().await;
        let mut started = Instant::now();
        while self.delete_oldest().await? {
            // Leave half of the disk's time to the Raft log.
            tokio::time::sleep(started.elapsed()).await;
            started = Instant::now();
        }
        self.flush().await?;
        let (database, disk) = (Arc::clone(&self.0.database), Arc::clone(&self.0.disk));
        self.run(move || database.reclaim_space(&*disk)).await
    }

    /// Returns false if no released leaf was left.
    async fn delete_oldest(&self) -> Result<bool, StoreError> {
        // A running flush may still write leaves that have since been released.
        let _in_order = self.0.writing.lock().await;
        let database = Arc::clone(&self.0.database);
        let boundary = leaf_tables::block_start(self.first_kept_on_disk());
        self.run(move || {
            let first = leaf_tables::first_stored(&database.read()?)?;
            let Some(first) = first.filter(|first| *first < boundary) else {
                return Ok(false);
            };
            let end = boundary.min(first.saturating_add(DELETED_LEAVES_MAX));
            database.write(|writer| leaf_tables::remove_below(writer, end))?;
            Ok(true)
        })
        .await
    }
}
