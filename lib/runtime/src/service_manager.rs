//! Notifies a service manager, such as systemd, of readiness, reloads and shutdown, and sends watchdog pings.
//!
//! The daemon is reported ready once no [`crate::readiness`] condition is pending, or after an optional timeout. The
//! pings come from a task, so they stop if the runtime hangs. Nothing is sent unless `NOTIFY_SOCKET` is set.

use std::io;
use std::os::fd::{AsRawFd as _, RawFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use sd_notify::NotifyState;
use tokio::io::Interest;
use tokio::net::UnixDatagram;
use tokio_util::sync::CancellationToken;

use crate::drain::DrainWatch;
use crate::readiness::Readiness;
use crate::sleep::sleep_or_forever;
use crate::task::Tasks;

pub(crate) mod socket_store;

/// Timeout for a notification, so that a hung service manager cannot block the daemon.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns true if the host was booted with systemd.
#[must_use]
pub fn is_booted_with_systemd() -> bool {
    sd_notify::booted().unwrap_or(false)
}

/// Reports that a command without readiness conditions has started, which releases the units that are ordered after it.
pub async fn report_started() {
    send_notification(&[NotifyState::Ready]).await;
}

/// Sends notifications for one process. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct ServiceManager {
    /// Set once readiness has been reported, after which the service counts as started.
    started: Arc<OnceLock<Readiness>>,
}

impl ServiceManager {
    /// Starts the watchdog pings if they are enabled, and reports when the `drain` starts.
    #[must_use]
    pub fn new(tasks: &Tasks, drain: &DrainWatch) -> Self {
        if let Some(period) = sd_notify::watchdog_enabled() {
            // Use half the period, as sd_watchdog_enabled(3) recommends.
            tasks.spawn(
                "watchdog",
                send_watchdog_pings(period / 2, tasks.cancellation_token()),
            );
        }
        let (drain, stop) = (drain.clone(), tasks.cancellation_token());
        tasks.spawn("service manager", async move {
            tokio::select! {
                // An idle daemon cancels its tasks immediately, but must still report that it is stopping.
                biased;
                () = drain.wait_for_start() => {
                    send_notification(&[NotifyState::Stopping, NotifyState::Status("stopping")]).await;
                }
                () = stop.cancelled() => {}
            }
        });
        Self::default()
    }

    /// Reports changes in the daemon's readiness. After `wait_max`, the service counts as started in any case.
    pub fn report_readiness(
        &self,
        readiness: &Readiness,
        wait_max: Option<Duration>,
        drain: &DrainWatch,
        tasks: &Tasks,
    ) {
        let (manager, readiness, drain) = (self.clone(), readiness.clone(), drain.clone());
        let stop = tasks.cancellation_token();
        tasks.spawn("status", async move {
            tokio::select! {
                () = manager.notify_readiness_changes(&readiness, wait_max) => {}
                () = drain.wait_for_start() => {}
                () = stop.cancelled() => {}
            }
        });
    }

    async fn notify_readiness_changes(&self, readiness: &Readiness, wait_max: Option<Duration>) {
        let mut timeout = std::pin::pin!(sleep_or_forever(wait_max));
        let mut has_timed_out = false;
        let mut pending = readiness.pending_conditions();
        loop {
            let status = status(&pending);
            if (pending.is_empty() || has_timed_out) && self.started.set(readiness.clone()).is_ok()
            {
                send_notification(&[NotifyState::Ready, NotifyState::Status(&status)]).await;
            } else {
                send_notification(&[NotifyState::Status(&status)]).await;
            }
            tokio::select! {
                changed = readiness.wait_for_pending_change(&pending) => pending = changed,
                () = &mut timeout, if self.started.get().is_none() => has_timed_out = true,
            }
        }
    }

    /// Reports the start of a reload. This is skipped until the service counts as started.
    pub(crate) async fn report_reloading(&self) {
        if self.started.get().is_some()
            && let Ok(now) = NotifyState::monotonic_usec_now()
        {
            send_notification(&[NotifyState::Reloading, now]).await;
        }
    }

    /// Reports the end of a reload, with the `problem` if the configuration was rejected.
    pub(crate) async fn report_reloaded(&self, problem: Option<&str>) {
        let Some(readiness) = self.started.get() else {
            return;
        };
        let status = match problem {
            None => status(&readiness.pending_conditions()),
            // A newline would start a new message.
            Some(problem) => {
                let problem = problem.replace('\n', " ");
                format!("running with the old configuration: {problem}")
            }
        };
        send_notification(&[NotifyState::Ready, NotifyState::Status(&status)]).await;
    }
}

/// Formats the status that `systemctl status` shows.
fn status(pending: &[&str]) -> String {
    if pending.is_empty() {
        "ready".to_owned()
    } else {
        format!("not ready: {}", pending.join(", "))
    }
}

async fn send_watchdog_pings(period: Duration, stop: CancellationToken) {
    loop {
        send_notification(&[NotifyState::Watchdog]).await;
        tokio::select! {
            () = tokio::time::sleep(period) => {}
            () = stop.cancelled() => return,
        }
    }
}

async fn send_notification(state: &[NotifyState<'_>]) {
    send_with_descriptor(state, None).await;
}

async fn send_with_descriptor(state: &[NotifyState<'_>], descriptor: Option<RawFd>) {
    let Some(path) = socket() else { return };
    let told = tokio::time::timeout(NOTIFY_TIMEOUT, send(&path, state, descriptor)).await;
    if let Err(error) = told.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        tracing::warn!(%error, "failed to notify the service manager");
    }
}

/// Sends asynchronously, because the library would block a runtime thread while the service manager is busy.
async fn send(path: &Path, state: &[NotifyState<'_>], descriptor: Option<RawFd>) -> io::Result<()> {
    let lines: String = state.iter().map(|line| format!("{line}\n")).collect();
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    let Some(descriptor) = descriptor else {
        return socket.send(lines.as_bytes()).await.map(drop);
    };
    socket
        .async_io(Interest::WRITABLE, || {
            send_descriptor(&socket, &lines, descriptor)
        })
        .await
}

fn send_descriptor(socket: &UnixDatagram, text: &str, descriptor: RawFd) -> io::Result<()> {
    let data = [io::IoSlice::new(text.as_bytes())];
    let descriptors = [descriptor];
    let rights = [ControlMessage::ScmRights(&descriptors)];
    sendmsg::<()>(socket.as_raw_fd(), &data, &rights, MsgFlags::empty(), None)?;
    Ok(())
}

#[expect(
    clippy::disallowed_methods,
    reason = "this is how a service manager names its socket"
)]
fn socket() -> Option<PathBuf> {
    std::env::var_os("NOTIFY_SOCKET").map(PathBuf::from)
}
