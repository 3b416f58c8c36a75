//! Runs an agent from a configuration file as a daemon process (see `mintmark_runtime::daemon`).

use std::{path::PathBuf, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, future::LocalBoxFuture};
use mintmark_runtime::{
    Host,
    daemon::{DaemonConfig, DaemonProcess, ParentProcess, ProcessError},
    disk::DaemonDisk,
    telemetry::LogFormat,
};

use super::{RunError, run};
use crate::{Config, config::load};

/// A user's stalled executables and account lookups hold at most eight threads. This leaves threads for other workloads
/// even if 500 users are affected.
const DISK_THREADS_MAX: usize = 4096;
/// How long the units that are ordered after the agent wait for it to become ready.
const BOOT_DELAY_MAX: Duration = Duration::from_secs(30);

impl DaemonConfig for Config {
    fn log_format(&self) -> LogFormat {
        self.log_format
    }

    fn log_filter(&self) -> &str {
        &self.log_filter
    }

    fn drain_grace(&self) -> Duration {
        self.drain_grace
    }
}

/// Runs an agent in the foreground until it receives a signal or `parent_process` exits. Call it once per process.
///
/// # Errors
/// Returns the startup or runtime failure.
pub fn run_with_config_file(
    mut host: Host,
    path: PathBuf,
    parent_process: Option<ParentProcess>,
) -> LocalBoxFuture<'static, Result<(), RunError>> {
    // Boxed, so that the calling crate does not compile the whole agent again.
    async move {
        host.disk = Arc::new(DaemonDisk::new(host.disk, DISK_THREADS_MAX));
        let disk = Arc::clone(&host.disk);
        let read = move || load(&*disk, &path);
        let config = read()?;
        let process = DaemonProcess::prepare(&host, &config, parent_process)?;
        let next = || process.wait_for_reload(read.clone());
        let started = |readiness: &_| process.report_started(readiness, Some(BOOT_DELAY_MAX));
        let ended = run(host.clone(), config, process.drain(), started, next).await;
        process.finish().await;
        ended
    }
    .boxed_local()
}

impl From<ProcessError> for RunError {
    fn from(error: ProcessError) -> Self {
        match error {
            ProcessError::Logging(error) => Self::Log(error),
            ProcessError::Signals(error) => Self::Task {
                task: "signals".to_owned(),
                message: error.to_string(),
            },
        }
    }
}
