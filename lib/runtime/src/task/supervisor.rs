//! Restarts a task that issuance does not depend on after it panics.
//!
//! Unwinding drops everything that the run owned, including file locks, and our mutexes are not poisoned. Data that a
//! supervised task shares must therefore be valid at every point where it can panic.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::{Tasks, panic_message};
use crate::backoff::Backoff;

const DELAY_MIN: Duration = Duration::from_secs(1);
/// A run that lasts longer than this also resets the backoff.
const DELAY_MAX: Duration = Duration::from_secs(60);

impl Tasks {
    /// Spawns `run`, and starts a clone of it after each panic, with backoff. The task ends when a run returns.
    pub fn spawn_supervised<F: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        run: impl FnOnce() -> F + Clone + Send + 'static,
    ) {
        let start = move || {
            let next = run.clone();
            // Called inside the future, so that a panic while the run is constructed is caught too.
            async move { next().await }.boxed()
        };
        self.spawn_restarting(name, Box::new(start));
    }

    fn spawn_restarting(
        &self,
        name: &'static str,
        mut start: Box<dyn FnMut() -> BoxFuture<'static, ()> + Send>,
    ) {
        let mut supervisor = self.supervisor(name);
        self.spawn(name, async move {
            while supervisor.should_restart(start()).await {}
        });
    }

    /// Returns a supervisor for runs that borrow something which cannot be cloned, such as a listener or a queue.
    #[must_use]
    pub fn supervisor(&self, name: &'static str) -> Supervisor {
        Supervisor {
            tasks: self.clone(),
            name,
            backoff: Backoff::new(DELAY_MIN, DELAY_MAX),
        }
    }
}

/// The restart schedule of one task.
#[derive(Debug)]
pub struct Supervisor {
    tasks: Tasks,
    name: &'static str,
    backoff: Backoff,
}

impl Supervisor {
    /// Awaits `run`. If it panics, reports the panic and returns true after the backoff, or false at shutdown.
    pub async fn should_restart(&mut self, run: BoxFuture<'_, ()>) -> bool {
        let started_at = Instant::now();
        let Err(panic) = AssertUnwindSafe(run).catch_unwind().await else {
            return false;
        };
        self.tasks.record_panic(self.name, &panic_message(&*panic));
        if started_at.elapsed() > DELAY_MAX {
            self.backoff.reset();
        }
        let delay = self.backoff.next_delay(u64::MAX);
        tracing::warn!(task = self.name, ?delay, "restarting after a panic");
        let shutdown = self.tasks.cancellation_token();
        shutdown.run_until_cancelled(sleep(delay)).await.is_some()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::panic, clippy::unwrap_used, reason = "tests")]
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;
    use crate::Host;

    #[tokio::test(start_paused = true)]
    async fn restarts_back_off_until_a_run_lasts_and_are_reported_for_an_hour() {
        let tasks = Tasks::new();
        let began = Instant::now();
        let starts = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&starts);
        tasks.spawn_supervised("sink", move || async move {
            if shared.lock().len() == 8 {
                sleep(Duration::from_secs(117)).await;
            }
            let mut held = shared.lock();
            held.push(began.elapsed().as_secs());
            assert!(held.len() == 10, "a secret");
        });
        tasks.wait_until_all_ended().await;
        assert_eq!(*starts.lock(), [0, 1, 3, 7, 15, 31, 63, 123, 300, 301]);
        assert_eq!(tasks.panic_count(), 9);
        assert!(tasks.wait_for_panic().now_or_never().is_none());
        let report = tasks.sibling().panics().describe_recent();
        assert_eq!(report.unwrap(), "`sink` panicked in the last hour");
        sleep(Duration::from_hours(1)).await;
        assert_eq!(tasks.panics().describe_recent(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_cannot_be_constructed_does_not_delay_a_shutdown() {
        let tasks = Tasks::new();
        tasks.spawn_supervised("sink", || -> std::future::Ready<()> { panic!("early") });
        sleep(Duration::from_secs(70)).await;
        assert!(tasks.shutdown(Duration::from_secs(1)).await.is_empty());
        assert_eq!(tasks.panic_count(), 7);
    }

    #[tokio::test]
    async fn a_panic_in_blocking_work_is_reported_under_its_task() {
        let tasks = Tasks::new();
        tasks.spawn_supervised("backups", || async {
            let outcome = Host::os().disk.run(|| -> u8 { panic!("blocking") }).await;
            assert!(outcome.is_err());
        });
        tasks.wait_until_all_ended().await;
        assert_eq!(tasks.panic_count(), 1);
        assert!(
            tasks
                .panics()
                .describe_recent()
                .unwrap()
                .contains("backups")
        );
    }
}
