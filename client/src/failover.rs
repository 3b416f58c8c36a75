//! Finds a responsive server without blocking on servers that are hung.
//!
//! Only probes are sent to multiple servers. The command itself is sent once, to the selected server, so a change is
//! never applied twice. Earlier probes are not cancelled when the next probe starts, so a high-latency server is still
//! selected if no other server responds.

use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tonic::Status;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// How long to wait for a server to respond before also probing the next server.
const HEAD_START: Duration = Duration::from_secs(1);
/// How long a server may take to connect and respond to a health check.
pub const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs probes in order, starting each probe when the previous probe has finished or its head start has elapsed.
pub struct StaggeredProbes<F> {
    waiting: std::vec::IntoIter<Pin<Box<F>>>,
    running: FuturesUnordered<Pin<Box<F>>>,
}

impl<F: Future> StaggeredProbes<F> {
    pub fn new(probes: impl Iterator<Item = F>) -> Self {
        Self {
            waiting: probes.map(Box::pin).collect::<Vec<_>>().into_iter(),
            running: FuturesUnordered::new(),
        }
    }

    /// Returns the result of the next probe to finish, or `None` once all probes have finished.
    pub async fn next(&mut self) -> Option<F::Output> {
        for probe in self.waiting.by_ref() {
            self.running.push(probe);
            if let Ok(outcome) = tokio::time::timeout(HEAD_START, self.running.next()).await {
                return outcome;
            }
        }
        self.running.next().await
    }
}

/// Whether a server reports that it is ready for requests.
pub async fn is_serving(channel: Channel) -> Result<bool, Status> {
    let mut client = HealthClient::new(channel);
    let response = client.check(HealthCheckRequest::default());
    let response = tokio::time::timeout(HEALTH_CHECK_TIMEOUT, response).await;
    let response = response.map_err(|_| Status::deadline_exceeded("the request timed out"))??;
    Ok(response.into_inner().status() == ServingStatus::Serving)
}

/// Whether a server accepts connections but does not respond.
pub async fn is_frozen(channel: Channel) -> bool {
    let checked = is_serving(channel).await;
    checked.is_err_and(|status| status.code() == tonic::Code::DeadlineExceeded)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const FROZEN: u64 = 1_000_000;

    /// Which server responds first if they take so many milliseconds, and how many were probed.
    async fn first(delays: &[u64]) -> (Option<usize>, usize) {
        let probed = &Cell::new(0);
        let probes = delays.iter().enumerate().map(|(server, delay)| async move {
            probed.set(probed.get() + 1);
            tokio::time::sleep(Duration::from_millis(*delay)).await;
            server
        });
        (StaggeredProbes::new(probes).next().await, probed.get())
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_server_is_skipped_and_a_distant_one_is_not() {
        assert_eq!(first(&[]).await, (None, 0));
        assert_eq!(first(&[5, 5, 5]).await, (Some(0), 1));
        assert_eq!(first(&[FROZEN, 5, 5]).await, (Some(1), 2));
        assert_eq!(first(&[FROZEN, FROZEN, 5]).await, (Some(2), 3));
        // Connecting and checking take several round trips of 300 ms, and more after a lost packet.
        assert_eq!(first(&[2_500, FROZEN, FROZEN]).await, (Some(0), 3));
    }
}
