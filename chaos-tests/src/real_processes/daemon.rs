//! One daemon of a development cluster, run separately so that daemons can be stopped and started
//! in any order.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use super::dev::send_signal;
use super::{binary, wait};

/// A running `mintmark server run` or `mintmark agent run`.
#[derive(Debug)]
pub struct Daemon {
    /// Its name, which is also the name of its files.
    pub name: String,
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts the daemon `name` (`server-N` or `agent`) of a directory that `mintmark dev` made.
    pub fn start(directory: &Path, name: &str) -> Self {
        Self::start_with(Command::new(binary::mintmark_binary()), directory, name)
    }

    /// Starts a daemon with a custom binary or environment. A name that starts with `agent` selects
    /// an agent.
    pub fn start_with(mut program: Command, directory: &Path, name: &str) -> Self {
        let role = if name.starts_with("agent") {
            "agent"
        } else {
            "server"
        };
        let log_path = directory.join("log").join(format!("{name}.log"));
        let log = std::fs::OpenOptions::new()
            .append(true)
            .create(true)
            .open(&log_path)
            .unwrap();
        let child = program
            .args([role, "run", "--config"])
            .arg(directory.join("config").join(format!("{name}.toml")))
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        Self {
            name: name.to_owned(),
            child,
            log: log_path,
        }
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether it still runs.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// How it ended, if it has.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Sends SIGTERM, and waits for the daemon to drain.
    pub fn stop(mut self) {
        send_signal(self.child.id(), "TERM");
        let child = &mut self.child;
        wait::wait_until("a daemon drains", Duration::from_secs(60), || {
            child.try_wait().unwrap()
        });
    }

    /// Kills it, as a power cut would.
    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The log is deleted with the test's directory.
        if std::thread::panicking() {
            print_end_of_log(&self.log);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Prints the tail of a process's log, to help diagnose a test failure.
pub(super) fn print_end_of_log(path: &Path) {
    const SHOWN_LINES: usize = 120;
    let log = std::fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<_> = log.lines().collect();
    let first = lines.len().saturating_sub(SHOWN_LINES);
    eprintln!("--- {}:\n{}", path.display(), lines[first..].join("\n"));
}

/// Open file descriptors of a process; 0 if they cannot be counted. The daemons are not dumpable, so this needs root.
pub fn open_descriptors(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count)
}
