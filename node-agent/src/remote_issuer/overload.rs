//! Tracks when requests may be sent again after a server has shed load.

use std::{collections::BTreeMap, sync::Arc};

use mintmark_proto::urgency::Urgency;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tonic::Status;

use crate::{
    grpc_status::{background_overload_delay, overload_delay},
    issuer::IssueError,
};

/// The active retry hints, tracked per urgency so that a shed routine renewal does not delay an urgent renewal. Clones
/// share state.
#[derive(Clone, Debug, Default)]
pub struct RetryHints(Arc<Mutex<BTreeMap<Urgency, (Instant, IssueError)>>>);

impl RetryHints {
    /// Records the retry hint of a failed call if the server shed it. `error` is the error to return to callers.
    pub(super) fn record(&self, urgency: Urgency, status: &Status, error: &IssueError) {
        let hint = match urgency {
            Urgency::Background => background_overload_delay(status),
            _ => overload_delay(status),
        };
        if let Some(delay) = hint {
            let until = Instant::now() + delay;
            self.lock().insert(urgency, (until, error.clone()));
        }
    }

    /// Waits until a request of this urgency may be sent.
    pub(super) async fn wait(&self, urgency: Urgency) {
        if let Some((until, _)) = self.active_hint(urgency) {
            tokio::time::sleep_until(until).await;
        }
    }

    /// Returns the server's previous error while its retry hint is active. Used by callers that cannot wait.
    pub(super) fn check(&self, urgency: Urgency) -> Result<(), IssueError> {
        self.active_hint(urgency)
            .map_or(Ok(()), |(_, error)| Err(error))
    }

    fn active_hint(&self, urgency: Urgency) -> Option<(Instant, IssueError)> {
        let hints = self.lock();
        let hint = hints.get(&urgency);
        hint.filter(|(until, _)| *until > Instant::now()).cloned()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Urgency, (Instant, IssueError)>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::grpc_status::tests::overloaded;

    #[tokio::test(start_paused = true)]
    async fn a_hint_delays_only_requests_of_the_urgency_that_was_shed() {
        let (hints, started) = (RetryHints::default(), Instant::now());
        let (delay, error) = (Duration::from_secs(3), IssueError::no_answer());
        hints.record(Urgency::Normal, &overloaded(delay), &error);
        hints.record(Urgency::Expiring, &Status::unavailable("down"), &error);
        hints.wait(Urgency::Expiring).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        assert_eq!(hints.check(Urgency::Normal), Err(error));
        hints.wait(Urgency::Normal).await;
        assert_eq!(started.elapsed(), delay);
        assert_eq!(hints.check(Urgency::Normal), Ok(()));
    }
}
