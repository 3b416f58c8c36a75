//! Scheduled backups, built on `create` and `names`.
//!
//! The newest backups are retained, and an old one is deleted only after a new one is complete. Clusters can share a
//! directory: another cluster's files are neither counted nor deleted.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_runtime::disk::{Disk, MODE_DIRECTORY};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};

use super::create::BackupSource;
use super::file::{NewBackupFile, PARTIAL_SUFFIX};
use super::names::{BackupNames, LegacyBackups};
use crate::config::BackupConfig;
use crate::job_failures::ServerJob;
use crate::server_context::ServerContext;

/// How often to check whether a backup is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a failed backup.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Creates backups until shutdown. The time of the last backup is read from its name, so the schedule survives
/// restarts.
pub async fn run_scheduled_backups(context: ServerContext, config: BackupConfig) {
    let disk = Arc::clone(&context.host.disk);
    let mut schedule = PeriodicSchedule::new(
        CHECK_INTERVAL,
        LoopWaker::new(),
        context.tasks.cancellation_token(),
    );
    let mut older = LegacyBackups::new(&context);
    while schedule.next().await {
        let node_id = context.keyring.node_id();
        let Some(naming) = context
            .consensus
            .read(|state| BackupNames::for_server(state, node_id))
        else {
            continue;
        };
        let now = context.host.clock.now();
        let made = own(&*disk, &config.dir, &naming, &mut older).await;
        let last = made.last().and_then(|name| naming.parse_time(name));
        if last.is_some_and(|last| last <= now && now.since(last) < config.interval) {
            continue;
        }
        let path = config.dir.join(naming.name_at(now));
        match make(&context, &config, &path).await {
            Ok(()) => {
                tracing::info!(path = %path.display(), "backup made");
                context.job_failures.clear_failure(ServerJob::Backup);
                let made = own(&*disk, &config.dir, &naming, &mut older).await;
                let old = made.len().saturating_sub(config.keep_count);
                let old = made.into_iter().take(old);
                forget(
                    &*disk,
                    &config.dir,
                    old.chain(cut_off(&*disk, &config.dir, &naming)),
                );
            }
            Err(reason) => {
                let path = path.display();
                tracing::warn!(%path, reason, "no backup was made; it is tried again in a minute");
                let why = format!("{path}: {reason}");
                context.job_failures.record_failure(ServerJob::Backup, why);
                tokio::select! {
                    () = tokio::time::sleep(RETRY_DELAY) => {}
                    () = context.tasks.cancellation_token().cancelled_owned() => {}
                }
            }
        }
    }
}

async fn make(context: &ServerContext, config: &BackupConfig, path: &Path) -> Result<(), String> {
    let disk = Arc::clone(&context.host.disk);
    let made = disk.create_dir_all(&config.dir, MODE_DIRECTORY);
    made.map_err(|error| describe_with_causes(&error))?;
    let actor = Actor::server(context.keyring.node_id());
    let source = BackupSource::from(context);
    let pieces = source.create(actor, config.recipients.clone()).await;
    let mut pieces = pieces.map_err(|error| describe_with_causes(&error))?;
    let mut file =
        NewBackupFile::create(disk, path).map_err(|error| describe_with_causes(&error))?;
    while let Some(piece) = pieces.recv().await {
        let piece = piece.map_err(|error| describe_with_causes(&error))?;
        let written = file.write(&piece.data).await;
        written.map_err(|error| describe_with_causes(&error))?;
    }
    file.finish()
        .await
        .map_err(|error| describe_with_causes(&error))
}

/// Lists the names of this cluster's backups, oldest first.
async fn own(
    disk: &dyn Disk,
    folder: &Path,
    naming: &BackupNames,
    older: &mut LegacyBackups,
) -> Vec<String> {
    let mut own = Vec::new();
    for name in disk.list(folder).unwrap_or_default() {
        if naming.belongs_to_cluster(&name) || older.belongs_to_cluster(&name).await {
            own.push(name);
        }
    }
    own.sort_by_key(|name| naming.parse_time(name));
    own
}

/// Lists the partial files left behind when this server was killed during a backup.
fn cut_off<'a>(
    disk: &dyn Disk,
    folder: &Path,
    naming: &'a BackupNames,
) -> impl Iterator<Item = String> + use<'a> {
    let files = disk.list(folder).unwrap_or_default().into_iter();
    files.filter(|file| {
        let name = file.strip_suffix(PARTIAL_SUFFIX);
        name.is_some_and(|name| naming.belongs_to_server(name))
    })
}

fn forget(disk: &dyn Disk, folder: &Path, names: impl Iterator<Item = String>) {
    for name in names {
        let path = folder.join(name);
        if let Err(error) = disk.remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "an old backup cannot be removed");
        }
    }
}
