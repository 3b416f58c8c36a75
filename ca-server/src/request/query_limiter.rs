//! Serializes each caller's expensive queries. Request rates are limited separately by
//! `RequestGuard::rate_limit_report`.
//!
//! A caller runs one such query at a time, and the others wait without holding the state lock. After each query, the
//! caller cools down for a multiple of the time that it may have blocked commands. No caller can starve writes,
//! regardless of query rate or state size, and occasional queries are not delayed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{Mutex as Queue, OwnedMutexGuard};
use tokio::time::Instant;

/// Cooldown as a multiple of the time spent reading, which limits a caller to a quarter of the time.
const COOLDOWN_FACTOR: u32 = 3;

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
}

/// A lock that orders one caller's queries, and holds the end of its cooldown.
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

    fn queue_of(&self, caller: String) -> CallerQueue {
        let now = Instant::now();
        // No critical section can leave the map inconsistent.
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Clean up only when the map has doubled, so that a burst from all agents does not scan it once per call.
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

    use super::*;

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
    async fn callers_are_forgotten_when_they_have_rested() {
        let turns = CallerQueryLimiter::default();
        let all: Vec<_> = (0..1_000)
            .map(|caller| turn(&turns, &caller.to_string()))
            .collect();
        let kept = || turns.0.lock().unwrap().by_caller.len();
        assert_eq!(kept(), all.len(), "nobody loses their place");
        drop(all);
        for caller in 1_000..10_000 {
            drop(turn(&turns, &caller.to_string()));
        }
        assert!(kept() <= QUEUES_MIN, "{}", kept());
    }
}
