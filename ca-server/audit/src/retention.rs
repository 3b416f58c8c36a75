//! Erases the contents of audit events after their retention period (`mintmark_state::erased`).
//!
//! Each leaf's hash is kept, so the tree can still be verified. A leaf is not erased until every sink and every other
//! server has received it. Retention periods are cluster settings and are measured against the cluster's command time,
//! so an incorrect clock on one server cannot cause erasure.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mintmark_consensus::Consensus;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::state::v1::Settings;
use mintmark_records::leaf::ACTION_AUDIT_DROP;
use mintmark_runtime::disk::{Disk, MODE_SECRET};
use mintmark_runtime::task::periodic::PeriodicSchedule;
use mintmark_state::DECISION_DENIED;
use mintmark_state::erased::erase_leaf_content;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::search::{SearchError, SearchIndex};
use super::sink::DeliveryProgress;
use super::tail::{
    CHUNK_BYTES_MAX, CHUNK_LEAVES_MAX, CommittedLeaves, LeavesError, read_when_stored,
};

/// How often to look for leaves to erase.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Number of consecutive blocked runs before warning that another server is blocking erasure. This gives a newly
/// started server time to report its progress.
const BLOCKED_ROUNDS_BEFORE_LOGGING: u32 = 30;
/// Pause between chunks, to leave disk bandwidth for other work.
const CHUNK_PAUSE: Duration = Duration::from_millis(20);
const PROGRESS_FILE: &str = "erased.json";

/// The category of an event that determines its retention period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RetentionClass {
    /// An SVID was issued.
    Issuances,
    /// A request was denied.
    Denials,
    /// Any other change.
    Changes,
}

impl RetentionClass {
    pub const ALL: [Self; 3] = [Self::Issuances, Self::Denials, Self::Changes];

    /// Classifies a leaf.
    #[must_use]
    pub fn from_leaf(leaf: &Leaf) -> Self {
        if leaf.decision == DECISION_DENIED {
            Self::Denials
        } else if leaf.issuance.is_some() {
            Self::Issuances
        } else {
            Self::Changes
        }
    }

    /// Returns the class's retention period, or `None` to keep events forever.
    #[must_use]
    pub fn retention_period(self, settings: &Settings) -> Option<Duration> {
        let seconds = match self {
            Self::Issuances => settings.keep_issuances_seconds,
            Self::Denials => settings.keep_denials_seconds,
            Self::Changes => settings.keep_changes_seconds,
        };
        (seconds != 0).then(|| Duration::from_secs(seconds))
    }
}

/// An error erasing events.
#[derive(Debug, Error)]
pub enum RetentionError {
    /// The leaves cannot be read or written.
    #[error("cannot read or write audit events")]
    Leaves(#[from] LeavesError),
    /// The search index failed.
    #[error("the search index is unavailable")]
    Search(#[from] SearchError),
    /// The progress file cannot be written.
    #[error("cannot write {path}")]
    ProgressFileWrite {
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

/// The persisted progress of erasure.
#[derive(Debug, Default, Serialize, Deserialize)]
struct ErasureProgress {
    /// For each class, the first leaf that has not been examined.
    #[serde(flatten)]
    next: BTreeMap<RetentionClass, u64>,
    /// For each class, the first erased leaf whose search segment has not been rebuilt.
    #[serde(default)]
    still_indexed: BTreeMap<RetentionClass, u64>,
}

/// Result of one erasure run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ErasureResult {
    /// Number of leaves erased.
    pub count: u64,
    /// Whether additional leaves were due for erasure but are still needed by other servers.
    pub is_blocked_by_peers: bool,
}

/// The retention job of one server.
#[derive(Debug, Clone)]
pub struct RetentionJob {
    pub(super) leaves: Arc<dyn CommittedLeaves>,
    pub(super) search: SearchIndex,
    pub(super) delivery_progress: DeliveryProgress,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) folder: PathBuf,
}

impl RetentionJob {
    /// Periodically applies the retention settings.
    pub async fn run(self, consensus: Consensus, mut schedule: PeriodicSchedule) {
        let mut rounds_waited = 0_u32;
        while schedule.next().await {
            let needed = consensus.first_needed_leaf(self.delivery_progress.first_undelivered());
            let (needed, by) = needed.map_or((u64::MAX, None), |(leaf, by)| (leaf, Some(by)));
            let read = consensus.read(|state| {
                let settings = state.settings().cloned();
                settings.map(|settings| (settings, state.last_command_time().unix_millis()))
            });
            let Some((settings, now)) = read else {
                continue;
            };
            match self.erase(&settings, now, needed).await {
                Ok(ErasureResult {
                    count,
                    is_blocked_by_peers: is_waiting,
                }) => {
                    if count > 0 {
                        tracing::info!(count, "erased audit events past their retention period");
                    }
                    rounds_waited = match is_waiting {
                        true => rounds_waited.saturating_add(1),
                        false => 0,
                    };
                    if rounds_waited == BLOCKED_ROUNDS_BEFORE_LOGGING {
                        tracing::warn!(
                            first = needed,
                            server = by,
                            "expired audit events are not erased yet, because another server or one of its audit \
                             sinks still needs them; if `mintmark cluster status` shows that server as \
                             reachable, check its log"
                        );
                    }
                }
                Err(error) => tracing::warn!(
                    error = %mintmark_runtime::error_text::describe_with_causes(&error),
                    "failed to erase expired audit events; retrying"
                ),
            }
        }
    }

    /// Erases the expired leaves before `first_needed_index`, the first leaf that other servers still need.
    ///
    /// # Errors
    /// If the disk fails, or leaves are missing.
    pub async fn erase(
        &self,
        settings: &Settings,
        now_ms: i64,
        first_needed_index: u64,
    ) -> Result<ErasureResult, RetentionError> {
        let mut erased = ErasureResult::default();
        for class in RetentionClass::ALL {
            let Some(kept_for) = class.retention_period(settings) else {
                continue;
            };
            let kept_ms = i64::try_from(kept_for.as_millis()).unwrap_or(i64::MAX);
            let over = now_ms.saturating_sub(kept_ms);
            let of_class = self.erase_class(class, over, first_needed_index).await?;
            erased.count = erased.count.saturating_add(of_class.count);
            erased.is_blocked_by_peers |= of_class.is_blocked_by_peers;
        }
        Ok(erased)
    }

    /// Erases the leaves of a class that are older than `over`.
    async fn erase_class(
        &self,
        class: RetentionClass,
        over: i64,
        needed: u64,
    ) -> Result<ErasureResult, RetentionError> {
        let mut progress = self.progress();
        let start = progress.next.get(&class).copied().unwrap_or_default();
        let start = start.max(self.leaves.first_local());
        let size = self.leaves.head().size;
        let end = self.search.first_leaf_since(over, size).await?;
        let is_waiting = start.max(needed) < end;
        let end = end
            .min(self.delivery_progress.first_undelivered())
            .min(needed);
        let mut next = start;
        let mut erased = 0_u64;
        while next < end {
            let chunk_end = end.min(next.saturating_add(CHUNK_LEAVES_MAX));
            let read = read_when_stored(&*self.leaves, next, chunk_end, CHUNK_BYTES_MAX).await?;
            let left = (next..).zip(&read).filter_map(|(index, stored)| {
                let leaf = Leaf::decode(&**stored).ok()?;
                let is_over = RetentionClass::from_leaf(&leaf) == class && leaf.time_ms < over;
                // Verifiers accept a log without its first events only if it records the drop.
                (is_over && leaf.action != ACTION_AUDIT_DROP)
                    .then(|| erase_leaf_content(stored))?
                    .map(|left| (index, Bytes::from(left)))
            });
            let left: Vec<(u64, Bytes)> = left.collect();
            erased = erased.saturating_add(left.len() as u64);
            if let Some((first, _)) = left.first() {
                if let Entry::Vacant(place) = progress.still_indexed.entry(class) {
                    // Persist the index before erasing, so that it survives a crash.
                    place.insert(*first);
                    self.note(&progress)?;
                }
                self.leaves.replace(left).await?;
            }
            next = next.saturating_add(read.len() as u64);
            progress.next.insert(class, next);
            self.note(&progress)?;
            tokio::time::sleep(CHUNK_PAUSE).await;
        }
        if let Some(first) = progress.still_indexed.remove(&class) {
            // Rebuild the index of these leaves, so that it no longer contains erased terms.
            let done = self.search.reindex_erased(first..next).await?;
            if done < next {
                progress.still_indexed.insert(class, done);
            }
            if done > first {
                self.note(&progress)?;
            }
        }
        Ok(ErasureResult {
            count: erased,
            is_blocked_by_peers: is_waiting,
        })
    }

    fn progress(&self) -> ErasureProgress {
        read_progress(&*self.disk, &self.folder)
    }

    fn note(&self, progress: &ErasureProgress) -> Result<(), RetentionError> {
        let path = self.path();
        let text = serde_json::to_vec(progress).unwrap_or_default();
        let written = self.disk.write_atomic(&path, &text, MODE_SECRET);
        written.map_err(|source| RetentionError::ProgressFileWrite { path, source })
    }

    fn path(&self) -> PathBuf {
        self.folder.join(Path::new(PROGRESS_FILE))
    }
}

fn read_progress(disk: &dyn Disk, folder: &Path) -> ErasureProgress {
    let read = disk.read(&folder.join(PROGRESS_FILE));
    read.ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default()
}

/// The index below which this server has erased all issuance events.
pub fn first_unerased_issuance(disk: &dyn Disk, folder: &Path) -> u64 {
    let next = read_progress(disk, folder).next;
    next.get(&RetentionClass::Issuances).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests;
