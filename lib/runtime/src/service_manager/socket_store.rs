//! Keeps one listening socket in systemd's file descriptor store, so that clients queue while the daemon restarts.
//!
//! systemd closes the socket when the unit stops or fails for good. See `sd_notify(3)` and `sd_listen_fds(3)`.

use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use sd_notify::NotifyState;

use super::{send_notification, send_with_descriptor};
use crate::environment::Environment;

/// The agent's unit also uses this name.
const NAME: NotifyState<'static> = NotifyState::Custom("FDNAME=listener");

/// Returns true if the unit has a store.
pub(crate) fn is_available() -> bool {
    Environment::from_process()
        .get("FDSTORE")
        .is_some_and(|size| size != "0")
}

/// Returns the descriptors that the service manager passed to this process. Later calls return none.
#[expect(
    unsafe_code,
    reason = "an inherited descriptor is known only by its number"
)]
pub(crate) fn take_inherited() -> Vec<OwnedFd> {
    static IS_TAKEN: AtomicBool = AtomicBool::new(false);
    if IS_TAKEN.swap(true, Ordering::Relaxed) {
        return Vec::new();
    }
    let numbers = sd_notify::listen_fds().into_iter().flatten();
    // SAFETY: `listen_fds` has checked that they are open and meant for this process, and only one call gets here.
    numbers
        .map(|number| unsafe { OwnedFd::from_raw_fd(number) })
        .collect()
}

/// Replaces the stored socket.
pub(crate) async fn store(socket: BorrowedFd<'_>) {
    send_notification(&[NotifyState::Custom("FDSTOREREMOVE=1"), NAME]).await;
    send_with_descriptor(
        &[NotifyState::Custom("FDSTORE=1"), NAME],
        Some(socket.as_raw_fd()),
    )
    .await;
}
