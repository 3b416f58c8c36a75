//! Gives each request its priority and cost in the server's [`WorkQueue`], which TLS handshakes share.
//!
//! A request is admitted before any cryptography, and never queues for its signature. Consensus, heartbeats, updates on
//! open streams, operators' requests and the server's own SVID bypass admission.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mintmark_access::{Caller, CallerIdentity};
use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::urgency::{BACKGROUND_WAIT_MAX, Urgency};
use mintmark_runtime::rate::{Rate, RateLimiter};
use mintmark_runtime::work_queue::{Priority, QueueWaits, WorkQueue, WorkSlot};
use mintmark_signer::issuance::batch::{LoadShedder, Overloaded};

use crate::metrics::Metrics;
use crate::request_limits::{RequestLimit, SVID_BATCH_MAX};

/// Cost of an attestation, resumption, token exchange or signed statement, expressed as a number of SVIDs.
const ENROLMENT_COST: usize = 8;
/// Cost of reading an agent's entries, of an inclusion proof, or of releasing a secret.
const LOOKUP_COST: usize = 4;
/// Rate at which an agent's SVIDs may overtake those of others. Requests beyond this rate get the next lower priority.
const URGENT_RATE: Rate = Rate {
    burst: 1_000,
    per_second: 10,
};
const DISK_FULL: Overloaded = Overloaded {
    cause: "the server's disk is full (see `mintmark help runbooks/full-disk`)",
    retry_after: Duration::from_secs(5),
};

/// The work that an agent requests with an [`Urgency`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentWork {
    /// This many X.509-SVIDs for workloads.
    Svids(usize),
    /// One JWT-SVID.
    Token,
    /// A renewal or re-attestation.
    OwnSvid,
    Proof,
}

/// Whether a request has already passed through the queue.
#[derive(Debug)]
pub enum Turn {
    Pending(Urgency),
    Granted(WorkSlot),
}

impl Turn {
    /// The turn of a request whose protocol has no urgency.
    pub const NORMAL: Self = Self::Pending(Urgency::Normal);
}

/// Returns the caller's ID if it is an agent with a current SVID.
#[must_use]
pub fn active_agent(caller: &Caller) -> Option<&SpiffeId> {
    match caller.identity() {
        CallerIdentity::Svid {
            agent: Some(Ok(agent)),
            ..
        } => Some(&agent.id),
        _ => None,
    }
}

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
        Self {
            queue: WorkQueue::new(QueueWaits {
                request: queue_wait,
                background: BACKGROUND_WAIT_MAX,
            }),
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

    #[must_use]
    pub const fn queue(&self) -> &WorkQueue {
        &self.queue
    }

    /// Returns true if agents are waiting for this server's capacity.
    #[must_use]
    pub fn is_backlogged(&self) -> bool {
        self.queue.is_backlogged()
    }

    /// Admits an agent's request.
    ///
    /// # Errors
    /// Fails if the request is shed.
    pub async fn admit(
        &self,
        agent: &SpiffeId,
        work: AgentWork,
        turn: Turn,
    ) -> Result<WorkSlot, Overloaded> {
        if work != AgentWork::Proof {
            self.check_disk()?;
        }
        let urgency = match turn {
            Turn::Pending(urgency) => urgency,
            Turn::Granted(slot) => return Ok(slot),
        };
        let (key, cost) = match work {
            AgentWork::Svids(count) => (agent.to_string(), count.min(SVID_BATCH_MAX)),
            AgentWork::Token => (agent.to_string(), 1),
            // With a separate key, the agent's workloads cannot consume its queue share or its urgent requests.
            AgentWork::OwnSvid => (format!("own {agent}"), ENROLMENT_COST),
            AgentWork::Proof => (agent.to_string(), LOOKUP_COST),
        };
        let may_overtake = || self.urgent_claims.try_acquire(&key, cost).is_ok();
        let priority = match urgency {
            Urgency::Expiring if may_overtake() => Priority::Urgent,
            // Older agents and SPIRE's send a whole rotation with this urgency, and tokens must not wait behind it.
            Urgency::Normal if work == AgentWork::Token => Priority::Interactive,
            Urgency::Expiring | Urgency::Normal => Priority::Normal,
            Urgency::Deferrable => Priority::Deferrable,
            // An agent replaces its own SVID last, so agents finish a rotation one by one, which shows its pace.
            Urgency::Background if work == AgentWork::OwnSvid && may_overtake() => {
                Priority::BackgroundFollowUp
            }
            Urgency::Background => Priority::Background,
        };
        self.wait(priority, &key, cost).await
    }

    /// Admits an attestation, a resumption or a token exchange. `urgency` applies only to an agent that attests again.
    ///
    /// # Errors
    /// Fails if the request is shed.
    pub async fn admit_enrolment(
        &self,
        caller: &Caller,
        urgency: Urgency,
    ) -> Result<WorkSlot, Overloaded> {
        if let Some(agent) = active_agent(caller) {
            return self
                .admit(agent, AgentWork::OwnSvid, Turn::Pending(urgency))
                .await;
        }
        self.check_disk()?;
        self.wait(
            Priority::Unauthenticated,
            &caller.rate_limit_key(),
            ENROLMENT_COST,
        )
        .await
    }

    /// Admits a request for a signed statement, even on a full disk: a server with more room needs one to join.
    ///
    /// # Errors
    /// Fails if the request is shed.
    pub async fn admit_statement(&self, caller: &Caller) -> Result<WorkSlot, Overloaded> {
        let priority = match caller.identity() {
            // Agents need statements promptly to confirm a denial.
            CallerIdentity::Svid { .. } => Priority::Control,
            _ => Priority::Unauthenticated,
        };
        self.wait(priority, &caller.rate_limit_key(), ENROLMENT_COST)
            .await
    }

    /// Admits the opening of an agent's stream, or a SPIRE agent's poll, without which it learns of no withdrawal.
    /// The entries must be read afterwards, because yielding after the read would let a ban overtake them.
    ///
    /// # Errors
    /// Fails if the request is shed.
    pub async fn admit_sync(&self, agent: &SpiffeId) -> Result<(), Overloaded> {
        let slot = self
            .wait(Priority::Control, agent.as_str(), LOOKUP_COST)
            .await?;
        slot.release_after_yield().await;
        Ok(())
    }

    /// Admits the release of a secret's value to an agent. An update is less urgent, because every node may want it.
    ///
    /// # Errors
    /// Fails if the request is shed.
    pub async fn admit_secret(&self, agent: &str, is_update: bool) -> Result<WorkSlot, Overloaded> {
        let priority = if is_update {
            Priority::Normal
        } else {
            Priority::Interactive
        };
        let mut slot = self.wait(priority, agent, LOOKUP_COST).await?;
        slot.yield_cpu().await;
        Ok(slot)
    }

    fn check_disk(&self) -> Result<(), Overloaded> {
        if self.is_disk_full.load(Ordering::Relaxed) {
            return Err(DISK_FULL);
        }
        Ok(())
    }

    async fn wait(
        &self,
        priority: Priority,
        key: &str,
        cost: usize,
    ) -> Result<WorkSlot, Overloaded> {
        self.queue.admit(priority, key, cost).await.map_err(|_| {
            // Deferring background work is routine in a large fleet, so it is not reported as overload.
            if priority.is_background() {
                Overloaded::new(
                    self.queue
                        .background_retry_hint(cost, draw_u64(&*self.entropy)),
                )
            } else {
                self.shed(cost)
            }
        })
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
            let slot = admission.admit(
                &agent,
                AgentWork::Svids(1),
                Turn::Pending(Urgency::Expiring),
            );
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
            let slot = admission
                .admit(&agent, AgentWork::Svids(250), Turn::Pending(urgency))
                .await;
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
