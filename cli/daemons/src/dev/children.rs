//! The daemon processes of a development cluster. Each is a separate process so that it can be killed individually, and
//! all exit with their parent.
//!
//! A child's standard input is a pipe that stays open while the parent lives. With `--exit-with-parent`, the daemon
//! drains and exits when the pipe closes, even if the parent was killed.

use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use mintmark_client::failure::Failure;
use mintmark_proto::code;
use tokio::process::{Child, ChildStdin, Command};
use tokio::signal::unix::{SignalKind, signal};

/// How long a daemon may take to drain before it is killed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct DaemonCommand {
    role: String,
    config: PathBuf,
    log: std::fs::File,
}

/// A running daemon.
#[derive(Debug)]
pub struct DaemonProcess {
    name: String,
    child: Child,
    start: DaemonCommand,
    /// Closing this pipe stops the daemon. It is stored separately from `child`, because calling `wait` on the child
    /// would close it.
    lifeline: Option<ChildStdin>,
}

impl DaemonProcess {
    /// Starts `mintmark <role> run --config <config>`, logging to `log`.
    pub fn start(
        name: &str,
        role: &str,
        config: &Path,
        log: &std::fs::File,
    ) -> Result<Self, Failure> {
        let failed = |e: &std::io::Error| {
            Failure::new(code::SPAWN_FAILED, format!("cannot start {name}")).with_cause(e)
        };
        // If `SIGCHLD` stayed ignored, the kernel would discard the exit status. The handler outlives this listener.
        drop(signal(SignalKind::child()).map_err(|e| failed(&e))?);
        let kept = log.try_clone().map_err(|e| failed(&e))?;
        let binary = std::env::current_exe().map_err(|e| failed(&e))?;
        let mut child = Command::new(binary)
            .args([role, "run", "--exit-with-parent", "--config"])
            .arg(config)
            .stdin(Stdio::piped())
            .stdout(log.try_clone().map_err(|e| failed(&e))?)
            .stderr(log.try_clone().map_err(|e| failed(&e))?)
            // This process handles Ctrl-C and stops its children in order.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|e| failed(&e))?;
        let lifeline = child.stdin.take();
        Ok(Self {
            name: name.to_owned(),
            child,
            start: DaemonCommand {
                role: role.to_owned(),
                config: config.to_owned(),
                log: kept,
            },
            lifeline,
        })
    }

    /// Starts the daemon again after it has exited.
    pub fn restart(&self) -> Result<Self, Failure> {
        let DaemonCommand { role, config, log } = &self.start;
        Self::start(&self.name, role, config, log)
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the process ID while the daemon is running.
    pub fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Returns the exit status if the daemon has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Tells the daemon to drain, and kills it after a timeout.
    pub async fn stop(mut self) {
        if self.exit_status().is_some() {
            return;
        }
        drop(self.lifeline.take());
        if tokio::time::timeout(DRAIN_TIMEOUT, self.child.wait())
            .await
            .is_err()
        {
            let _ = self.child.kill().await;
        }
    }
}
