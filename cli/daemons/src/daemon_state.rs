//! A daemon's data and key directories, and the user that they belong to.

use std::path::{Path, PathBuf};

use ca_server::config::sinks::SinkTarget;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::{DaemonRole, is_systemd_service};
use mintmark_client::installation::DaemonPaths;
use mintmark_client::notice::print_note;
use mintmark_client::shell::quote_path;
use mintmark_runtime::disk::{Disk, FileOwner};
use mintmark_runtime::host::Host;

pub struct DaemonState {
    role: DaemonRole,
    data_dir: PathBuf,
    keys_dir: PathBuf,
    /// The files of audit sinks, with their cursors and locks.
    sink_files: Vec<PathBuf>,
}

impl DaemonState {
    /// Returns `None` unless the configuration is a valid, regular file.
    pub fn locate(role: DaemonRole, config: &Path, host: &Host) -> Option<Self> {
        // A pipe cannot be read twice.
        if !host.disk.is_file(config) {
            return None;
        }
        let state = |data_dir, keys_dir, sink_files| Self {
            role,
            data_dir,
            keys_dir,
            sink_files,
        };
        Some(match role {
            DaemonRole::Server => {
                let config = ca_server::app::load_file(host, config).ok()?;
                let sink_files = config
                    .sinks
                    .iter()
                    .filter_map(|sink| match &sink.target {
                        SinkTarget::File(file) => Some(file),
                        _ => None,
                    })
                    .flat_map(|file| {
                        ["", "cursor", "lock"].map(|suffix| file.with_added_extension(suffix))
                    })
                    .collect();
                state(config.data_dir, config.keys_dir, sink_files)
            }
            DaemonRole::Agent => {
                let config = node_agent::config::load(&*host.disk, config).ok()?;
                state(config.data_dir, config.keys_dir, Vec::new())
            }
        })
    }

    pub fn has_joined(&self, disk: &dyn Disk) -> bool {
        match self.role {
            DaemonRole::Server => ca_server::app::was_admitted(disk, &self.data_dir),
            DaemonRole::Agent => disk.is_file(&self.data_dir.join("agent.json")),
        }
    }

    /// Returns the directories of the daemon's user, and the sink files in such directories, or none if that is root.
    ///
    /// The lock file identifies the user, because it is never replaced. A directory does not: a daemon may always run as
    /// root in another user's volume.
    pub fn unprivileged_paths(&self, disk: &dyn Disk) -> Vec<(&Path, FileOwner)> {
        let lock = self.data_dir.join(match self.role {
            DaemonRole::Server => "server.lock",
            DaemonRole::Agent => "lock",
        });
        let user = disk.owner(&lock).map_or(0, |owner| owner.uid);
        let sink_files = self
            .sink_files
            .iter()
            .filter(|file| disk.is_file(file))
            .filter_map(|file| Some((file.as_path(), disk.owner(file.parent()?).ok()?)));
        [self.data_dir.as_path(), self.keys_dir.as_path()]
            .into_iter()
            .filter_map(|directory| Some((directory, disk.owner(directory).ok()?)))
            .chain(sink_files)
            .filter(|(_, owner)| user != 0 && owner.uid == user)
            .collect()
    }

    /// Returns the files that root has written to the daemon's user.
    pub fn restore_owner(&self, disk: &dyn Disk) {
        for (path, owner) in self.unprivileged_paths(disk) {
            if let Err(error) = disk.change_owner(path, owner) {
                print_note(&format!(
                    "warning: cannot return the files to the {}'s user: {error}. Run `{}`",
                    self.role.name(),
                    chown_command(path, owner)
                ));
            }
        }
    }
}

pub fn chown_command(path: &Path, owner: FileOwner) -> String {
    format!("chown -R {}:{} {}", owner.uid, owner.gid, quote_path(path))
}

/// Describes how to set a daemon aside, so that `init` creates a new one. Nothing is deleted.
pub fn start_over_advice(role: DaemonRole, paths: &DaemonPaths, context: &Context) -> String {
    let config = &paths.config;
    let files: Vec<String> = DaemonState::locate(role, config, &context.host)
        .into_iter()
        .flat_map(|state| [state.keys_dir, state.data_dir])
        .chain([
            config.clone(),
            ca_server::app::founding_marker::marker_file(config),
        ])
        .filter(|path| context.host.disk.exists(path).unwrap_or(false))
        .map(|path| quote_path(&path))
        .collect();
    let old = quote_path(&paths.state_dir.join("old-XXXXXX"));
    let set_aside = format!("mv {} \"$(mktemp -d {old})\"", files.join(" "));
    let stop = role.stop_command(config);
    let steps = if is_systemd_service(config) {
        format!("run `{stop} && {set_aside}`")
    } else {
        format!("{stop}, run `{set_aside}`")
    };
    format!(
        "to start over without this {}'s keys and data, {steps}, then rerun the command",
        role.name()
    )
}
