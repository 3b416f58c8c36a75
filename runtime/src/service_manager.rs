//! The service manager that started this process, such as systemd.
//!
//! Responsible for telling it how the daemon is: ready, reloading, stopping, and alive as long as the watchdog asks.
//! Always holds: a daemon is called ready only once all its gates are open; the signs of life come from a task, so they
//! stop when the runtime hangs; without `NOTIFY_SOCKET` nothing is said. Not here: what makes a daemon ready
//! ([`crate::readiness`]).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::net::UnixDatagram;
use tokio_util::sync::CancellationToken;

use crate::drain::DrainWatch;
use crate::readiness::Readiness;
use crate::task::Tasks;

/// How long a message to the service manager may take. No daemon waits longer for one that hangs.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether systemd runs this machine.
#[must_use]
pub fn is_booted_with_systemd() -> bool {
    sd_notify::booted().unwrap_or(false)
}

/// Tells the service manager about one process. A clone speaks for the same one.
#[derive(Clone, Debug, Default)]
pub struct ServiceManager {
    /// Set once it was told that the daemon is ready: from then on the service counts as started.
    started: Arc<OnceLock<Readiness>>,
}

impl ServiceManager {
    /// Begins with the signs of life, if the watchdog wants any, and tells when the `drain` begins.
    #[must_use]
    pub fn new(tasks: &Tasks, drain: &DrainWatch) -> Self {
        if let Some(period) = sd_notify::watchdog_enabled() {
            // Half of it, as sd_watchdog_enabled(3) recommends.
            tasks.spawn(
                "watchdog",
                signs_of_life(period / 2, tasks.cancellation_token()),
            );
        }
        let (drain, stop) = (drain.clone(), tasks.cancellation_token());
        tasks.spawn("service manager", async move {
            tokio::select! {
                // A daemon with little to drain stops its tasks at once; it still says that it stops.
                biased;
                () = drain.wait_for_start() => {
                    tell(&[NotifyState::Stopping, NotifyState::Status("stopping")]).await;
                }
                () = stop.cancelled() => {}
            }
        });
        Self::default()
    }

    /// Follows whether the daemon is ready.
    pub fn report_readiness(&self, readiness: &Readiness, drain: &DrainWatch, tasks: &Tasks) {
        let (manager, readiness, drain) = (self.clone(), readiness.clone(), drain.clone());
        let stop = tasks.cancellation_token();
        tasks.spawn("status", async move {
            tokio::select! {
                () = manager.tell_changes(&readiness) => {}
                () = drain.wait_for_start() => {}
                () = stop.cancelled() => {}
            }
        });
    }

    async fn tell_changes(&self, readiness: &Readiness) {
        let mut pending = readiness.pending_conditions();
        loop {
            let status = status(&pending);
            if pending.is_empty() && self.started.set(readiness.clone()).is_ok() {
                tell(&[NotifyState::Ready, NotifyState::Status(&status)]).await;
            } else {
                tell(&[NotifyState::Status(&status)]).await;
            }
            pending = readiness.wait_for_pending_change(&pending).await;
        }
    }

    /// The configuration is read again. Before the service counts as started, its manager does not want to know.
    pub(crate) async fn report_reloading(&self) {
        if self.started.get().is_some()
            && let Ok(now) = NotifyState::monotonic_usec_now()
        {
            tell(&[NotifyState::Reloading, now]).await;
        }
    }

    /// It was read; with the `problem`, if it cannot be used.
    pub(crate) async fn report_reloaded(&self, problem: Option<&str>) {
        let Some(readiness) = self.started.get() else {
            return;
        };
        let status = match problem {
            None => status(&readiness.pending_conditions()),
            // One line is one message.
            Some(problem) => {
                let problem = problem.replace('\n', " ");
                format!("running with the old configuration: {problem}")
            }
        };
        tell(&[NotifyState::Ready, NotifyState::Status(&status)]).await;
    }
}

/// What `systemctl status` shows.
fn status(pending: &[&str]) -> String {
    if pending.is_empty() {
        "ready".to_owned()
    } else {
        format!("not ready: {}", pending.join(", "))
    }
}

async fn signs_of_life(period: Duration, stop: CancellationToken) {
    loop {
        tell(&[NotifyState::Watchdog]).await;
        tokio::select! {
            () = tokio::time::sleep(period) => {}
            () = stop.cancelled() => return,
        }
    }
}

async fn tell(state: &[NotifyState<'_>]) {
    let Some(path) = socket() else { return };
    let told = tokio::time::timeout(NOTIFY_TIMEOUT, send(&path, state)).await;
    if let Err(error) = told.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        tracing::warn!(%error, "the service manager cannot be told how this daemon is");
    }
}

/// The library would block a thread of the runtime while the service manager is busy.
async fn send(path: &Path, state: &[NotifyState<'_>]) -> io::Result<()> {
    let lines: String = state.iter().map(|line| format!("{line}\n")).collect();
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    socket.send(lines.as_bytes()).await.map(drop)
}

#[expect(
    clippy::disallowed_methods,
    reason = "this is how a service manager names its socket"
)]
fn socket() -> Option<PathBuf> {
    std::env::var_os("NOTIFY_SOCKET").map(PathBuf::from)
}
