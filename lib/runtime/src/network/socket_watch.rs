//! Tells a listener when its socket file may have been removed, so that an idle daemon rarely has to check.

use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::Receiver;
use tokio::time::{Instant, timeout_at};

use crate::platform;

/// The longest time without a check. There is no event for a mount, or for a change to a higher directory.
const QUIET_PERIOD_MAX: Duration = Duration::from_secs(15);

pub(super) struct SocketWatch {
    events: Receiver,
    check_at: Instant,
}

impl SocketWatch {
    /// The first check is due immediately, because the file may have been replaced before the watch started.
    pub(super) fn new(path: &Path) -> io::Result<Self> {
        // Like a pipe, the descriptor is non-blocking and only read. `AsyncFd` would require `unsafe`.
        let events = Receiver::from_owned_fd_unchecked(platform::watch_file(path)?)?;
        Ok(Self {
            events,
            check_at: Instant::now(),
        })
    }

    /// Waits until a check is due, which it stays until [`Self::record_check`]. Cancel safe.
    pub(super) async fn wait_until_due(&mut self) {
        let mut buffer = [0_u8; 512];
        let event = self.events.read(&mut buffer);
        // An error also leads to a check.
        if timeout_at(self.check_at, event).await.is_ok() {
            self.check_at = self.check_at.min(Instant::now());
        }
    }

    pub(super) fn record_check(&mut self) {
        self.check_at = Instant::now() + QUIET_PERIOD_MAX;
    }
}
