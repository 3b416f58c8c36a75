//! Limits the number and duration of the cloud API calls that nodes can trigger.
//!
//! A CA rotation causes all agents to attest at once, and some calls are made on behalf of nodes that are not yet
//! authenticated.

use std::time::Duration;

use mintmark_cloud::CloudError;

use crate::k8s_psat::review_slots::ReviewSlots;

/// Timeout for one step, including time spent queued. An attestation has up to two steps and must complete within 15 s.
const STEP_TIMEOUT: Duration = Duration::from_secs(7);

#[derive(Debug)]
pub(crate) struct CloudCalls {
    service: &'static str,
    slots: ReviewSlots,
}

impl CloudCalls {
    pub(crate) fn new(service: &'static str) -> Self {
        let slots = ReviewSlots::default();
        Self { service, slots }
    }

    /// Runs calls on behalf of a node at `address`.
    pub(crate) async fn run<T>(
        &self,
        address: &str,
        calls: impl Future<Output = Result<T, CloudError>>,
    ) -> Result<T, CloudError> {
        let queued = Box::pin(async {
            let _slot = self.slots.acquire(address).await;
            calls.await
        });
        let result = tokio::time::timeout(STEP_TIMEOUT, queued).await;
        result.unwrap_or_else(|_| {
            let (service, seconds) = (self.service, STEP_TIMEOUT.as_secs());
            Err(CloudError::Unavailable(format!(
                "{service} did not respond within {seconds} s"
            )))
        })
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use axum::Router;
    use futures_util::future::join_all;

    use crate::AttestationError;

    /// Counts requests, and never responds.
    #[derive(Default)]
    pub(crate) struct SilentService(Arc<AtomicUsize>);

    impl SilentService {
        pub(crate) fn router(&self) -> Router {
            let requests = Arc::clone(&self.0);
            Router::new().fallback(move || {
                requests.fetch_add(1, Ordering::Relaxed);
                std::future::pending::<()>()
            })
        }

        /// Attests many nodes concurrently from one address, and asserts that only a few calls reach the service and
        /// that no node is rejected.
        pub(crate) async fn assert_calls_are_limited<T, F>(&self, attest: impl Fn(usize) -> F)
        where
            F: Future<Output = Result<T, AttestationError>>,
        {
            let pending = async {
                tokio::time::sleep(Duration::from_secs(2)).await;
                self.0.load(Ordering::Relaxed)
            };
            let (outcomes, pending) = tokio::join!(join_all((0..24).map(attest)), pending);
            assert_eq!(pending, 16);
            for outcome in outcomes {
                assert!(matches!(
                    outcome,
                    Err(AttestationError::VerifierUnavailable(_))
                ));
            }
        }
    }
}
