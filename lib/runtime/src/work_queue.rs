//! Admission control for CPU-bound work.
//!
//! A [`WorkQueue`] lets only a little work run at a time, in proportion to the CPU that the process may use. Other work
//! waits here, where it can be prioritized and shed, which is not possible in the scheduler's run queue. Slots are
//! released as fast as work completes, so no rate has to be configured. The unit of cost is the issuance of one SVID.
//!
//! Work counts as *running* for its first pass through the scheduler, so a long run queue slows admission, but a distant
//! peer does not. Work that needs the log also counts as *unfinished* until its slot is dropped. That limit is much
//! larger, and slows admission when the leader falls behind.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use self::cpu_budget::CpuBudget;
use self::lane::Waiter;
use self::order::Lanes;
pub use self::order::Priority;
use crate::backoff::random_fraction;
use crate::cpu::Cpu;
use crate::sleep::sleep_until_or_forever;

mod cpu_budget;
mod lane;
mod order;

/// The limit of running work for each core that the process may use.
const RUNNING_PER_CORE: usize = 128;
const RUNNING_MAX: usize = 2048;
/// Roughly how long the work within that limit takes, whatever the number of cores.
const RUNNING_TIME: Duration = Duration::from_millis(100);
/// The limit of unfinished work, as a multiple of the limit of running work. It keeps the CPU busy while commits take a
/// second.
const UNFINISHED_FACTOR: usize = 16;
/// The limit of unfinished work on the largest servers.
pub const UNFINISHED_MAX: usize = 8192;

/// Multiplier applied to [`QueueWaits::request`] for urgent work, and for all requests at the start of a burst.
const BURST_WAIT_FACTOR: u32 = 3;
/// How long handshakes and control work may wait. The CLI and older agents give up after 5 s.
const CONNECTION_WAIT: Duration = Duration::from_secs(4);
/// Length of a lane above which it accepts work only from callers that have nothing in it.
const WAITERS_MAX: usize = 8192;
/// Bounds on the memory of each background lane. Above half of either, each caller may have only one request.
const PARKED_MAX: usize = 2048;
const PARKED_COST_MAX: usize = 16_384;
/// Bounds of a retry hint, before jitter shortens it by up to half.
const RETRY_HINT_MIN: Duration = Duration::from_millis(500);
const RETRY_HINT_MAX: Duration = Duration::from_secs(10);
/// A lane that stays occupied for this long has a backlog.
const BACKLOG_AGE: Duration = Duration::from_secs(1);
/// How long after its estimated completion shed work still counts as a backlog.
const RETRY_MARGIN: Duration = Duration::from_secs(5);

/// How long requests may wait in a [`WorkQueue`]. The default suits a queue that has only handshakes.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueWaits {
    /// Under sustained overload.
    pub request: Duration,
    /// With [`Priority::Background`].
    pub background: Duration,
}

/// The work was not started, because it would have waited too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the work queue is full")]
pub struct Shed;

/// A fair priority queue for CPU-bound work. Clones share the same queue.
#[derive(Clone, Debug)]
pub struct WorkQueue(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    waits: QueueWaits,
    threads: usize,
    state: Mutex<QueueState>,
    /// Notified when `paused_until` is set.
    paused: Notify,
}

/// An amount of work, as each of the two limits counts it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Load {
    running: usize,
    unfinished: usize,
}

impl Load {
    fn limit_for(cores: f64) -> Self {
        let running = ((cores * RUNNING_PER_CORE as f64).ceil() as usize).clamp(2, RUNNING_MAX);
        Self {
            running,
            unfinished: (running * UNFINISHED_FACTOR).min(UNFINISHED_MAX),
        }
    }

    const fn half(self) -> Self {
        Self {
            running: self.running.div_ceil(2),
            unfinished: self.unfinished / 2,
        }
    }
}

#[derive(Debug, Default)]
struct QueueState {
    limit: Load,
    load: Load,
    lanes: Lanes,
    next_waiter: u64,
    /// Only under a CPU quota.
    budget: Option<CpuBudget>,
    /// When the budget allows background work again.
    paused_until: Option<Instant>,
    /// Moving average of the time that one unit of work takes at full load.
    unit_time: Duration,
    shed: ShedBacklog,
    shed_background: ShedBacklog,
}

/// Worker threads of the current runtime.
fn worker_threads() -> usize {
    tokio::runtime::Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers())
}

impl WorkQueue {
    /// Creates an empty queue for the current runtime's threads.
    #[must_use]
    pub fn new(waits: QueueWaits) -> Self {
        let threads = worker_threads();
        Self(Arc::new(Shared {
            waits,
            threads,
            state: Mutex::new(QueueState {
                limit: Load::limit_for(threads as f64),
                ..QueueState::default()
            }),
            paused: Notify::new(),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.0.state.lock()
    }

    /// Adapts the queue to the current quota of `cpu`, and returns the number of cores that the process may use.
    /// [`Self::resume_background_work`] must be running.
    pub fn fit_to(&self, cpu: &Arc<dyn Cpu>) -> f64 {
        let quota = cpu.quota();
        let cores = quota.unwrap_or(f64::MAX).min(self.0.threads as f64);
        let mut state = self.lock();
        state.limit = Load::limit_for(cores);
        match &mut state.budget {
            // Otherwise, a long idle period would hide the start of a busy one.
            Some(budget) if Some(budget.quota) == quota => {
                budget.charge(Instant::now());
            }
            budget => *budget = quota.map(|quota| CpuBudget::new(Arc::clone(cpu), quota)),
        }
        self.start_waiters(&mut state);
        cores
    }

    /// Ends the pauses that a CPU quota imposes on background work. Runs until it is dropped.
    pub async fn resume_background_work(&self) {
        loop {
            self.0.paused.notified().await;
            let until = self.lock().paused_until;
            sleep_until_or_forever(until).await;
            let mut state = self.lock();
            state.paused_until = None;
            self.start_waiters(&mut state);
        }
    }

    /// Waits until work of this cost may start. Dropping the future removes the work from the queue.
    ///
    /// # Errors
    /// [`Shed`] if the work waited too long, or if there is no room for it to wait.
    pub async fn admit(
        &self,
        priority: Priority,
        caller: &str,
        cost: usize,
    ) -> Result<WorkSlot, Shed> {
        let (start, mut started) = oneshot::channel();
        let (mut slot, patience) = self.enqueue(priority, caller, cost.max(1), start)?;
        let since = match started.try_recv() {
            Ok(since) => since,
            Err(_) => tokio::time::timeout(patience, started)
                .await
                .map_err(|_| Shed)?
                .map_err(|_| Shed)?,
        };
        slot.stage = Stage::Running(since);
        Ok(slot)
    }

    /// Adds a waiter, and returns its slot and how long it may wait.
    fn enqueue(
        &self,
        priority: Priority,
        caller: &str,
        cost: usize,
        start: oneshot::Sender<Instant>,
    ) -> Result<(WorkSlot, Duration), Shed> {
        let mut state = self.lock();
        if !state.has_room_to_wait(priority, caller) {
            return Err(Shed);
        }
        // Even a large job uses only one thread, and must leave room for other work.
        let half = state.limit.half();
        let load = Load {
            running: cost.min(half.running).min(RUNNING_PER_CORE),
            unfinished: if priority.needs_log() {
                cost.min(half.unfinished)
            } else {
                0
            },
        };
        let id = state.next_waiter;
        state.next_waiter = id.wrapping_add(1);
        let caller: Arc<str> = caller.into();
        let lane = state.lanes.of(priority);
        lane.push(&caller, id, Waiter { cost, load, start });
        let patience = self.patience(priority, lane.congested_for());
        self.start_waiters(&mut state);
        let slot = WorkSlot {
            queue: self.clone(),
            priority,
            cost,
            load,
            stage: Stage::Queued(caller, id),
        };
        Ok((slot, patience))
    }

    fn patience(&self, priority: Priority, congested_for: Duration) -> Duration {
        let waits = self.0.waits;
        let burst = waits.request.saturating_mul(BURST_WAIT_FACTOR);
        match priority {
            Priority::OperatorHandshake | Priority::Handshake | Priority::Control => {
                CONNECTION_WAIT
            }
            Priority::BackgroundFollowUp | Priority::Background => waits.background,
            Priority::Urgent => burst,
            _ if congested_for > burst => waits.request,
            _ => burst,
        }
    }

    fn start_waiters(&self, state: &mut QueueState) {
        let now = Instant::now();
        while state.load.running < state.limit.running {
            let has_log_room = state.load.unfinished < state.limit.unfinished;
            let foreground = state.lanes.pop_foreground(has_log_room);
            let Some(waiter) = foreground.or_else(|| self.pop_background(state, now)) else {
                break;
            };
            state.load.running += waiter.load.running;
            state.load.unfinished += waiter.load.unfinished;
            // If the waiter is being dropped, it releases its own capacity.
            let _ = waiter.start.send(now);
        }
    }

    /// Background work leaves half of each limit free, so that other work can start at once.
    fn pop_background(&self, state: &mut QueueState, now: Instant) -> Option<Waiter> {
        let half = state.limit.half();
        let is_busy =
            state.load.running >= half.running || state.load.unfinished >= half.unfinished;
        let lane = state.lanes.background();
        if is_busy || lane.is_empty() || state.paused_until.is_some() {
            return None;
        }
        state.paused_until = state.budget.as_mut().and_then(|budget| budget.charge(now));
        if state.paused_until.is_some() {
            self.0.paused.notify_one();
            return None;
        }
        lane.pop()
    }

    /// Returns true if work is piling up, or shed work has yet to be retried.
    #[must_use]
    pub fn is_backlogged(&self) -> bool {
        let state = self.lock();
        let retried_at = state.shed.0.max(state.shed_background.0);
        state.lanes.is_congested_for(BACKLOG_AGE)
            || retried_at.is_some_and(|at| at.elapsed() < RETRY_MARGIN)
    }

    /// Suggests a retry delay for shed work of this cost. Each call extends the backlog, so retries are spread over the
    /// time needed to process all shed work.
    #[must_use]
    pub fn retry_hint(&self, cost: usize, jitter_seed: u64) -> Duration {
        let mut state = self.lock();
        let time = state.unit_time.saturating_mul(units(cost));
        jittered_hint(state.shed.extend(time, RETRY_HINT_MAX), jitter_seed)
    }

    /// Like [`Self::retry_hint`], for background work. It should return when half of the waiting work is done.
    #[must_use]
    pub fn background_retry_hint(&self, cost: usize, jitter_seed: u64) -> Duration {
        let mut state = self.lock();
        let longest = self.0.waits.background;
        let unit_time = RUNNING_TIME / units(state.limit.running);
        let parked = unit_time * units(state.lanes.of(Priority::Background).cost());
        let shed = state
            .shed_background
            .extend(unit_time * units(cost), longest);
        jittered_hint((parked / 2 + shed).min(longest), jitter_seed)
    }
}

fn jittered_hint(backlog: Duration, seed: u64) -> Duration {
    let half = backlog.max(RETRY_HINT_MIN) / 2;
    half.saturating_add(random_fraction(half, seed))
}

fn units(cost: usize) -> u32 {
    u32::try_from(cost).unwrap_or(u32::MAX).max(1)
}

/// The estimated time at which all work shed so far would have been completed.
#[derive(Debug, Default)]
struct ShedBacklog(Option<Instant>);

impl ShedBacklog {
    fn extend(&mut self, time: Duration, longest: Duration) -> Duration {
        let now = Instant::now();
        let earlier = self.0.unwrap_or(now).saturating_duration_since(now);
        let backlog = earlier.saturating_add(time).min(longest);
        self.0 = Some(now + backlog);
        backlog
    }
}

impl QueueState {
    fn has_room_to_wait(&mut self, priority: Priority, caller: &str) -> bool {
        let lane = self.lanes.of(priority);
        let is_first = !lane.contains(caller);
        if !priority.is_background() {
            return is_first || lane.len() < WAITERS_MAX;
        }
        let divisor = if is_first { 1 } else { 2 };
        lane.len() < PARKED_MAX / divisor && lane.cost() < PARKED_COST_MAX / divisor
    }
}

#[derive(Debug)]
enum Stage {
    Queued(Arc<str>, u64),
    Running(Instant),
    Unfinished,
}

/// A permit to run admitted work. Dropping it allows the next queued work to start.
#[derive(Debug)]
#[must_use = "the slot is released when it is dropped"]
pub struct WorkSlot {
    queue: WorkQueue,
    priority: Priority,
    cost: usize,
    load: Load,
    stage: Stage,
}

impl WorkSlot {
    /// Returns true if nobody is waiting for this work.
    #[must_use]
    pub fn is_background(&self) -> bool {
        self.priority.is_background()
    }

    /// Lets the other ready tasks run, and then stops counting the work as running. Call this before or while the work
    /// waits for a peer. Without the yield, the queue would never observe contention.
    pub async fn yield_cpu(&mut self) {
        tokio::task::yield_now().await;
        self.release(0);
    }

    /// Releases the slot after yielding to other ready tasks. Use this for work that completed without an `await`.
    pub async fn release_after_yield(self) {
        tokio::task::yield_now().await;
    }

    /// Releases the running work, and this much unfinished work.
    fn release(&mut self, unfinished: usize) {
        let mut state = self.queue.lock();
        match std::mem::replace(&mut self.stage, Stage::Unfinished) {
            Stage::Queued(caller, id) => {
                // If the waiter is no longer queued, it has just been started and its capacity must be released.
                if state.lanes.of(self.priority).remove(&caller, id) {
                    return;
                }
            }
            // By Little's law, a saturated queue completes its limit of work in the time that one slot is held.
            Stage::Running(since) => {
                let sample =
                    since.elapsed().saturating_mul(units(self.load.running)) / units(self.cost);
                state.unit_time = state.unit_time * 7 / 8 + sample / units(state.limit.running) / 8;
            }
            Stage::Unfinished => {}
        }
        state.load.running -= std::mem::take(&mut self.load.running);
        state.load.unfinished -= unfinished;
        self.queue.start_waiters(&mut state);
    }
}

impl Drop for WorkSlot {
    fn drop(&mut self) {
        self.release(self.load.unfinished);
    }
}

#[cfg(test)]
mod tests;
