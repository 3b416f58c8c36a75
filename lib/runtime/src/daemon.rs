//! Process-level setup shared by all daemons: logging, memory hardening, signals, parent monitoring, service manager
//! notifications, reloading on `SIGHUP`, and exit codes.
//!
//! An invalid configuration never affects a running daemon. A fatal error is written in the daemon's log format.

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
use crate::disk::{Disk, STALL_TIMEOUT};
use crate::drain::{DrainTrigger, DrainWatch, drain};
use crate::error_text::describe_with_causes;
use crate::hardening::{disable_dumps_and_ptrace, raise_open_files_limit};
use crate::readiness::Readiness;
use crate::service_manager::ServiceManager;
use crate::signals;
use crate::task::Tasks;
use crate::task::periodic::LoopWaker;
use crate::telemetry::{LogControl, LogFormat, LoggingError, flush_log, init_logging, log_panics};

/// The process-level settings of a daemon's configuration.
pub trait DaemonConfig {
    /// Returns the log format.
    fn log_format(&self) -> LogFormat;
    /// Returns the log filter, which every daemon can change without a restart.
    fn log_filter(&self) -> &str;
    /// Returns how long work may continue after a shutdown signal.
    fn drain_grace(&self) -> Duration;
}

/// An error setting up a daemon process.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// Logging cannot be set up.
    #[error(transparent)]
    Logging(#[from] LoggingError),
    /// The signal handlers cannot be installed.
    #[error("failed to install signal handlers")]
    Signals(#[source] io::Error),
}

/// The parent process, which holds the other end of standard input.
#[derive(Debug)]
pub struct ParentProcess(pipe::Receiver);

impl ParentProcess {
    /// Monitors the parent through the pipe on standard input.
    ///
    /// # Errors
    /// If standard input is not a pipe.
    pub fn from_stdin() -> io::Result<Self> {
        let stdin = io::stdin().as_fd().try_clone_to_owned()?;
        Ok(Self(pipe::Receiver::from_owned_fd(stdin)?))
    }

    /// Waits until the pipe is closed, discarding any data.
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
    disk: Arc<dyn Disk>,
    log: LogControl,
    reload: LoopWaker,
    drain: DrainWatch,
    tasks: Tasks,
    manager: ServiceManager,
}

impl DaemonProcess {
    /// Sets up this process. With a `parent_process`, the daemon shuts down when the parent exits.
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
        for problem in host.outbound.problems(&*host.disk) {
            tracing::warn!(%problem, "invalid setting for outbound connections");
        }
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
            disk: Arc::clone(&host.disk),
            log,
            reload,
            drain,
            tasks,
            manager,
        })
    }

    /// Notifies the service manager that the daemon has started, and then reports changes in `readiness`. After
    /// `wait_max`, the service counts as started even if it is not ready.
    pub fn report_started(&self, readiness: &Readiness, wait_max: Option<Duration>) {
        self.manager
            .report_readiness(readiness, wait_max, &self.drain, &self.tasks);
    }

    /// Returns the watch that signals shutdown.
    #[must_use]
    pub fn drain(&self) -> &DrainWatch {
        &self.drain
    }

    /// Waits for a `SIGHUP` that reloads the configuration successfully, then applies the new log filter and returns
    /// the configuration.
    pub async fn wait_for_reload<
        C: DaemonConfig + Send + 'static,
        E: std::error::Error + 'static,
    >(
        &self,
        load_config: impl Fn() -> Result<C, E> + Clone + Send + 'static,
    ) -> C {
        loop {
            self.reload.wait().await;
            self.manager.report_reloading().await;
            // The caller also handles shutdown and failures, so it must not block on the file.
            let load = load_config.clone();
            let loading = self
                .disk
                .run(move || load().map_err(|error| describe_with_causes(&error)));
            let loaded = match tokio::time::timeout(STALL_TIMEOUT, loading).await {
                Ok(loaded) => loaded.unwrap_or_else(|error| Err(error.to_string())),
                Err(_) => {
                    Err("timed out reading the configuration: check its file system".to_owned())
                }
            };
            let problem = match loaded {
                Ok(config) => match self.log.set_filter(config.log_filter()) {
                    Ok(()) => {
                        self.manager.report_reloaded(None).await;
                        return config;
                    }
                    Err(error) => describe_with_causes(&error),
                },
                Err(problem) => problem,
            };
            self.manager.report_reloaded(Some(&problem)).await;
            tracing::error!(error = problem, "keeping the previous configuration");
        }
    }

    /// Stops the tasks that [`Self::prepare`] started.
    pub async fn finish(self) {
        self.tasks.shutdown(Duration::from_secs(1)).await;
        // A fatal error is printed directly, and must be the last line.
        flush_log();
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

/// Reads the log format from a configuration file on a best-effort basis, to report a fatal error that may occur before
/// logging is set up. Do not call it otherwise, because the file may be a pipe that can be read only once.
#[must_use]
pub fn log_format_from_file(disk: &dyn Disk, path: &Path) -> LogFormat {
    /// The settings common to all daemon configurations.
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

/// Formats a fatal error as a JSON log line with its message, stable code and next step.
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
