//! Limits an agent to one parked request for X.509-SVIDs, and abandons that request once it can no longer wait.

use std::sync::Arc;

use mintmark_identity::clock::{Clock, Timestamp};
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::renewal_timer::sleep_until_renewal;
use tokio::sync::Mutex;

use crate::cache::{AgentCache, renewal_urgency::RenewalUrgency, state::AgentState};

/// The place for a background request, which the workloads' SVIDs share with the agent's own. Clones share it.
#[derive(Clone, Debug)]
pub struct BackgroundSlot {
    occupied: Arc<Mutex<()>>,
    cache: AgentCache,
    clock: Arc<dyn Clock>,
}

impl BackgroundSlot {
    #[must_use]
    pub fn new(cache: AgentCache, clock: Arc<dyn Clock>) -> Self {
        Self {
            occupied: Arc::default(),
            cache,
            clock,
        }
    }

    /// Runs `request` when the slot is free. Drops it and returns `None` as soon as `urgency` is above background.
    pub async fn run<T>(
        &self,
        urgency: impl Fn(&AgentState, Timestamp) -> RenewalUrgency,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        self.until_urgent(urgency, Box::pin(self.occupy(request)))
            .await
    }

    /// Like [`Self::run`], but after the workloads' tainted SVIDs. The agent's own renewal replaces the connection, where
    /// their request would lose its place in the server's queue.
    pub async fn run_last<T>(
        &self,
        urgency: impl Fn(&AgentState, Timestamp) -> RenewalUrgency,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let mut states = self.cache.watch();
        let response = Box::pin(async {
            tokio::select! {
                biased;
                _ = states.wait_for(|state| state.is_free_of_tainted_svids()) => {}
                // An entry that cannot be renewed must not expose the agent's SVID to the revocation.
                () = self.cache.wait_for_failed_renewal() => {}
            }
            self.occupy(request).await
        });
        self.until_urgent(urgency, response).await
    }

    async fn occupy<T>(&self, request: impl Future<Output = T>) -> T {
        let _slot = self.occupied.lock().await;
        request.await
    }

    /// Each change of the state costs a lookup for each SVID of one background batch, however many entries the node has.
    async fn until_urgent<T>(
        &self,
        urgency: impl Fn(&AgentState, Timestamp) -> RenewalUrgency,
        mut response: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        let mut states = self.cache.watch();
        loop {
            let now = self.clock.now();
            let state = Arc::clone(&states.borrow_and_update());
            let RenewalUrgency {
                level: Urgency::Background,
                escalates_at: Some(at),
            } = urgency(&state, now)
            else {
                return None;
            };
            tokio::select! {
                biased;
                response = &mut response => return Some(response),
                Ok(()) = states.changed() => {}
                () = sleep_until_renewal(&*self.clock, at.since(now)) => {}
            }
        }
    }
}
