//! Opens the archive that a cluster writes to a directory or a bucket. This module does not verify the content.

use std::path::Path;

use mintmark_archive::layout::{CHECKPOINTS, CLUSTER, DESCRIPTION, log_name};
use mintmark_archive::{ArchiveConfig, ArchiveError, ArchiveUrl, ArchivedLog};
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_runtime::host::Host;

/// The files that identify an archive and one of its logs. A copy has neither.
const IDENTITY_FILES: [&str; 2] = [CLUSTER, DESCRIPTION];

/// Parses a path, a `file://` URL or an `s3://` URL.
pub(crate) fn parse_location(location: &str) -> Result<ArchiveUrl, Failure> {
    if !location.contains("://") {
        return Ok(ArchiveUrl::Directory(location.into()));
    }
    location.parse::<ArchiveUrl>().map_err(|error| {
        Failure::new(code::LOG_URL_INVALID, "the log's URL is invalid")
            .with_cause(&error)
            .with_next_step(
                "use a directory, file:///PATH, s3://BUCKET/PREFIX or https://HOST/PATH",
            )
    })
}

pub(crate) fn is_archive(directory: &Path, host: &Host) -> bool {
    IDENTITY_FILES
        .iter()
        .any(|name| host.disk.is_file(&directory.join(name)))
        || host
            .disk
            .exists(&directory.join(CHECKPOINTS))
            .unwrap_or(false)
}

/// Opens the log at `url`. If `url` is a whole archive, `origin` selects one of its logs.
pub(crate) async fn open_archive(
    mut url: ArchiveUrl,
    origin: &str,
    host: &Host,
) -> Result<ArchivedLog, Failure> {
    // The logs of earlier epochs are in the parent directory, which a relative path may not name.
    if let ArchiveUrl::Directory(path) = &mut url
        && let Ok(absolute) = std::path::absolute(&*path)
    {
        *path = absolute;
    }
    let (location, log) = (url.to_string(), log_name(origin));
    let failed = |error| match error {
        ArchiveError::Store(error) => unreachable_error(&location, &error),
        error => Failure::new(code::LOG_MISSING, format!("{location} has no archived log"))
            .with_cause(&error)
            .with_next_step(
                "use the `url` in the `[audit.archive]` table of the servers' configuration",
            ),
    };
    if location.trim_end_matches('/').rsplit('/').next() != Some(log) {
        let store = mintmark_archive::open(host, &ArchiveConfig::from_url(url.clone()));
        let store = store.map_err(|error| unreachable_error(&location, &error))?;
        match ArchivedLog::open(store, Some(log)).await {
            // The key may be that of another epoch, which the verification of the checkpoint explains.
            Err(ArchiveError::NoLog(_)) => {}
            opened => return opened.map_err(failed),
        }
    }
    ArchivedLog::open_url(host, url).await.map_err(failed)
}

pub(crate) fn unreachable_error(location: &str, cause: &dyn std::error::Error) -> Failure {
    let what = format!("cannot read the archive at {location}");
    Failure::new(code::LOG_UNAVAILABLE, what).with_cause(cause).with_next_step(
        "check your permissions, then try again; for a bucket, also check AWS_REGION and AWS_ENDPOINT_URL",
    )
}
