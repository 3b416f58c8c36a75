//! The job that creates scheduled backups.
//!
//! The cluster records a backup as complete only after its file is durable. The schedule is derived from the files, so
//! it persists across restarts, and servers that share a directory share one schedule.

mod directory;
mod report;
mod retention;
mod store;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mintmark_audit::search::SearchIndex;
use mintmark_consensus::ClockState;
use mintmark_proto::code;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use mintmark_signer::KeyringError;
use thiserror::Error;

use self::directory::BackupDirectory;
pub use self::report::BackupMetrics;
use self::store::{BackupStore, Tick};
use crate::age::AgeRecipient;
use crate::create::{BackupSource, CreateBackupError};
use crate::names::{BackupNames, LegacyBackups};

/// Settings for scheduled backups.
#[derive(Debug, Clone)]
pub struct BackupConfig {
    pub dir: PathBuf,
    pub interval: Duration,
    /// Number of backups to keep.
    pub keep_count: usize,
    /// Recipients that backups are encrypted for.
    pub recipients: Vec<AgeRecipient>,
}

/// How often to check whether a backup is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a failed backup.
const RETRY_DELAY: Duration = Duration::from_secs(60);

#[derive(Debug, Error)]
enum ScheduleError {
    #[error(transparent)]
    Storage(#[from] io::Error),
    #[error("{}: the server could not complete it", code::BACKUP)]
    Source(#[from] CreateBackupError),
    #[error(
        "{}: the server could not complete it: its clock differs from those of the other servers",
        code::BACKUP
    )]
    ClockSkew,
}

impl ScheduleError {
    /// Returns true if the server has yet to unseal, join or find a leader. This is normal at startup, and has its own
    /// finding if it lasts. The alert for overdue backups still fires.
    fn is_waiting_for_server(&self, has_leader: bool) -> bool {
        match self {
            Self::Source(CreateBackupError::Keyring(error)) => {
                error.is_sealed() || matches!(error, KeyringError::NoWrappedDataKey)
            }
            Self::Source(CreateBackupError::RecordInAuditLog(_)) => !has_leader,
            _ => false,
        }
    }
}

/// The job that creates a server's scheduled backups.
#[derive(Debug, Clone)]
pub struct BackupScheduler {
    pub source: BackupSource,
    pub audit_search: SearchIndex,
    pub job_failures: JobFailures,
    pub metrics: BackupMetrics,
    pub config: BackupConfig,
    pub data_dir: PathBuf,
}

impl BackupScheduler {
    /// Creates backups until shutdown.
    pub fn run(self) -> BoxFuture<'static, ()> {
        self.metrics.start(self.config.interval);
        Box::pin(async move {
            let stop = self.source.tasks.cancellation_token();
            stop.run_until_cancelled(Box::pin(self.follow_schedule()))
                .await;
        })
    }

    async fn follow_schedule(&self) {
        let directory = BackupDirectory {
            disk: Arc::clone(&self.source.host.disk),
            path: self.config.dir.clone(),
            data_dir: self.data_dir.clone(),
        };
        let legacy = LegacyBackups::new(self.audit_search.clone());
        let mut store = BackupStore::new(self.config.clone(), directory, Some(legacy));
        let stop = self.source.tasks.cancellation_token();
        let mut schedule = PeriodicSchedule::new(CHECK_INTERVAL, LoopWaker::new(), stop);
        let mut is_unrecorded = false;
        while schedule.next().await {
            let Some(tick) = self.tick() else { continue };
            if self.metrics.is_pending() {
                // The forecast must not wait for the first backup, or for a hung mount. The pass below reports errors.
                let _ = tokio::time::timeout(CHECK_INTERVAL, store.refresh(&tick)).await;
                self.metrics.update(&store);
            }
            let has_leader = self.source.consensus.leader().is_some();
            let result = tokio::select! {
                biased;
                result = Box::pin(self.back_up_if_due(&mut store, &tick, &mut is_unrecorded)) => result,
                never = self.report_stall() => match never {},
            };
            self.metrics.update(&store);
            report::report_problems(&store, self.source.host.clock.now(), &self.job_failures);
            let Err(error) = result else {
                self.job_failures.clear_failure(ServerJob::Backup);
                continue;
            };
            if error.is_waiting_for_server(has_leader) {
                continue;
            }
            let mut reason = describe_with_causes(&error);
            if matches!(error, ScheduleError::Storage(_)) {
                reason = format!("{}: {reason}", self.config.dir.display());
            }
            tracing::warn!(reason, "scheduled backup failed; retrying in a minute");
            self.job_failures.record_failure(ServerJob::Backup, reason);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns `None` before the cluster is initialized.
    fn tick(&self) -> Option<Tick> {
        let node_id = self.source.consensus.node_id();
        self.source.consensus.read(|state| {
            Some(Tick {
                naming: BackupNames::for_server(state, node_id)?,
                now: self.source.host.clock.now(),
                cluster_time: state.last_command_time(),
            })
        })
    }

    /// `is_unrecorded` is true while the completion of a durable backup has not been committed.
    async fn back_up_if_due(
        &self,
        store: &mut BackupStore,
        tick: &Tick,
        is_unrecorded: &mut bool,
    ) -> Result<(), ScheduleError> {
        let (source, recipients) = (&self.source, &self.config.recipients);
        let start = Box::pin(async {
            // In a shared directory, each server would find the other's last backup misdated, and write the next at once.
            if matches!(source.consensus.check_clock(), ClockState::Skewed(_)) {
                return Err(ScheduleError::ClockSkew);
            }
            Ok(source
                .create(recipients.clone(), |start| source.record(start))
                .await?)
        });
        *is_unrecorded |= store.maintain(tick, start).await?;
        if *is_unrecorded {
            source.record_completion(recipients).await?;
            *is_unrecorded = false;
        }
        Ok(())
    }

    /// Reports a backup that is still running when the next one is overdue, as on a hung network mount.
    async fn report_stall(&self) -> std::convert::Infallible {
        let limit = self.config.interval.saturating_add(RETRY_DELAY);
        tokio::time::sleep(limit).await;
        let reason = format!(
            "{}: still not written after {} s",
            self.config.dir.display(),
            limit.as_secs()
        );
        self.job_failures.record_failure(ServerJob::Backup, reason);
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests;
