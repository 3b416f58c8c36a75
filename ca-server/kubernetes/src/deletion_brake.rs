//! Delays mass deletions that could be caused by a faulty list response from the API server.
//!
//! Objects that are missing from a list response are treated as deleted. If suspiciously many are missing, their
//! records are kept until a second list confirms the deletion. Deletions reported explicitly by a watch are never
//! delayed, and no deletion is delayed indefinitely.

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_runtime::sleep::sleep_until_or_forever;
use tokio::time::Instant;

/// Delay between a suspicious list response and the relist that confirms it.
pub const CONFIRMATION_DELAY: Duration = Duration::from_secs(30);
/// A list may delete this many records, or a quarter of all records, without confirmation. These limits match the
/// defaults of `entry apply --prune`.
const UNCONFIRMED_DELETIONS_MAX: usize = 10;

/// The records, identified by `K`, whose deletion awaits confirmation.
#[derive(Debug)]
pub struct DeletionBrake<K> {
    held: BTreeSet<K>,
    confirm_at: Option<Instant>,
    is_confirming: bool,
}

impl<K> Default for DeletionBrake<K> {
    fn default() -> Self {
        Self {
            held: BTreeSet::new(),
            confirm_at: None,
            is_confirming: false,
        }
    }
}

impl<K: Ord> DeletionBrake<K> {
    /// Examines a list that would delete `obsolete` out of `total` records. `what` describes the records in log
    /// messages.
    pub fn check_list(&mut self, obsolete: BTreeSet<K>, total: usize, what: &str) {
        let count = obsolete.len();
        let is_suspicious = count > UNCONFIRMED_DELETIONS_MAX.max(total / 4) || count == total;
        if std::mem::take(&mut self.is_confirming) || count == 0 || !is_suspicious {
            return;
        }
        if self.held.is_empty() {
            self.confirm_at = Instant::now().checked_add(CONFIRMATION_DELAY);
            tracing::warn!(
                what,
                count,
                total,
                delay_seconds = CONFIRMATION_DELAY.as_secs(),
                "a Kubernetes list omitted many objects; deferring their deletion until a second list confirms it"
            );
        }
        self.held.extend(obsolete);
    }

    /// Returns true if this record must not be deleted yet.
    pub fn holds(&self, key: &K) -> bool {
        self.held.contains(key)
    }

    /// Records that an object exists after all.
    pub fn release(&mut self, key: &K) {
        self.held.remove(key);
    }

    /// Waits until held deletions are due. The caller must then list all objects again. Cancel safe.
    pub async fn wait_until_due(&mut self) {
        sleep_until_or_forever(self.confirm_at.filter(|_| !self.held.is_empty())).await;
        self.held.clear();
        self.is_confirming = true;
    }
}
