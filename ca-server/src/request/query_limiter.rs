//! Runs expensive queries of one caller one at a time.
//!
//! Always: a caller has one such question looked up at a time, and the others wait without holding anything; after each,
//! the caller rests for a multiple of the time for which commands may have waited. So nobody can keep the state from
//! changing, however often they ask and however much there is, and whoever asks now and then notices nothing.
//!
//! Not here: how often a caller may ask at all (`RequestGuard::report`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{Mutex as Queue, OwnedMutexGuard};
use tokio::time::Instant;

/// After reading the state, a caller rests this many times as long, so that it reads for at most a quarter of the
/// time.
const COOLDOWN_FACTOR: u32 = 3;

/// How many queues are kept before those that nobody needs are removed.
const QUEUES_MIN: usize = 64;

/// The queues of all callers. A clone has the same ones.
#[derive(Debug, Clone, Default)]
pub struct CallerQueryLimiter(Arc<Mutex<Queues>>);

#[derive(Debug, Default)]
struct Queues {
    by_caller: BTreeMap<String, CallerQueue>,
    /// How many were needed when it was last looked.
    needed: usize,
}

/// Waited for by one caller's questions; says until when the caller rests.
type CallerQueue = Arc<Queue<Instant>>;

/// A caller's turn. Its next question waits until this is dropped.
#[derive(Debug)]
pub struct QuerySlot {
    rests_until: OwnedMutexGuard<Instant>,
    looked: Duration,
}

impl CallerQueryLimiter {
    /// Waits for the caller's turn.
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
        // Every critical section leaves the map whole.
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Only when there are twice as many: all agents may ask at once, and none should wait for a look at each other one.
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
    /// Measures a look at the state.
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
        // Otherwise Tokio lets one task wait after it took 128 turns.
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
