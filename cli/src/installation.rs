//! Where installed daemons have their files: a server and an agent on one machine do not meet.
//!
//! Always: the units in `deploy/systemd` and `docs/configuration.md` name the same places.

use std::path::{Path, PathBuf};

use mintmark_runtime::disk::Disk;

/// Where the private socket of an installed server is.
pub const DEFAULT_SERVER_SOCKET: &str = "/run/mintmark/server/admin.sock";
/// Where a packaged agent's private socket is.
pub const DEFAULT_AGENT_SOCKET: &str = "/run/mintmark/agent/admin.sock";
/// Where a packaged agent serves the Workload API.
pub const DEFAULT_WORKLOAD_SOCKET: &str = "unix:///run/mintmark/agent/public/api.sock";

/// The places of a machine, or those below a directory of one's own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Installation(Option<PathBuf>);

/// The files of one daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DaemonPaths {
    pub config: PathBuf,
    /// Everything that it keeps lies below.
    pub state_dir: PathBuf,
    /// Its private socket.
    pub admin_socket: PathBuf,
}

impl DaemonPaths {
    /// What may be copied: it holds no key.
    pub fn data_dir(&self) -> PathBuf {
        self.state_dir.join("data")
    }

    /// The daemon's own keys.
    pub fn keys_dir(&self) -> PathBuf {
        self.state_dir.join("keys")
    }

    /// The token with which it joins.
    pub fn join_token_file(&self) -> PathBuf {
        self.state_dir.join("join-token")
    }

    /// Its log, when no service manager keeps one.
    pub fn log_file(&self) -> PathBuf {
        self.state_dir.join("log")
    }
}

impl Installation {
    /// With a directory, everything lies below it.
    pub fn new(directory: Option<&Path>) -> Self {
        Self(directory.map(|own| std::path::absolute(own).unwrap_or_else(|_| own.to_owned())))
    }

    /// What `mintmark init` made in a directory, if it did.
    pub fn find(directory: &Path, disk: &dyn Disk) -> Option<Self> {
        let here = Self::new(Some(directory));
        let configs = [here.server_paths().config, here.agent_paths().config];
        let is_there = configs
            .iter()
            .any(|config| disk.exists(config).unwrap_or(false));
        is_there.then_some(here)
    }

    /// The directory, where it is one's own.
    pub fn directory(&self) -> Option<&Path> {
        self.0.as_deref()
    }

    /// The server's files.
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

    /// The agent's files.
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

    /// The socket of the Workload API.
    pub fn workload_socket(&self) -> PathBuf {
        match &self.0 {
            Some(own) => own.join("public/api.sock"),
            None => DEFAULT_WORKLOAD_SOCKET.trim_start_matches("unix://").into(),
        }
    }
}
