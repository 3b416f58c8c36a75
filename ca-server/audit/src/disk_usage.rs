//! Measures the disk usage and growth of the audit log. `retention` erases old events.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::store::LEAVES_FILE;
use mintmark_proto::mintmark::cluster::v1::LogGrowth;
use mintmark_runtime::disk::{Disk, without_blocking_other_tasks};

use super::hashes::HASHES_FILE;
use super::search::{SEARCH_FILE, SearchIndex};

const DAY: Duration = Duration::from_hours(24);

/// The audit log's files on this server.
#[derive(Debug, Clone)]
pub struct LogDiskUsage {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    leaves: PathBuf,
}

impl LogDiskUsage {
    /// Creates a handle to the files in the server's data directory and in the leaves directory.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, folder: &Path, leaves_folder: &Path) -> Self {
        Self {
            disk,
            folder: folder.to_owned(),
            leaves: leaves_folder.join(LEAVES_FILE),
        }
    }

    /// Returns the space that the files occupy. They are sparse, so their lengths overstate it.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        let [hashes, search] = [HASHES_FILE, SEARCH_FILE].map(|file| self.folder.join(file));
        let files = [&self.leaves, &hashes, &search];
        // Otherwise, each call would move the runtime's tasks to yet another thread.
        let sizes = without_blocking_other_tasks(|| {
            files.map(|file| self.disk.allocated_bytes(file).unwrap_or(0))
        });
        sizes.into_iter().fold(0, u64::saturating_add)
    }

    /// Returns the log's current size and its growth over the last day, or over the local window if that is shorter.
    pub async fn growth(&self, search: &SearchIndex, leaf_count: u64, now_ms: i64) -> LogGrowth {
        let day = i64::try_from(DAY.as_millis()).unwrap_or(i64::MAX);
        let before = search
            .first_leaf_since(now_ms.saturating_sub(day), leaf_count)
            .await;
        LogGrowth {
            leaves: leaf_count,
            leaves_last_day: leaf_count.saturating_sub(before.unwrap_or(leaf_count)),
            bytes: self.total_bytes(),
            free_bytes: self.disk.space(&self.folder).unwrap_or_default().free_bytes,
        }
    }

    /// The number of leaves at the start of the log for which issuance events have been erased.
    pub fn erased_leaves(&self) -> u64 {
        super::retention::first_unerased_issuance(&*self.disk, &self.folder)
    }
}
