//! Records outside the data directory that a server's cluster exists, so that a lost disk cannot create a second CA.
//!
//! The marker is a file beside the configuration, or a comment in it. It is not a configuration key, because release
//! 0.4 rejects unknown keys. The server edits only a configuration that `mintmark init` generated. The systemd unit,
//! the packages and the Ansible role create the file, which leaves a managed configuration unchanged.

use std::path::{Path, PathBuf};

use mintmark_runtime::disk::Disk;

use super::error::StartError;
use super::identity_files::has_no_membership;
use crate::config::Config;

/// The start of the comment that serves as a marker.
pub const MARKER_COMMENT: &str = "# mintmark:founded";
/// Part of the header that every release of `mintmark init` has written.
const GENERATED_BY_INIT: &str = " by `mintmark init`.";

/// Returns the path of the marker file for a configuration file.
#[must_use]
pub fn marker_file(config_file: &Path) -> PathBuf {
    let mut name = config_file.as_os_str().to_owned();
    name.push(".founded");
    name.into()
}

/// Returns true if this server would create a cluster when it starts without data.
#[must_use]
pub fn is_unprotected(disk: &dyn Disk, config: &Config) -> bool {
    founder_config_file(config).is_some_and(|file| describe_markers(disk, file).is_empty())
}

/// Checks that starting this server would not create its trust domain a second time.
///
/// # Errors
/// Returns [`StartError::AlreadyFounded`] if there is a marker, but no data.
pub fn refuse_second_founding(disk: &dyn Disk, config: &Config) -> Result<(), StartError> {
    let file = founder_config_file(config).filter(|_| has_no_membership(disk, &config.data_dir));
    let markers = file.map_or_else(Vec::new, |file| describe_markers(disk, file));
    if markers.is_empty() {
        return Ok(());
    }
    Err(StartError::AlreadyFounded {
        directory: config.data_dir.clone(),
        evidence: markers.join(" and "),
    })
}

/// Adds the comment to a configuration that `mintmark init` generated. Call it once the cluster exists.
pub(super) fn mark_generated_config(disk: &dyn Disk, config: &Config) {
    let Some(file) = founder_config_file(config) else {
        return;
    };
    let is_generated = has_line(disk, file, |line| {
        line.starts_with('#') && line.contains(GENERATED_BY_INIT)
    });
    if !is_generated || !is_unprotected(disk, config) {
        return;
    }
    let comment =
        format!("\n{MARKER_COMMENT} (keep this line: it prevents a second CA after a lost disk)\n");
    // Under systemd the file is read-only, and the unit creates the marker. `mintmark doctor` reports other failures.
    if let Err(error) = disk.append(file, comment.as_bytes()) {
        tracing::debug!(%error, "cannot add the founding marker to the configuration");
    }
}

/// Returns the configuration file, unless the server finds its cluster through `[join]` or Kubernetes.
fn founder_config_file(config: &Config) -> Option<&Path> {
    let file = config.file.as_deref();
    file.filter(|_| config.join.is_none() && !config.runs_in_stateful_set())
}

fn describe_markers(disk: &dyn Disk, config_file: &Path) -> Vec<String> {
    let file = marker_file(config_file);
    let file = disk
        .is_file(&file)
        .then(|| format!("the file {}", file.display()));
    let comment = has_line(disk, config_file, |line| line.starts_with(MARKER_COMMENT))
        .then(|| format!("the line `{MARKER_COMMENT}` in {}", config_file.display()));
    file.into_iter().chain(comment).collect()
}

fn has_line(disk: &dyn Disk, file: &Path, matches: fn(&str) -> bool) -> bool {
    // A pipe cannot be read a second time.
    disk.is_file(file)
        && disk.read(file).is_ok_and(|text| {
            String::from_utf8_lossy(&text)
                .lines()
                .map(str::trim)
                .any(matches)
        })
}
