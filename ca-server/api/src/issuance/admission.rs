//! Decides which issuing requests start, wait or are shed.
//!
//! A request is admitted before its CSRs are parsed, and holds its slot until its intents are proposed. Commit latency
//! therefore does not count as load. Signing never has to wait, so admitted work always runs to completion. Operator
//! commands and the server's own SVID bypass admission.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mintmark_access::{Caller, CallerIdentity};
use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::rate::{Rate, RateLimiter};
use mintmark_runtime::work_queue::{
    Priority, WorkQueue, WorkQueueLimits, WorkSlot, worker_threads,
};
use mintmark_signer::issuance::batch::{BATCH_INTENTS_MAX, LoadShedder, Overloaded};

use crate::metrics::Metrics;
use crate::request_limits::RequestLimit;

/// Maximum number of in-progress SVIDs per worker thread, equivalent to a few milliseconds of work.
const SVIDS_PER_THREAD: usize = 128;
/// Limit across all threads.
const SVIDS_MAX: usize = 2048;
/// Cost of an attestation, resumption, token exchange or signed statement, expressed as a number of SVIDs.
const ENROLMENT_COST: usize = 8;
/// Rate at which an agent may request urgent SVIDs. Requests beyond this rate get normal priority.
const URGENT_RATE: Rate = Rate {
    burst: 1_000,
    per_second: 10,
};
const DISK_FULL: Overloaded = Overloaded {
    cause: "the server's disk is full (see `mintmark help runbooks/full-disk`)",
    retry_after: Duration::from_secs(5),
};

/// Admission control of one server. Clones share it.
#[derive(Debug, Clone)]
pub struct Admission {
    queue: WorkQueue,
    is_disk_full: Arc<AtomicBool>,
    urgent_claims: Arc<RateLimiter>,
    entropy: Arc<dyn Entropy>,
    /// Shared, because every stream holds clones of this.
    metrics: Arc<Metrics>,
}

impl LoadShedder for Admission {
    fn shed(&self, count: usize) -> Overloaded {
        self.metrics.count_limit_hit(RequestLimit::QueueWait);
        let retry_after = self.queue.retry_hint(count, draw_u64(&*self.entropy));
        Overloaded::new(retry_after)
    }
}

impl Admission {
    /// `queue_wait` is how long a request may wait under sustained overload.
    #[must_use]
    pub fn new(queue_wait: Duration, entropy: Arc<dyn Entropy>, metrics: Metrics) -> Self {
        let capacity = SVIDS_PER_THREAD.saturating_mul(worker_threads());
        let queue = WorkQueue::new(WorkQueueLimits {
            // A capacity smaller than one full command would keep batches small.
            capacity: capacity.clamp(BATCH_INTENTS_MAX, SVIDS_MAX),
            slot_max: SVIDS_PER_THREAD,
            wait: queue_wait,
        });
        Self {
            queue,
            is_disk_full: Arc::default(),
            urgent_claims: Arc::new(RateLimiter::new(URGENT_RATE)),
            entropy,
            metrics: Arc::new(metrics),
        }
    }

    /// Sheds all issuance while set, which leaves the rest of the disk for the commands that shrink the audit log.
    pub fn set_disk_full(&self, is_full: bool) {
        self.is_disk_full.store(is_full, Ordering::Relaxed);
    }

    /// Admits an agent's request for `count` workload SVIDs.
    ///
    /// # Errors
    /// Fails if the request is shed.
    pub async fn admit_workload_svids(
        &self,
        agent: &SpiffeId,
        urgency: Urgency,
        count: usize,
    ) -> Result<WorkSlot, Overloaded> {
        let priority = match urgency {
            Urgency::Expiring => self.claim_urgency(agent.as_str(), count),
            Urgency::Normal => Priority::Normal,
            Urgency::Deferrable | Urgency::Background => Priority::Deferrable,
        };
        self.admit(priority, agent.as_str(), count).await
    }

    /// Admits the renewal of an agent's own SVID, on which all of its workloads depend.
    ///
    /// # Errors
    /// Fails if the request is shed.
    pub async fn admit_agent_svid(&self, agent: &SpiffeId) -> Result<WorkSlot, Overloaded> {
        // Use a separate key, so that the agent's workloads cannot consume its queue share or its urgent-request
        // allowance.
        let key = format!("own {agent}");
        let priority = self.claim_urgency(&key, ENROLMENT_COST);
        self.admit(priority, &key, ENROLMENT_COST).await
    }

    /// Admits an attestation, a resumption or a token exchange.
    ///
    /// # Errors
    /// Fails if the request is shed.
    pub async fn admit_enrolment(&self, caller: &Caller) -> Result<WorkSlot, Overloaded> {
        // Agents that support re-attestation use it to renew their SVID.
        if let CallerIdentity::Svid {
            agent: Some(Ok(agent)),
            ..
        } = caller.identity()
        {
            return self.admit_agent_svid(&agent.id).await;
        }
        let key = caller.rate_limit_key();
        self.admit(Priority::Unauthenticated, &key, ENROLMENT_COST)
            .await
    }

    /// Admits a request for a signed statement, even on a full disk: a server with more room needs one to join.
    ///
    /// # Errors
    /// Fails if the request is shed.
    pub async fn admit_statement(&self, caller: &Caller) -> Result<WorkSlot, Overloaded> {
        let key = caller.rate_limit_key();
        let admitted = self
            .queue
            .admit(Priority::Unauthenticated, &key, ENROLMENT_COST)
            .await;
        admitted.map_err(|_| self.shed(ENROLMENT_COST))
    }

    fn claim_urgency(&self, key: &str, cost: usize) -> Priority {
        match self.urgent_claims.try_acquire(key, cost) {
            Ok(()) => Priority::Urgent,
            Err(_) => Priority::Normal,
        }
    }

    async fn admit(
        &self,
        priority: Priority,
        key: &str,
        cost: usize,
    ) -> Result<WorkSlot, Overloaded> {
        if self.is_disk_full.load(Ordering::Relaxed) {
            return Err(DISK_FULL);
        }
        let admitted = self.queue.admit(priority, key, cost).await;
        admitted.map_err(|_| self.shed(cost))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::cell::RefCell;

    use mintmark_identity::entropy::SeededEntropy;

    use super::*;

    #[tokio::test]
    async fn no_issuance_is_admitted_while_the_disk_is_full() {
        let entropy = Arc::new(SeededEntropy::new(1));
        let admission = Admission::new(Duration::from_secs(1), entropy, Metrics::default());
        let agent = SpiffeId::parse("spiffe://example.org/agent").unwrap();
        for is_full in [true, false] {
            admission.set_disk_full(is_full);
            let slot = admission.admit_workload_svids(&agent, Urgency::Expiring, 1);
            assert_eq!(slot.await.is_err(), is_full);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_that_always_claims_urgency_does_not_starve_the_others() {
        let entropy = Arc::new(SeededEntropy::new(1));
        let admission = Admission::new(Duration::from_secs(1), entropy, Metrics::default());
        let started = RefCell::new(Vec::new());
        let request = async |name: &'static str, urgency| {
            let agent = SpiffeId::parse(&format!("spiffe://example.org/{name}")).unwrap();
            let slot = admission.admit_workload_svids(&agent, urgency, 250).await;
            started.borrow_mut().push(name);
            tokio::time::sleep(Duration::from_millis(10)).await;
            drop(slot.unwrap());
        };
        let mut requests = vec![("greedy", Urgency::Expiring); 20];
        requests.extend([("new", Urgency::Normal), ("expiring", Urgency::Expiring)]);
        let requests = requests.into_iter();
        futures_util::future::join_all(requests.map(|(name, urgency)| request(name, urgency)))
            .await;
        let position = |name| started.borrow().iter().position(|one| *one == name);
        // Two started at once, and four fit into its claim.
        assert!(position("expiring").unwrap() <= 3, "{started:?}");
        assert!(position("expiring") < position("new"), "{started:?}");
        assert!(position("new").unwrap() <= 7, "{started:?}");
    }
}
