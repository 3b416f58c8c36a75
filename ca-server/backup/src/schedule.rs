//! Scheduled backups, built on `create` and `names`.
//!
//! The newest backups are retained, and an old one is deleted only after a new one is complete. Clusters can share a
//! directory: another cluster's files are neither counted nor deleted.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mintmark_audit::search::SearchIndex;
use mintmark_runtime::disk::{Disk, MODE_DIRECTORY};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};

use crate::age::AgeRecipient;
use crate::create::BackupSource;
use crate::file::{NewBackupFile, PARTIAL_SUFFIX};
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

/// Creates backups until shutdown. The time of the last backup is derived from its file name, so the schedule persists
/// across restarts.
pub fn run_scheduled_backups(
    source: BackupSource,
    audit_search: SearchIndex,
    job_failures: JobFailures,
    config: BackupConfig,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let disk = Arc::clone(&source.host.disk);
        let mut schedule = PeriodicSchedule::new(
            CHECK_INTERVAL,
            LoopWaker::new(),
            source.tasks.cancellation_token(),
        );
        let mut legacy = LegacyBackups::new(audit_search);
        while schedule.next().await {
            let node_id = source.consensus.node_id();
            let Some(naming) = source
                .consensus
                .read(|state| BackupNames::for_server(state, node_id))
            else {
                continue;
            };
            let now = source.host.clock.now();
            let made = list_backups(&*disk, &config.dir, &naming, &mut legacy).await;
            let last = made.last().and_then(|name| naming.parse_time(name));
            if last.is_some_and(|last| last <= now && now.since(last) < config.interval) {
                continue;
            }
            let path = config.dir.join(naming.name_at(now));
            match write_backup(&source, &config, &path).await {
                Ok(()) => {
                    tracing::info!(path = %path.display(), "backup made");
                    job_failures.clear_failure(ServerJob::Backup);
                    let made = list_backups(&*disk, &config.dir, &naming, &mut legacy).await;
                    let old = made.len().saturating_sub(config.keep_count);
                    let old = made.into_iter().take(old);
                    remove_files(
                        &*disk,
                        &config.dir,
                        old.chain(partial_files(&*disk, &config.dir, &naming)),
                    );
                }
                Err(reason) => {
                    let path = path.display();
                    tracing::warn!(%path, reason, "scheduled backup failed; retrying in a minute");
                    let why = format!("{path}: {reason}");
                    job_failures.record_failure(ServerJob::Backup, why);
                    tokio::select! {
                        () = tokio::time::sleep(RETRY_DELAY) => {}
                        () = source.tasks.cancellation_token().cancelled_owned() => {}
                    }
                }
            }
        }
    })
}

async fn write_backup(
    source: &BackupSource,
    config: &BackupConfig,
    path: &Path,
) -> Result<(), String> {
    let disk = Arc::clone(&source.host.disk);
    let made = disk.create_dir_all(&config.dir, MODE_DIRECTORY);
    made.map_err(|error| describe_with_causes(&error))?;
    let chunks = source
        .create(config.recipients.clone(), |start| source.record(start))
        .await;
    let mut chunks = chunks.map_err(|error| describe_with_causes(&error))?;
    let mut file =
        NewBackupFile::create(disk, path).map_err(|error| describe_with_causes(&error))?;
    while let Some(chunk) = chunks.recv().await {
        let chunk = chunk.map_err(|error| describe_with_causes(&error))?;
        let written = file.write(&chunk.data).await;
        written.map_err(|error| describe_with_causes(&error))?;
    }
    file.finish()
        .await
        .map_err(|error| describe_with_causes(&error))
}

/// Lists the names of this cluster's backups, oldest first.
async fn list_backups(
    disk: &dyn Disk,
    flegacy: &Path,
    naming: &BackupNames,
    legacy: &mut LegacyBackups,
) -> Vec<String> {
    let mut own = Vec::new();
    for name in disk.list(flegacy).unwrap_or_default() {
        if naming.belongs_to_cluster(&name) || legacy.belongs_to_cluster(&name).await {
            own.push(name);
        }
    }
    own.sort_by_key(|name| naming.parse_time(name));
    own
}

/// Lists the partial files left behind when this server was killed during a backup.
fn partial_files<'a>(
    disk: &dyn Disk,
    flegacy: &Path,
    naming: &'a BackupNames,
) -> impl Iterator<Item = String> + use<'a> {
    let files = disk.list(flegacy).unwrap_or_default().into_iter();
    files.filter(|file| {
        let name = file.strip_suffix(PARTIAL_SUFFIX);
        name.is_some_and(|name| naming.belongs_to_server(name))
    })
}

fn remove_files(disk: &dyn Disk, flegacy: &Path, names: impl Iterator<Item = String>) {
    for name in names {
        let path = flegacy.join(name);
        if let Err(error) = disk.remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "failed to remove an old backup");
        }
    }
}
