//! Runs an agent from a configuration file as a daemon process (see `mintmark_runtime::daemon`).

use std::{path::PathBuf, time::Duration};

use futures_util::{FutureExt as _, future::LocalBoxFuture};
use mintmark_runtime::{
    Host,
    daemon::{DaemonConfig, DaemonProcess, ParentProcess, ProcessError},
    telemetry::LogFormat,
};

use super::{RunError, run};
use crate::{Config, config::load};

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
    host: Host,
    path: PathBuf,
    parent_process: Option<ParentProcess>,
) -> LocalBoxFuture<'static, Result<(), RunError>> {
    // Boxed, so that the calling crate does not compile the whole agent again.
    async move {
        let read = || load(host.disk.as_ref(), &path);
        let config = read()?;
        let process = DaemonProcess::prepare(&host, &config, parent_process)?;
        let next = || process.wait_for_reload(read);
        let started = |readiness: &_| process.report_started(readiness);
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
