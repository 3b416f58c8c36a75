//! What every daemon does around its work.
//!
//! Responsible for: logging, which comes first; memory that nobody else reads; signals, and the parent process if it
//! holds our standard input; what the service manager is told; reading the configuration again at `SIGHUP`; the exit code. Always holds: a configuration
//! that cannot be used changes nothing in a daemon that runs; the error that ends a daemon is written as its log is.
//! Not here: the work itself.

use std::io;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use serde::Deserialize;
use tokio::net::unix::pipe;

use crate::Host;
use crate::config;
use crate::disk::Disk;
use crate::drain::{DrainTrigger, DrainWatch, drain};
use crate::error_text::describe_with_causes;
use crate::hardening::{disable_dumps_and_ptrace, raise_open_files_limit};
use crate::readiness::Readiness;
use crate::service_manager::ServiceManager;
use crate::signals;
use crate::task::Tasks;
use crate::task::periodic::LoopWaker;
use crate::telemetry::{LogControl, LogFormat, LoggingError, init_logging, log_panics};

/// `EX_USAGE` of sysexits: service managers do not restart a daemon that ends with it.
pub const EXIT_USAGE: u8 = 64;

/// What a configuration says about the process of its daemon.
pub trait DaemonConfig {
    /// How log messages are written.
    fn log_format(&self) -> LogFormat;
    /// Which log messages are written; the one thing that every daemon changes without a restart.
    fn log_filter(&self) -> &str;
    /// How long work may go on once a signal has asked the daemon to end.
    fn drain_grace(&self) -> Duration;
}

/// Why a process cannot run a daemon.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// Logging cannot be set up.
    #[error(transparent)]
    Logging(#[from] LoggingError),
    /// Signals cannot be handled.
    #[error("signals cannot be handled")]
    Signals(#[source] io::Error),
}

/// The parent process, which holds the other end of our standard input.
#[derive(Debug)]
pub struct ParentProcess(pipe::Receiver);

impl ParentProcess {
    /// The process that gave us a pipe as standard input.
    ///
    /// # Errors
    /// When it is something else.
    pub fn from_stdin() -> io::Result<Self> {
        let stdin = io::stdin().as_fd().try_clone_to_owned()?;
        Ok(Self(pipe::Receiver::from_owned_fd(stdin)?))
    }

    /// Waits until it is gone; what it writes means nothing.
    async fn gone(&self) {
        let mut buffer = [0; 64];
        loop {
            if self.0.readable().await.is_err() {
                return;
            }
            match self.0.try_read(&mut buffer) {
                Ok(0) => return,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return,
                _ => {}
            }
        }
    }
}

/// A process that runs one daemon.
#[derive(Debug)]
pub struct DaemonProcess {
    log: LogControl,
    reload: LoopWaker,
    drain: DrainWatch,
    tasks: Tasks,
    manager: ServiceManager,
}

impl DaemonProcess {
    /// Prepares this process. With a `parent`, the daemon ends when the parent does.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub fn prepare(
        host: &Host,
        config: &impl DaemonConfig,
        parent_process: Option<ParentProcess>,
    ) -> Result<Self, ProcessError> {
        let clock = Arc::clone(&host.clock);
        let log = init_logging(config.log_format(), config.log_filter(), clock)?;
        log_panics();
        disable_dumps_and_ptrace();
        raise_open_files_limit();
        let (trigger, drain) = drain();
        let (tasks, grace) = (Tasks::new(), config.drain_grace());
        let reload = signals::listen_for_signals(&tasks, trigger.clone(), grace)
            .map_err(ProcessError::Signals)?;
        if let Some(parent) = parent_process {
            follow(parent, trigger, grace, &tasks);
        }
        let manager = ServiceManager::new(&tasks, &drain);
        Ok(Self {
            log,
            reload,
            drain,
            tasks,
            manager,
        })
    }

    /// The daemon has started, and is ready whenever `readiness` says so.
    pub fn report_started(&self, readiness: &Readiness) {
        self.manager
            .report_readiness(readiness, &self.drain, &self.tasks);
    }

    /// Says when the daemon has to end.
    #[must_use]
    pub fn drain(&self) -> &DrainWatch {
        &self.drain
    }

    /// Waits for the next `SIGHUP` at which the configuration can be read. Its log filter holds from then on.
    pub async fn wait_for_reload<C: DaemonConfig, E: std::error::Error + 'static>(
        &self,
        load_config: impl Fn() -> Result<C, E>,
    ) -> C {
        loop {
            self.reload.wait().await;
            self.manager.report_reloading().await;
            let problem = match load_config() {
                Ok(config) => match self.log.set_filter(config.log_filter()) {
                    Ok(()) => {
                        self.manager.report_reloaded(None).await;
                        return config;
                    }
                    Err(error) => describe_with_causes(&error),
                },
                Err(error) => describe_with_causes(&error),
            };
            self.manager.report_reloaded(Some(&problem)).await;
            tracing::error!(error = problem, "the configuration stays as it was");
        }
    }

    /// Ends what [`Self::prepare`] began.
    pub async fn finish(self) {
        self.tasks.shutdown(Duration::from_secs(1)).await;
    }
}

fn follow(parent_process: ParentProcess, trigger: DrainTrigger, grace: Duration, tasks: &Tasks) {
    let stop = tasks.cancellation_token();
    tasks.spawn("parent", async move {
        tokio::select! {
            () = parent_process.gone() => trigger.start(grace),
            () = stop.cancelled() => {}
        }
    });
}

/// How a configuration file wants the log to be written, as far as that can be told: for the error that ended a daemon,
/// perhaps before there was a log. Called only then, for a pipe can be read just once.
#[must_use]
pub fn log_format_from_file(disk: &dyn Disk, path: &Path) -> LogFormat {
    /// What all daemons' files have in common.
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct File {
        log: Log,
    }
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Log {
        format: LogFormat,
    }
    if !disk.is_file(path) {
        return LogFormat::default();
    }
    let file: Result<File, _> = config::load(disk, path);
    file.unwrap_or_default().log.format
}

/// The error that ends a daemon, as a line of its log in JSON: what happened, its stable code, and what to do next.
#[must_use]
pub fn error_log_line(now: Timestamp, code: &str, message: &str, next_step: &str) -> String {
    let line = serde_json::json!({
        "timestamp": now.to_string(),
        "level": "ERROR",
        "code": code,
        "message": message,
        "next": next_step,
    });
    line.to_string()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::testing::MemoryHost;

    #[test]
    fn the_format_of_the_log_is_found_in_a_file_that_is_wrong_otherwise() {
        let disk = MemoryHost::new(Timestamp::from_unix_secs(0), 1).host().disk;
        let format = |text: &str| {
            let path = Path::new("/daemon.toml");
            disk.write_atomic(path, text.as_bytes(), 0o600).unwrap();
            log_format_from_file(&*disk, path)
        };
        let wrong = "trust_domain = 7\nno_such_key = 1\n[log]\nformat = \"json\"\nlevel = 3\n";
        assert_eq!(format(wrong), LogFormat::Json);
        for text in ["", "[log]\nformat = \"xml\"\n", "= no toml"] {
            assert_eq!(format(text), LogFormat::Text, "{text}");
        }
    }
}
