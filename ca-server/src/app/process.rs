//! Runs a server from a configuration file as a daemon process (see `mintmark_runtime::daemon`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use mintmark_runtime::daemon::{DaemonConfig, DaemonProcess, ParentProcess, ProcessError};
use mintmark_runtime::disk::DaemonDisk;
use mintmark_runtime::environment::Environment;
use mintmark_runtime::host::Host;
use mintmark_runtime::telemetry::LogFormat;

use super::error::{RunError, StartError};
use super::run;
use crate::config::{Config, LoadError, load, parse};

/// Limits the threads that requests can leave blocked on a stalled disk.
const DISK_THREADS_MAX: usize = 512;

impl DaemonConfig for Config {
    fn log_format(&self) -> LogFormat {
        self.log_format
    }

    fn log_filter(&self) -> &str {
        &self.log_level
    }

    fn drain_grace(&self) -> Duration {
        Duration::from_secs(10)
    }
}

/// Runs a server in the foreground until it receives a signal or `parent_process` exits. Call it once per process.
///
/// # Errors
/// Returns the startup or runtime failure.
pub fn run_with_config_file(
    mut host: Host,
    path: PathBuf,
    parent_process: Option<ParentProcess>,
) -> LocalBoxFuture<'static, Result<(), RunError>> {
    // Boxed, so that the calling crate does not compile the whole server again.
    async move {
        host.disk = Arc::new(DaemonDisk::new(host.disk, DISK_THREADS_MAX));
        let reader = host.clone();
        let read = move || load_file(&reader, &path);
        let config = read().map_err(StartError::from)?;
        let process =
            DaemonProcess::prepare(&host, &config, parent_process).map_err(StartError::from)?;
        let reloading = async {
            loop {
                process.wait_for_reload(read.clone()).await;
                tracing::info!("the log filter was updated; other changes need a restart");
            }
        };
        let started = |readiness: &_| process.report_started(readiness, None);
        let ended = tokio::select! {
            ended = run(host.clone(), config, process.drain().clone(), started) => ended,
            () = reloading => Ok(()),
        };
        process.finish().await;
        ended
    }
    .boxed_local()
}

impl From<ProcessError> for StartError {
    fn from(error: ProcessError) -> Self {
        match error {
            ProcessError::Logging(error) => Self::Logging(error),
            ProcessError::Signals(error) => {
                Self::Internal(format!("cannot install signal handlers: {error}"))
            }
        }
    }
}

/// Loads a configuration file as the server process would.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn load_file(host: &Host, path: &Path) -> Result<Config, LoadError> {
    load(host.disk.as_ref(), path, &environment).map(|config| of_this_process(config, path))
}

/// Like [`load_file`], for content that was already read, for example from a pipe.
///
/// # Errors
/// Fails if the content is invalid.
pub fn parse_config(content: &[u8], path: &Path) -> Result<Config, LoadError> {
    parse(content, path, &environment).map(|config| of_this_process(config, path))
}

fn of_this_process(config: Config, path: &Path) -> Config {
    Config {
        file: Some(path.to_owned()),
        environment: Environment::from_process(),
        ..config
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the environment enters a server here"
)]
fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok()
}
