//! The file locations of installed daemons. A server and an agent on one machine use separate paths.
//!
//! The units in `deploy/systemd` and `docs/configuration.md` must use the same paths.

use std::path::{Path, PathBuf};

use mintmark_runtime::disk::Disk;

/// Admin socket of an installed server.
pub const DEFAULT_SERVER_SOCKET: &str = "/run/mintmark/server/admin.sock";
/// Admin socket of an installed agent.
pub const DEFAULT_AGENT_SOCKET: &str = "/run/mintmark/agent/admin.sock";
/// Workload API address of an installed agent.
pub const DEFAULT_WORKLOAD_SOCKET: &str = "unix:///run/mintmark/agent/public/api.sock";

/// A system-wide installation, or one under a custom directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Installation(Option<PathBuf>);

/// The files of one daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DaemonPaths {
    pub config: PathBuf,
    /// Directory that contains all of the daemon's state.
    pub state_dir: PathBuf,
    pub admin_socket: PathBuf,
}

impl DaemonPaths {
    /// Returns the data directory, which contains no keys and is safe to copy.
    pub fn data_dir(&self) -> PathBuf {
        self.state_dir.join("data")
    }

    pub fn keys_dir(&self) -> PathBuf {
        self.state_dir.join("keys")
    }

    pub fn join_token_file(&self) -> PathBuf {
        self.state_dir.join("join-token")
    }

    /// Returns the log file used when there is no service manager.
    pub fn log_file(&self) -> PathBuf {
        self.state_dir.join("log")
    }
}

impl Installation {
    /// Creates an installation under `directory`, or the system-wide installation if `directory` is `None`.
    pub fn new(directory: Option<&Path>) -> Self {
        Self(directory.map(|own| std::path::absolute(own).unwrap_or_else(|_| own.to_owned())))
    }

    /// Returns the installation that `mintmark init` created in a directory, if any.
    pub fn find(directory: &Path, disk: &dyn Disk) -> Option<Self> {
        let here = Self::new(Some(directory));
        let configs = [here.server_paths().config, here.agent_paths().config];
        let is_there = configs
            .iter()
            .any(|config| disk.exists(config).unwrap_or(false));
        is_there.then_some(here)
    }

    /// Returns the custom directory, if any.
    pub fn directory(&self) -> Option<&Path> {
        self.0.as_deref()
    }

    pub fn server_paths(&self) -> DaemonPaths {
        match &self.0 {
            Some(own) => DaemonPaths {
                config: own.join("server.toml"),
                state_dir: own.join("server"),
                admin_socket: own.join("server/admin.sock"),
            },
            None => DaemonPaths {
                config: "/etc/mintmark/server.toml".into(),
                state_dir: "/var/lib/mintmark".into(),
                admin_socket: DEFAULT_SERVER_SOCKET.into(),
            },
        }
    }

    pub fn agent_paths(&self) -> DaemonPaths {
        match &self.0 {
            Some(own) => DaemonPaths {
                config: own.join("agent.toml"),
                state_dir: own.join("agent"),
                admin_socket: own.join("agent/admin.sock"),
            },
            None => DaemonPaths {
                config: "/etc/mintmark/agent.toml".into(),
                state_dir: "/var/lib/mintmark-agent".into(),
                admin_socket: DEFAULT_AGENT_SOCKET.into(),
            },
        }
    }

    /// Returns the path of the Workload API socket.
    pub fn workload_socket(&self) -> PathBuf {
        match &self.0 {
            Some(own) => own.join("public/api.sock"),
            None => DEFAULT_WORKLOAD_SOCKET.trim_start_matches("unix://").into(),
        }
    }
}
