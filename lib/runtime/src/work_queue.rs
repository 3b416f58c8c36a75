//! Admission control for CPU-bound work.
//!
//! A [`WorkQueue`] allows only a small, fixed amount of work to run at a time. Other work waits in this queue, where it
//! can be prioritized and shed, which is not possible in the scheduler's run queue. Slots are released as fast as the
//! CPU completes work, so no rate has to be configured. Work is shed only when it has waited too long.
//!
//! A slot must be held across a yield point, or the queue never observes contention. It must not be held while waiting
//! for a peer, or network latency would be mistaken for load.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::lane::{Lane, Waiter};
use crate::backoff::random_fraction;

mod lane;

/// Multiplier applied to [`WorkQueueLimits::wait`] for urgent work, and for all work at the start of a burst.
const BURST_WAIT_FACTOR: u32 = 3;
/// Queue length above which new work is accepted only from callers that have nothing queued.
const WAITERS_MAX: usize = 8192;
/// Units of authenticated work started per unit of unauthenticated work when both kinds are waiting.
const AUTHENTICATED_SHARE: i64 = 3;
/// Bounds of a retry hint, before jitter shortens it by up to half.
const RETRY_HINT_MIN: Duration = Duration::from_millis(500);
const RETRY_HINT_MAX: Duration = Duration::from_secs(10);

/// The order in which queued work is started. Callers with the same priority are served round-robin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Runs before other authenticated work.
    Urgent,
    /// After urgent work.
    Normal,
    /// Runs only when no other authenticated work is waiting.
    Deferrable,
    /// Receives a quarter of the capacity while authenticated work is waiting, so that neither kind can starve the
    /// other.
    Unauthenticated,
}

/// The limits of a [`WorkQueue`], in the same units as the cost of its work.
#[derive(Clone, Copy, Debug)]
pub struct WorkQueueLimits {
    /// New work starts only while the work in progress is below this limit.
    pub capacity: usize,
    /// Maximum capacity that a single slot can consume. Even a large job uses only one thread, so it must leave
    /// capacity for other work.
    pub slot_max: usize,
    /// How long work may wait under sustained overload.
    pub wait: Duration,
}

/// The work was not started, because it would have waited too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the work queue is full")]
pub struct Shed;

/// A fair priority queue for CPU-bound work. Clones share the same queue.
#[derive(Clone, Debug)]
pub struct WorkQueue {
    limits: WorkQueueLimits,
    state: Arc<Mutex<QueueState>>,
}

#[derive(Debug, Default)]
struct QueueState {
    in_progress: usize,
    urgent: Lane,
    normal: Lane,
    deferrable: Lane,
    unauthenticated: Lane,
    waiters: usize,
    next_waiter: u64,
    /// Unauthenticated work goes next while this is positive.
    unauthenticated_credit: i64,
    /// When the queue last became non-empty.
    congested_since: Option<Instant>,
    /// Moving average of the time that one unit of work takes at full load.
    unit_time: Duration,
    /// The estimated time at which all work shed so far would have been completed.
    backlog_until: Option<Instant>,
}

/// Worker threads of the current runtime.
#[must_use]
pub fn worker_threads() -> usize {
    tokio::runtime::Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers())
}

impl WorkQueue {
    /// Creates an empty queue.
    #[must_use]
    pub fn new(limits: WorkQueueLimits) -> Self {
        let state = Arc::default();
        Self { limits, state }
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock()
    }

    /// Waits until work of this cost may start. Dropping the future removes the work from the queue.
    ///
    /// # Errors
    /// [`Shed`] if the work waited too long, or if the queue is full and the caller already has work queued.
    pub async fn admit(
        &self,
        priority: Priority,
        caller: &str,
        cost: usize,
    ) -> Result<WorkSlot, Shed> {
        let (now, cost) = (Instant::now(), cost.max(1));
        let size = cost.min(self.limits.slot_max);
        let slot = |stage| WorkSlot {
            queue: self.clone(),
            cost,
            size,
            stage,
        };
        let (mut slot, started, patience) = {
            let mut state = self.lock();
            // The queue is empty whenever there is spare capacity, so this cannot jump ahead of a waiter.
            if state.in_progress < self.limits.capacity {
                state.in_progress = state.in_progress.saturating_add(size);
                return Ok(slot(Stage::Started(now)));
            }
            if state.waiters >= WAITERS_MAX && state.lane(priority).contains(caller) {
                return Err(Shed);
            }
            let (start, started) = oneshot::channel();
            let id = state.next_waiter;
            state.next_waiter = id.wrapping_add(1);
            state.waiters = state.waiters.saturating_add(1);
            let caller: Arc<str> = caller.into();
            let waiter = Waiter { cost, size, start };
            state.lane(priority).push(&caller, id, waiter);
            let burst = self.limits.wait.saturating_mul(BURST_WAIT_FACTOR);
            let is_sustained = now - *state.congested_since.get_or_insert(now) > burst;
            let patience = match is_sustained && priority != Priority::Urgent {
                true => self.limits.wait,
                false => burst,
            };
            (slot(Stage::Queued(priority, caller, id)), started, patience)
        };
        let started = tokio::time::timeout(patience, started).await;
        slot.stage = Stage::Started(started.map_err(|_| Shed)?.map_err(|_| Shed)?);
        Ok(slot)
    }

    /// Suggests a retry delay for shed work of this cost. Each call extends the backlog, so retries are spread over the
    /// time needed to process all shed work.
    #[must_use]
    pub fn retry_hint(&self, cost: usize, jitter_seed: u64) -> Duration {
        let (now, mut state) = (Instant::now(), self.lock());
        let backlog = state
            .backlog_until
            .map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
            .saturating_add(state.unit_time.saturating_mul(units(cost)))
            .min(RETRY_HINT_MAX);
        state.backlog_until = Some(now + backlog);
        let half = backlog.max(RETRY_HINT_MIN) / 2;
        half.saturating_add(random_fraction(half, jitter_seed))
    }
}

fn units(cost: usize) -> u32 {
    u32::try_from(cost).unwrap_or(u32::MAX).max(1)
}

impl QueueState {
    const fn lane(&mut self, priority: Priority) -> &mut Lane {
        match priority {
            Priority::Urgent => &mut self.urgent,
            Priority::Normal => &mut self.normal,
            Priority::Deferrable => &mut self.deferrable,
            Priority::Unauthenticated => &mut self.unauthenticated,
        }
    }

    fn next_waiter(&mut self) -> Option<Waiter> {
        let authenticated = [&mut self.urgent, &mut self.normal, &mut self.deferrable]
            .into_iter()
            .find(|lane| !lane.is_empty());
        let Some(authenticated) = authenticated else {
            return self.unauthenticated.pop();
        };
        if self.unauthenticated.is_empty() {
            self.unauthenticated_credit = 0;
            return authenticated.pop();
        }
        let (waiter, weight) = match self.unauthenticated_credit > 0 {
            true => (self.unauthenticated.pop()?, -AUTHENTICATED_SHARE),
            false => (authenticated.pop()?, 1),
        };
        self.unauthenticated_credit += weight * i64::from(units(waiter.cost));
        Some(waiter)
    }

    fn note_departure(&mut self) {
        self.waiters = self.waiters.saturating_sub(1);
        if self.waiters == 0 {
            self.congested_since = None;
        }
    }
}

#[derive(Debug)]
enum Stage {
    Queued(Priority, Arc<str>, u64),
    Started(Instant),
}

/// A permit to run admitted work. Dropping it allows the next queued work to start.
#[derive(Debug)]
#[must_use = "the slot is released when it is dropped"]
pub struct WorkSlot {
    queue: WorkQueue,
    cost: usize,
    size: usize,
    stage: Stage,
}

impl WorkSlot {
    /// Releases the slot after yielding to other ready tasks. Use this for work that completed without an `await`.
    pub async fn release_after_yield(self) {
        tokio::task::yield_now().await;
    }
}

impl Drop for WorkSlot {
    fn drop(&mut self) {
        let (now, capacity) = (Instant::now(), self.queue.limits.capacity);
        let mut state = self.queue.lock();
        match &self.stage {
            Stage::Queued(priority, caller, id) => {
                // If the waiter is no longer queued, it has just been started and its capacity must be released.
                if state.lane(*priority).remove(caller, *id) {
                    return state.note_departure();
                }
            }
            // By Little's law, a saturated queue completes `capacity` units of work in the time that one slot is held.
            Stage::Started(since) => {
                let held = now.saturating_duration_since(*since);
                let sample = held.saturating_mul(units(self.size)) / units(self.cost);
                state.unit_time = state.unit_time * 7 / 8 + sample / units(capacity) / 8;
            }
        }
        state.in_progress = state.in_progress.saturating_sub(self.size);
        while state.in_progress < capacity
            && let Some(waiter) = state.next_waiter()
        {
            state.note_departure();
            state.in_progress = state.in_progress.saturating_add(waiter.size);
            // If the waiter is being dropped, it releases its own capacity.
            let _ = waiter.start.send(now);
        }
    }
}

#[cfg(test)]
mod tests;
