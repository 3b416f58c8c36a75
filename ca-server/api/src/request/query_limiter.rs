//! Serializes each caller's expensive queries. Request rates are limited separately by
//! `RequestGuard::rate_limit_report`.
//!
//! Each caller runs one expensive query at a time, and its other queries wait without holding the state lock. Each
//! query is followed by a cooldown proportional to the time for which it may have blocked commands. As a result, no
//! caller can starve writes, regardless of query rate or state size, and occasional queries are not delayed.
//!
//! Two further limits are shared by all callers. State copies, which block commands the longest, go through a single
//! queue with the same cooldown. Searches and listings, which consist of many short reads, may skip their cooldown until
//! a small shared allowance is exhausted. A command waits for at most one of these reads, because the lock blocks new
//! readers while a writer is waiting.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Mutex as Queue, OwnedMutexGuard};
use tokio::time::Instant;

/// Cooldown as a multiple of the time spent reading. This limits each caller to a 25% duty cycle.
const COOLDOWN_FACTOR: u32 = 3;

/// Maximum cooldown time that searches may skip in one burst.
const BURST: Duration = Duration::from_millis(900);

/// Time to replenish the burst allowance, as a multiple of the skipped cooldown.
const BURST_REFILL_FACTOR: u32 = 2;

/// Key of the queue for state copies. It cannot collide with a caller's key.
const COPY_QUEUE: &str = "";

/// Minimum number of queues before idle ones are removed.
const QUEUES_MIN: usize = 64;

/// The per-caller queues. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct CallerQueryLimiter(Arc<Mutex<Queues>>);

#[derive(Debug, Default)]
struct Queues {
    by_caller: BTreeMap<String, CallerQueue>,
    /// The number of queues that remained after the last cleanup.
    needed: usize,
    /// When the search burst allowance will be fully replenished.
    burst_refilled_at: Option<Instant>,
}

/// A lock that serializes one caller's queries and stores the time at which its cooldown ends.
type CallerQueue = Arc<Queue<Instant>>;

/// Permission to run one query. The caller's next query waits until this is dropped.
#[derive(Debug)]
pub struct QuerySlot {
    rests_until: OwnedMutexGuard<Instant>,
    looked: Duration,
}

impl CallerQueryLimiter {
    /// Waits for the caller's earlier queries and their cooldown.
    pub async fn acquire(&self, caller: String) -> QuerySlot {
        let rests_until = self.queue_of(caller).lock_owned().await;
        if *rests_until > Instant::now() {
            tokio::time::sleep_until(*rests_until).await;
        }
        QuerySlot {
            rests_until,
            looked: Duration::ZERO,
        }
    }

    /// Waits until earlier state copies on this server have finished and their cooldown has elapsed.
    pub async fn acquire_for_copy(&self) -> QuerySlot {
        self.acquire(COPY_QUEUE.to_owned()).await
    }

    /// Releases the slot after one read of a search, skipping the cooldown if the burst allowance covers it.
    pub fn release_with_burst(&self, mut slot: QuerySlot) {
        let now = Instant::now();
        let cost = slot
            .looked
            .saturating_mul(COOLDOWN_FACTOR * BURST_REFILL_FACTOR);
        let mut queues = self.0.lock();
        let refilled_at = queues.burst_refilled_at.unwrap_or(now);
        let debt = refilled_at
            .saturating_duration_since(now)
            .saturating_add(cost);
        if debt <= BURST.saturating_mul(BURST_REFILL_FACTOR) {
            queues.burst_refilled_at = now.checked_add(debt);
            slot.looked = Duration::ZERO;
        }
    }

    fn queue_of(&self, caller: String) -> CallerQueue {
        let now = Instant::now();
        // No critical section can leave the map inconsistent.
        let mut queues = self.0.lock();
        // Clean up only when the map has doubled in size, so that a burst of calls from all agents does not trigger a
        // scan per call.
        if queues.by_caller.len() / 2 >= queues.needed.max(QUEUES_MIN / 2) {
            queues.by_caller.retain(|_, queue| {
                let rests = queue.try_lock().is_ok_and(|until| *until > now);
                rests || Arc::strong_count(queue) > 1
            });
            queues.needed = queues.by_caller.len();
        }
        let queue = queues
            .by_caller
            .entry(caller)
            .or_insert_with(|| Arc::new(Queue::new(now)));
        Arc::clone(queue)
    }
}

impl QuerySlot {
    /// Runs a read of the state, and charges its duration to the caller.
    pub fn run_timed<R>(&mut self, read_state: impl FnOnce() -> R) -> R {
        let began = Instant::now();
        let seen = read_state();
        self.looked = self.looked.saturating_add(began.elapsed());
        seen
    }
}

impl Drop for QuerySlot {
    fn drop(&mut self) {
        let now = Instant::now();
        let rest = self.looked.saturating_mul(COOLDOWN_FACTOR);
        *self.rests_until = now.checked_add(rest).unwrap_or(now);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use futures_util::FutureExt as _;
    use mintmark_proto::mintmark::cluster::v1::CheckEntriesRequest;
    use mintmark_proto::mintmark::cluster::v1::cluster_server::Cluster as _;

    use super::*;
    use crate::testing::{TestServer, local_request};

    fn turn(query_limiter: &CallerQueryLimiter, caller: &str) -> Option<QuerySlot> {
        // Otherwise Tokio's cooperative budget makes the task yield after 128 acquisitions.
        tokio::task::unconstrained(query_limiter.acquire(caller.to_owned())).now_or_never()
    }

    #[tokio::test(start_paused = true)]
    async fn a_caller_has_one_turn_at_a_time_and_keeps_nobody_else_waiting() {
        let turns = CallerQueryLimiter::default();
        let first = turn(&turns, "a").unwrap();
        assert!(turn(&turns, "a").is_none());
        assert!(turn(&turns, "b").is_some());
        drop(first);
        assert!(turn(&turns, "a").is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_caller_rests_longer_than_it_looked() {
        let turns = CallerQueryLimiter::default();
        let mut first = turn(&turns, "a").unwrap();
        first.looked = Duration::from_secs(2);
        drop(first);
        let began = Instant::now();
        drop(turns.acquire("b".to_owned()).await);
        assert_eq!(began.elapsed(), Duration::ZERO);
        drop(turns.acquire("a".to_owned()).await);
        assert_eq!(began.elapsed(), Duration::from_secs(6));
    }

    #[tokio::test(start_paused = true)]
    async fn searches_share_one_allowance_and_then_cool_down() {
        let (limiter, step) = (CallerQueryLimiter::default(), Duration::from_millis(10));
        let skips_cooldown = |caller: usize| {
            let mut slot = turn(&limiter, &caller.to_string()).unwrap();
            slot.looked = step;
            limiter.release_with_burst(slot);
            turn(&limiter, &caller.to_string()).is_some()
        };
        assert_eq!((0..100).filter(|one| skips_cooldown(*one)).count(), 30);
        tokio::time::advance(Duration::from_millis(600)).await;
        assert_eq!((0..100).filter(|one| skips_cooldown(*one)).count(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn endless_searching_leaves_most_of_the_time_to_commands() {
        let limiter = CallerQueryLimiter::default();
        let (began, step) = (Instant::now(), Duration::from_millis(10));
        for _ in 0..1_000 {
            let mut slot = limiter.acquire("a".to_owned()).await;
            tokio::time::sleep(step).await;
            slot.looked = step;
            limiter.release_with_burst(slot);
        }
        assert!(began.elapsed() * 2 / 5 > step * 1_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_dry_run_waits_for_the_cooldown_of_another_callers_copy() {
        let server = TestServer::new().await;
        let service = &server.services.cluster;
        let mut other = service.guard.query_limiter.acquire_for_copy().await;
        other.looked = Duration::from_millis(100);
        drop(other);
        let began = Instant::now();
        let request = local_request(CheckEntriesRequest::default());
        service.check_entries(request).await.unwrap();
        assert!(began.elapsed() >= Duration::from_millis(300));
    }

    #[tokio::test(start_paused = true)]
    async fn callers_are_forgotten_when_they_have_rested() {
        let turns = CallerQueryLimiter::default();
        let all: Vec<_> = (0..1_000)
            .map(|caller| turn(&turns, &caller.to_string()))
            .collect();
        let kept = || turns.0.lock().by_caller.len();
        assert_eq!(kept(), all.len(), "nobody loses their place");
        drop(all);
        for caller in 1_000..10_000 {
            drop(turn(&turns, &caller.to_string()));
        }
        assert!(kept() <= QUEUES_MIN, "{}", kept());
    }
}
