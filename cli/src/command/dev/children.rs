//! The daemons of a development cluster: each a process of its own, so that one can be killed for
//! real, and all of them end with the one that started them.
//!
//! A child's standard input is a pipe that stays open as long as the parent lives; daemons started
//! with `--exit-with-parent` drain and end when it closes, also when the parent was killed.

use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::process::{Child, ChildStdin, Command};

use crate::failure::{Exit, Failure};

/// How long a daemon may take to drain before it is killed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How a daemon is started.
#[derive(Debug)]
struct DaemonCommand {
    role: String,
    config: PathBuf,
    log: std::fs::File,
}

/// One running daemon.
#[derive(Debug)]
pub struct DaemonProcess {
    name: String,
    child: Child,
    start: DaemonCommand,
    /// Open for as long as we want it to run. Kept apart from `child`, whose `wait` would close it.
    lifeline: Option<ChildStdin>,
}

impl DaemonProcess {
    /// Starts `mintmark <role> run --config <config>` with its log going to `log`.
    pub fn start(
        name: &str,
        role: &str,
        config: &Path,
        log: &std::fs::File,
    ) -> Result<Self, Failure> {
        let failed = |e: &std::io::Error| {
            Failure::new("MM-3110", Exit::Failure, format!("cannot start {name}")).with_cause(e)
        };
        let kept = log.try_clone().map_err(|e| failed(&e))?;
        let binary = std::env::current_exe().map_err(|e| failed(&e))?;
        let mut child = Command::new(binary)
            .args([role, "run", "--exit-with-parent", "--config"])
            .arg(config)
            .stdin(Stdio::piped())
            .stdout(log.try_clone().map_err(|e| failed(&e))?)
            .stderr(log.try_clone().map_err(|e| failed(&e))?)
            // This process handles Ctrl-C, and ends its children in order.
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

    /// Starts it once more, after it ended.
    pub fn restart(&self) -> Result<Self, Failure> {
        let DaemonCommand { role, config, log } = &self.start;
        Self::start(&self.name, role, config, log)
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its process id, while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Whether it ended already, and how.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Asks it to drain, and kills it when it takes too long.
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
