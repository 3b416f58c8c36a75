//! A server that a configuration file describes, as the work of its process.
//!
//! Not here: what every daemon does around its work (`mintmark_runtime::daemon`).

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use mintmark_runtime::daemon::{DaemonConfig, DaemonProcess, ParentProcess, ProcessError};
use mintmark_runtime::host::Host;
use mintmark_runtime::telemetry::LogFormat;

use super::error::{RunError, StartError};
use super::run;
use crate::config::{Config, LoadError, load, parse};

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

/// Runs a server in the foreground until a signal ends it, or the `parent` is gone. One for each process.
///
/// # Errors
/// Why it did not start, or ended.
#[inline]
pub fn run_with_config_file(
    host: Host,
    path: PathBuf,
    parent_process: Option<ParentProcess>,
) -> LocalBoxFuture<'static, Result<(), RunError>> {
    // Passed in, so that the caller compiles the parsers: see `config::load`.
    run_process(host, path, load_file, parent_process)
}

fn run_process(
    host: Host,
    path: PathBuf,
    load_file: fn(&Host, &Path) -> Result<Config, LoadError>,
    parent_process: Option<ParentProcess>,
) -> LocalBoxFuture<'static, Result<(), RunError>> {
    // Boxed, so that who calls it does not compile the whole server again.
    async move {
        let read = || load_file(&host, &path);
        let config = read().map_err(StartError::from)?;
        let process =
            DaemonProcess::prepare(&host, &config, parent_process).map_err(StartError::from)?;
        let reloading = async {
            loop {
                process.wait_for_reload(read).await;
                tracing::info!("the log filter was updated; other changes need a restart");
            }
        };
        let started = |readiness: &_| process.report_started(readiness);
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
                Self::Internal(format!("signals cannot be handled: {error}"))
            }
        }
    }
}

/// Reads a server's configuration file as its process would.
///
/// # Errors
/// What is wrong with it.
#[inline]
pub fn load_file(host: &Host, path: &Path) -> Result<Config, LoadError> {
    load(host.disk.as_ref(), path, &environment)
}

/// The same for a file whose content was read already: it may be a pipe.
///
/// # Errors
/// What is wrong with it.
#[inline]
pub fn parse_config(content: &[u8], path: &Path) -> Result<Config, LoadError> {
    parse(content, path, &environment)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the environment enters a server here"
)]
fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok()
}
