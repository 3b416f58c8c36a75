//! Scheduling for reconciliation loops that run both periodically and on demand.
//!
//! Wake-ups carry no data and are never lost. A wake-up that arrives during a run triggers one more run. The loop also
//! runs periodically, so a missed event only causes a delay.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::sleep::sleep_until_or_forever;

/// The most that a period is shortened to cancel drift.
const DRIFT_MAX: Duration = Duration::from_millis(100);

/// A handle for waking a loop. Clones wake the same loop, and multiple wake-ups before the next run are coalesced.
#[derive(Clone, Debug, Default)]
pub struct LoopWaker(Arc<Notify>);

impl LoopWaker {
    /// Creates a waker for one loop.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Requests a run.
    pub fn wake(&self) {
        self.0.notify_one();
    }

    /// Waits for a request, returning immediately if one is already pending. Cancel safe.
    pub async fn wait(&self) {
        self.0.notified().await;
    }

    /// Requests a run after each change, but at most once per `min_interval`, since changes occur constantly under
    /// load. Returns when `wait_for_change` yields false or the token is cancelled.
    pub async fn wake_after_changes(
        self,
        mut wait_for_change: impl AsyncFnMut() -> bool,
        min_interval: Duration,
        token: CancellationToken,
    ) {
        let mut earliest = Instant::now();
        loop {
            tokio::select! {
                () = token.cancelled() => return,
                more = wait_for_change() => if !more { return },
            }
            // An isolated change needs no timer.
            if Instant::now() < earliest {
                tokio::time::sleep_until(earliest).await;
                // This run also covers the changes during the pause.
                let _ = wait_for_change().now_or_never();
            }
            self.wake();
            earliest = Instant::now() + min_interval;
        }
    }
}

/// The schedule of one loop.
///
/// ```
/// # use std::time::Duration;
/// # use mintmark_runtime::task::{Tasks, periodic::{LoopWaker, PeriodicSchedule}};
/// # async fn reconcile() {}
/// # async fn example(tasks: Tasks, waker: LoopWaker) {
/// let mut schedule = PeriodicSchedule::new(Duration::from_secs(60), waker, tasks.cancellation_token());
/// while schedule.next().await {
///     reconcile().await;
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct PeriodicSchedule {
    period: Duration,
    created_at: Instant,
    loop_waker: LoopWaker,
    token: CancellationToken,
    wait_for_next_run: Option<Instant>,
}

impl PeriodicSchedule {
    /// Creates a schedule that runs immediately, then on each wake-up or at most `period` after the previous run. It
    /// stops when the token is cancelled.
    #[must_use]
    pub fn new(period: Duration, loop_waker: LoopWaker, token: CancellationToken) -> Self {
        Self {
            period,
            created_at: Instant::now(),
            loop_waker,
            token,
            wait_for_next_run: Some(Instant::now()),
        }
    }

    /// Waits for the next run, or returns false if the loop should stop. Call it after the previous run has finished.
    pub async fn next(&mut self) -> bool {
        // Unless an explicit time was set, the period is measured from the end of the previous run, which is now.
        let due = self
            .wait_for_next_run
            .take()
            .or_else(|| Instant::now().checked_add(self.period_without_drift()));
        tokio::select! {
            biased;
            () = self.token.cancelled() => false,
            () = self.loop_waker.wait() => true,
            () = sleep_until_or_forever(due) => true,
        }
    }

    /// Cancels timer lateness and short run times, so that loops that started together keep sharing a thread's wake-up.
    fn period_without_drift(&self) -> Duration {
        let step = (self.period / 10).min(DRIFT_MAX).as_nanos().max(1);
        let drift = u64::try_from(self.created_at.elapsed().as_nanos() % step).unwrap_or(0);
        self.period.saturating_sub(Duration::from_nanos(drift))
    }

    /// Schedules the next run after `delay` instead of the period, to retry ([`crate::backoff`]) or to meet a known
    /// deadline. A wake-up still takes precedence.
    pub fn delay_next_run(&mut self, delay: Duration) {
        self.wait_for_next_run = Instant::now().checked_add(delay);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_secs(60);

    fn schedule() -> (PeriodicSchedule, LoopWaker, CancellationToken) {
        let (wake, token) = (LoopWaker::new(), CancellationToken::new());
        let periodic = PeriodicSchedule::new(PERIOD, wake.clone(), token.clone());
        (periodic, wake, token)
    }

    #[tokio::test(start_paused = true)]
    async fn it_runs_at_once_and_then_each_period() {
        let (mut periodic, _wake, _token) = schedule();
        let began = Instant::now();
        assert!(periodic.next().await);
        assert_eq!(began.elapsed(), Duration::ZERO);
        // The period is measured from the end of a run.
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(periodic.next().await);
        assert_eq!(began.elapsed(), PERIOD + Duration::from_secs(5));
    }

    #[tokio::test(start_paused = true)]
    async fn short_runs_cause_no_drift() {
        let (mut periodic, _wake, _token) = schedule();
        let began = Instant::now();
        for run in 0..3 {
            assert!(periodic.next().await);
            assert_eq!(began.elapsed(), PERIOD * run);
            tokio::time::sleep(Duration::from_millis(7)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wake_ups_during_a_run_cause_exactly_one_more() {
        let (mut periodic, wake, _token) = schedule();
        assert!(periodic.next().await);
        let began = Instant::now();
        wake.wake();
        wake.wake();
        assert!(periodic.next().await);
        assert_eq!(began.elapsed(), Duration::ZERO);
        assert!(periodic.next().await);
        assert_eq!(began.elapsed(), PERIOD);
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_time_replaces_the_period_once() {
        let (mut periodic, _wake, _token) = schedule();
        assert!(periodic.next().await);
        let began = Instant::now();
        periodic.delay_next_run(Duration::from_secs(1));
        assert!(periodic.next().await);
        assert_eq!(began.elapsed(), Duration::from_secs(1));
        assert!(periodic.next().await);
        assert_eq!(began.elapsed(), PERIOD + Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn many_changes_cause_a_run_for_each_pause() {
        let (mut periodic, wake, token) = schedule();
        assert!(periodic.next().await);
        let (changes, mut seen) = tokio::sync::watch::channel(0);
        let pause = Duration::from_millis(50);
        let waking =
            wake.wake_after_changes(async move || seen.changed().await.is_ok(), pause, token);
        let began = Instant::now();
        let changing = async move {
            for n in 0..100 {
                changes.send_replace(n);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let counting = async {
            let mut runs = 0;
            while periodic.next().await && began.elapsed() < PERIOD {
                runs += 1;
            }
            runs
        };
        let ((), (), runs) = tokio::join!(waking, changing, counting);
        assert_eq!(runs, 3, "at 0, 50 and 100 ms");
    }

    #[tokio::test(start_paused = true)]
    async fn cancellation_ends_it_before_a_wake_up() {
        let (mut periodic, wake, token) = schedule();
        wake.wake();
        token.cancel();
        assert!(!periodic.next().await);
    }
}
