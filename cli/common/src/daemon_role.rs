//! The two kinds of daemon, and the commands that start and stop them.

use std::path::Path;

use mintmark_client::shell::quote_path;
use mintmark_runtime::service_manager::is_booted_with_systemd;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DaemonRole {
    /// A CA server.
    Server,
    /// The node agent.
    Agent,
}

impl DaemonRole {
    /// Returns the name used in commands and messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
        }
    }

    pub fn systemd_unit(self) -> &'static str {
        match self {
            Self::Server => "mintmark-server.service",
            Self::Agent => "mintmark-agent.service",
        }
    }

    pub fn start_command(self, config: &Path) -> String {
        if is_systemd_service(config) {
            format!("systemctl restart {}", self.systemd_unit())
        } else {
            let config = quote_path(config);
            format!("mintmark {} run --config {config}", self.name())
        }
    }

    /// Describes how to start the same kind of daemon on another machine.
    pub fn remote_start_hint(self, config: &Path) -> String {
        if is_systemd_service(config) {
            let unit = self.systemd_unit();
            return format!(
                "run `systemctl restart {unit}` there; if that does not help, `mintmark doctor`"
            );
        }
        let word = self.name();
        format!("`mintmark doctor` there prints the command, and reports why the {word} exited")
    }

    /// Returns the command or instruction that stops the daemon.
    pub fn stop_command(self, config: &Path) -> String {
        if is_systemd_service(config) {
            format!("systemctl stop {}", self.systemd_unit())
        } else {
            format!("stop the {}", self.name())
        }
    }

    /// Returns the command or instruction that restarts a running daemon.
    pub fn restart_command(self, config: &Path) -> String {
        let start = self.start_command(config);
        if is_systemd_service(config) {
            start
        } else {
            format!("stop the {}, then: {start}", self.name())
        }
    }
}

/// Whether systemd runs the daemon with this configuration.
pub fn is_systemd_service(config: &Path) -> bool {
    is_booted_with_systemd() && config.starts_with("/etc/mintmark")
}
