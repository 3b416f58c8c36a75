//! Tracks whether the peer's TCP stack has acknowledged all data, for protocols that have no application-level
//! acknowledgements.
//!
//! Data sent after the peer has closed the connection is considered lost. A TCP acknowledgement does not prove that the
//! receiver has read the data. The receiver signals this by closing the connection after the sender does.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt};

use crate::platform;

/// Polling interval and limit. The last packets are normally acknowledged within one round trip.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const POLLS_MAX: u32 = 2_500;

/// Tracks the acknowledgements on one connection, even after it is wrapped in TLS.
#[derive(Debug, Default)]
pub struct TcpAckTracker(Option<OwnedFd>);

impl TcpAckTracker {
    /// Creates a tracker for this socket.
    #[must_use]
    pub(super) fn for_socket(socket: OwnedFd) -> Self {
        Self(Some(socket))
    }

    /// Waits until the peer has acknowledged all data. Call this after both sides have closed the connection.
    ///
    /// # Errors
    /// `ConnectionReset` or another socket error if data was lost, and `TimedOut` if no acknowledgement arrives.
    pub async fn wait_until_delivered(&self) -> io::Result<()> {
        // Simulated networks never lose data without reporting an error.
        let Some(socket) = &self.0 else {
            return Ok(());
        };
        for _ in 0..POLLS_MAX {
            // Read the queue before the error, because a reset empties the queue.
            let is_acknowledged = platform::is_all_acknowledged(socket)?;
            match getsockopt(socket, sockopt::SocketError)? {
                0 if is_acknowledged => return Ok(()),
                0 => tokio::time::sleep(POLL_INTERVAL).await,
                error => return Err(io::Error::from_raw_os_error(error)),
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}

#[cfg(test)]
#[allow(
    clippy::unwrap_used,
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "tests of the machine's network"
)]
mod tests {
    use std::io::Read as _;
    use std::net::TcpListener;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use crate::network::{Network as _, OsNetwork};

    /// Sends and closes, then returns whether delivery is confirmed. The server reads either everything or nothing.
    async fn sent(reads: bool) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().into();
        let (mut stream, arrival) = OsNetwork
            .connect_with_delivery_tracker(&address)
            .await
            .unwrap();
        let (mut accepted, _) = listener.accept().unwrap();
        if !reads {
            drop(accepted);
            // The peer's close has arrived by now, but one write still succeeds.
            let _ = stream.write_all(b"leaf").await;
            let _ = stream.shutdown().await;
            let ended = stream.read(&mut [0; 8]).await;
            return ended.is_ok_and(|length| length == 0)
                && arrival.wait_until_delivered().await.is_ok();
        }
        stream.write_all(b"leaf").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut heard = Vec::new();
        accepted.read_to_end(&mut heard).unwrap();
        drop(accepted);
        assert_eq!(stream.read(&mut [0; 8]).await.unwrap(), 0);
        arrival.wait_until_delivered().await.is_ok()
    }

    #[tokio::test]
    async fn what_a_closed_connection_was_sent_has_not_arrived() {
        assert!(sent(true).await, "it was read");
        assert!(!sent(false).await, "nobody was there any more");
    }
}
