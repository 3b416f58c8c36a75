//! Reads the lost period from the audit archive that `--audit` names.

use std::path::Path;
use std::sync::Arc;

use mintmark_archive::{ArchiveConfig, ArchiveError, ArchiveUrl, ObjectStore};
use mintmark_backup::restore::archive::{
    ArchivedEvents, LogChoice, ReadArchiveError, read_archive,
};
use mintmark_backup::restore::log_copy::{KnownLeaf, LogCopyError, LostPeriod};
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::LogInfo;
use mintmark_state::State;

use super::server_leaves::ServerLeafReader;

/// Returns `None` if `source` is not a URL. A URL within the configured archive uses its endpoint, region and CA file.
pub fn open(
    source: &Path,
    configured: Option<&ArchiveConfig>,
    context: &Context,
) -> Result<Option<Arc<dyn ObjectStore>>, Failure> {
    let Some(text) = source.to_str().filter(|text| text.contains("://")) else {
        return Ok(None);
    };
    let url = text.parse::<ArchiveUrl>().map_err(|error| {
        Failure::new(
            code::LOG_COPY_UNUSABLE,
            format!("{text} is not an archive URL"),
        )
        .with_cause(&error)
        .with_next_step("specify the `url` of [audit.archive] in the servers' configuration")
    })?;
    let config = match configured.filter(|config| source.starts_with(config.url.to_string())) {
        Some(config) => ArchiveConfig {
            url,
            ..config.clone()
        },
        None => ArchiveConfig::from_url(url),
    };
    let store = mintmark_archive::open(&context.host, &config);
    store.map(Some).map_err(|error| failure(error.into()))
}

/// Reads the events that the state of a backup or of a stopped server lacks.
pub async fn read_after_state(
    store: &Arc<dyn ObjectStore>,
    state: &State,
    choice: LogChoice<'_>,
    now: Timestamp,
) -> Result<LostPeriod, Failure> {
    let read = read_archive(store, state, choice, now)
        .await
        .map_err(failure)?;
    for warning in &read.warnings {
        print_note(&format!("warning: {warning}"));
    }
    if !read.later_logs.is_empty() {
        print_note(&format!(
            "the archive also has logs that earlier restores started ({}). Their revocations are included, although \
             their keys cannot be verified. To exclude one, add --exclude-log LOG",
            read.later_logs.join(", "),
        ));
    }
    Ok(read.period)
}

/// Reads the events that a running server lacks. It has appended other events since it was rolled back, so this
/// bisects for the first difference.
pub async fn read_after_fork(
    store: &Arc<dyn ObjectStore>,
    log: &LogInfo,
    server: &mut ServerLeafReader,
) -> Result<LostPeriod, Failure> {
    let archive = ArchivedEvents::open(store, &log.vkey)
        .await
        .map_err(failure)?;
    if let Some(warning) = &archive.warning {
        print_note(&format!("warning: {warning}"));
    }
    let mut range = log.first_local..log.size.min(archive.size());
    while !range.is_empty() {
        let middle = range.start.midpoint(range.end);
        let archived = archive.get(middle).await.map_err(failure)?;
        if server.get(middle).await? == Some(KnownLeaf::from(archived)) {
            range.start = middle.saturating_add(1);
        } else {
            range.end = middle;
        }
    }
    archive.read_from(range.end).await.map_err(failure)
}

fn failure(error: ReadArchiveError) -> Failure {
    let next_step: &str = match &error {
        ReadArchiveError::ConcurrentLog { log, .. } => &format!(
            "if it is, add `--exclude-log {log}`; to reapply its bans and deletions, add `--include-log {log}`"
        ),
        ReadArchiveError::Archive(ArchiveError::Store(_) | ArchiveError::NoLog(_)) => {
            "check the URL and this host's access to the archive, and rerun the command"
        }
        ReadArchiveError::Archive(_) => {
            "restore the object from a replica or an earlier version, specify a sink's file instead, or accept the \
             loss with --accept-lost-denials"
        }
        ReadArchiveError::LaterLog { log, .. } => &format!(
            "repair that log, or accept the loss of its revocations with `--exclude-log {log}`"
        ),
        ReadArchiveError::Copy(LogCopyError::TooOld { .. }) => {
            "the archive has no later changes: specify a sink's file, or continue with --accept-lost-denials"
        }
        _ => "specify a sink's file instead, or accept the loss with --accept-lost-denials",
    };
    let what = "cannot determine the later changes from the audit archive";
    Failure::new(code::LOG_COPY_UNUSABLE, what)
        .with_cause(&error)
        .with_next_step(next_step)
}
