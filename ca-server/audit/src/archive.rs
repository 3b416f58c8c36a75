//! Copies the audit log to its archive, and releases the events that are older than the servers' window.
//!
//! Only the leader writes. The content of an object depends only on the log, so a deposed leader's late write is
//! harmless, and its successor verifies what it finds. Neither start-up nor issuance waits for the archive.

mod deletion;
mod expiry;
mod health;
mod indexing;
mod job;
mod metrics;
mod other_logs;
mod ownership;
mod progress;
mod release;
mod round;
mod scrub;
#[cfg(test)]
mod tests;
mod upload;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mintmark_archive::{ArchiveConfig, ArchiveError, ArchiveUrl, ObjectError, ObjectStore};
use mintmark_consensus::Consensus;
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::Host;
use mintmark_runtime::task::Tasks;
use mintmark_state::DAMAGED_OBJECTS_MAX;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::job::ArchiveJob;
pub use self::metrics::ArchiveMetrics;
use self::metrics::CountingStore;
use crate::AuditLog;

/// This server's access to the archive. The default means that none is configured. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct Archive {
    store: Option<Arc<CountingStore>>,
    url: Arc<str>,
    interval: Duration,
    is_read_only: bool,
    /// The archive's directory and the data directory, unless the archive is a bucket.
    directories: Option<[PathBuf; 2]>,
    status: Arc<Mutex<ArchiveStatus>>,
    read_failed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct ArchiveStatus {
    /// The latest failure, and the time of the first in its series.
    problem: Option<(String, Timestamp)>,
    release_blocked_by: String,
    /// Objects that a read found damaged, until the damage is recorded or refuted.
    suspects: BTreeSet<String>,
    /// Makes the job check the archive even if the log is idle.
    has_failed_read: bool,
    leader: LeaderFindings,
}

/// See `AuditArchiveHealth`.
#[derive(Debug, Clone, Default)]
struct LeaderFindings {
    deletion_problem: String,
    withheld_log: String,
    /// The time of its last event, and its name.
    foreign_log: Option<(i64, String)>,
    is_on_data_volume: bool,
}

impl Archive {
    #[must_use]
    pub fn new(store: Arc<dyn ObjectStore>, url: String, interval: Duration) -> Self {
        Self {
            store: Some(Arc::new(CountingStore::new(store))),
            url: url.into(),
            interval,
            ..Self::default()
        }
    }

    /// # Errors
    /// If the configuration is invalid. The store is not contacted.
    pub fn open(
        host: &Host,
        config: Option<&ArchiveConfig>,
        data_dir: &Path,
    ) -> Result<Self, ObjectError> {
        let Some(config) = config else {
            return Ok(Self::default());
        };
        let store = mintmark_archive::open(host, config)?;
        Ok(Self {
            is_read_only: config.read_only,
            directories: match &config.url {
                ArchiveUrl::Directory(root) => Some([root.clone(), data_dir.to_owned()]),
                ArchiveUrl::S3 { .. } => None,
            },
            ..Self::new(store, config.url.to_string(), config.interval)
        })
    }

    #[must_use]
    pub fn store(&self) -> Option<Arc<dyn ObjectStore>> {
        let store: Arc<CountingStore> = self.store.clone()?;
        Some(store)
    }

    pub(crate) fn wake_job(&self) {
        self.read_failed.notify_one();
    }

    /// Reports a failed read, so that the job investigates it.
    pub fn report(&self, error: &ArchiveError) {
        let mut status = self.status.lock();
        status.has_failed_read = true;
        self.read_failed.notify_one();
        if status.suspects.len() < DAMAGED_OBJECTS_MAX {
            status
                .suspects
                .extend(error.damaged_path().map(str::to_owned));
        }
    }
}

impl AuditLog {
    #[must_use]
    pub fn with_archive(self, archive: Archive) -> Self {
        Self { archive, ..self }
    }

    /// Starts archiving and releasing events. Call it after all sinks have started.
    pub fn start_archive(&self, host: &Host, consensus: Consensus, tasks: &Tasks) {
        let job = Arc::new(ArchiveJob::new(host, consensus, self));
        let shutdown = tasks.cancellation_token();
        tasks.spawn_supervised("audit archive", move || async move {
            shutdown
                .run_until_cancelled(Box::pin(job.restarted().run()))
                .await;
        });
    }
}
