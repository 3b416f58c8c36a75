//! Explains why a stopped daemon cannot start, if the cause is one that root does not notice: an owner, a mode or a
//! credential that systemd does not load.

use std::path::{Path, PathBuf};

use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_client::shell::quote_path;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;

use super::unit_access::server_unit;
use crate::daemon_state::{DaemonState, chown_command};
use crate::kek_drop_in;

pub struct StartObstacle {
    pub cause: String,
    /// The shell command that removes it.
    pub command: String,
}

/// Combines all obstacles, so that one attempt removes them.
pub fn find(role: DaemonRole, config: &Path, host: &Host) -> Option<StartObstacle> {
    let disk = &*host.disk;
    let mut found = Vec::new();
    if let Some(unit) = server_unit(config) {
        if unit.is_unprivileged() {
            found.extend(
                config
                    .ancestors()
                    .filter_map(|path| closed_path(path, disk)),
            );
        }
        found.extend(unloaded_kek(config, host));
    }
    if let Some(state) = DaemonState::locate(role, config, host) {
        for (path, owner) in state.unprivileged_paths(disk) {
            found.extend(file_of_root(path, disk).map(|file| StartObstacle {
                cause: format!("{} belongs to root", file.display()),
                command: chown_command(path, owner),
            }));
        }
    }
    found.into_iter().reduce(|all, one| StartObstacle {
        cause: format!("{}; {}", all.cause, one.cause),
        command: format!("{} && {}", all.command, one.command),
    })
}

/// Another owner or group is deliberate, and the unit may have been given access to it.
fn closed_path(path: &Path, disk: &dyn Disk) -> Option<StartObstacle> {
    let owner = disk.owner(path).ok()?;
    let mode = disk.permission_bits(path).ok()?;
    let (bit, letter) = if disk.is_file(path) {
        (0o004, 'r')
    } else {
        (0o001, 'x')
    };
    (owner.uid == 0 && owner.gid == 0 && mode & bit == 0).then(|| StartObstacle {
        cause: format!(
            "{} has mode {mode:o}, but the server does not run as root",
            path.display()
        ),
        command: format!("chmod o+{letter} {}", quote_path(path)),
    })
}

fn unloaded_kek(config: &Path, host: &Host) -> Option<StartObstacle> {
    let config = ca_server::app::load_file(host, config).ok()?;
    let is_used = config.kek.credential_name() == Some(kek_drop_in::CREDENTIAL);
    (is_used && kek_drop_in::is_missing()).then(|| StartObstacle {
        cause: "systemd before version 251 needs a drop-in to find the key-encryption key"
            .to_owned(),
        command: kek_drop_in::INSTALL_COMMAND.to_owned(),
    })
}

/// Searches recursively, without following links.
fn file_of_root(path: &Path, disk: &dyn Disk) -> Option<PathBuf> {
    if disk.link_target(path).ok()?.is_some() {
        return None;
    }
    if disk.is_file(path) {
        return (disk.owner(path).ok()?.uid == 0).then(|| path.to_owned());
    }
    disk.list(path)
        .ok()?
        .iter()
        .find_map(|name| file_of_root(&path.join(name), disk))
}
