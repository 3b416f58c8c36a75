//! Graceful shutdown: stop accepting work, finish what is running, and abort at a deadline.
//!
//! A drain cannot be cancelled once it has started, and its deadline can only be moved earlier. [`crate::signals`]
//! starts it, and [`crate::task::Tasks`] stops the remaining tasks.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug)]
struct State {
    /// Set once the drain has started.
    deadline: Option<Instant>,
    /// The number of live guards.
    guards: usize,
}

/// Starts a drain. Held by the code that decides when to shut down.
#[derive(Clone, Debug)]
pub struct DrainTrigger(Arc<watch::Sender<State>>);

/// Observes a drain. Held by every component that accepts work.
#[derive(Clone, Debug)]
pub struct DrainWatch(Arc<watch::Sender<State>>);

/// A guard that marks work in progress. The drain waits for all guards until its deadline.
#[derive(Debug)]
pub struct DrainGuard(Arc<watch::Sender<State>>);

/// Creates a drain that has not started.
#[must_use]
pub fn drain() -> (DrainTrigger, DrainWatch) {
    let state = Arc::new(watch::Sender::new(State {
        deadline: None,
        guards: 0,
    }));
    (DrainTrigger(Arc::clone(&state)), DrainWatch(state))
}

impl DrainTrigger {
    /// Starts the drain with a deadline of `grace` from now. Later calls can only move the deadline earlier. A zero
    /// `grace` stops work immediately.
    pub fn start(&self, grace: Duration) {
        let now = Instant::now();
        let asked = now.checked_add(grace).unwrap_or(now);
        self.0.send_modify(|state| {
            state.deadline = Some(state.deadline.map_or(asked, |deadline| deadline.min(asked)));
        });
    }

    /// Waits until the drain has started, and either all guards are dropped or the deadline has passed. Returns true if
    /// no guards remain.
    pub async fn wait_until_finished(&self) -> bool {
        let mut changes = self.0.subscribe();
        loop {
            let state = *changes.borrow_and_update();
            match state.deadline {
                Some(_) if state.guards == 0 => return true,
                Some(deadline) if deadline <= Instant::now() => return false,
                Some(deadline) => {
                    // The result does not matter, since the loop rechecks the state.
                    let _ = tokio::time::timeout_at(deadline, changes.changed()).await;
                }
                // `self` holds the sender, so this cannot fail.
                None => {
                    let _ = changes.changed().await;
                }
            }
        }
    }

    /// Runs `work`, which uses this drain to shut down. If the `outer` drain's deadline passes first, this drain
    /// expires at the same time.
    pub async fn run_within_outer_drain(&self, outer: &DrainWatch, work: impl Future<Output = ()>) {
        let mut work = std::pin::pin!(work);
        tokio::select! {
            () = &mut work => return,
            () = outer.wait_for_deadline() => self.start(Duration::ZERO),
        }
        work.await;
    }

    /// Returns a watch for this drain.
    #[must_use]
    pub fn watch(&self) -> DrainWatch {
        DrainWatch(Arc::clone(&self.0))
    }
}

impl DrainWatch {
    /// Waits until the drain starts. Cancel safe.
    pub async fn wait_for_start(&self) {
        let mut changes = self.0.subscribe();
        // `self` holds the sender, so this cannot fail.
        let _ = changes.wait_for(|state| state.deadline.is_some()).await;
    }

    /// Returns true once the drain has started.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.0.borrow().deadline.is_some()
    }

    /// Waits until the drain's deadline has passed, at which point remaining work must stop. Cancel safe.
    pub async fn wait_for_deadline(&self) {
        let mut changes = self.0.subscribe();
        loop {
            let deadline = changes.borrow_and_update().deadline;
            match deadline {
                Some(deadline) if deadline <= Instant::now() => return,
                Some(deadline) => {
                    let _ = tokio::time::timeout_at(deadline, changes.changed()).await;
                }
                None => {
                    let _ = changes.changed().await;
                }
            }
        }
    }

    /// Returns a guard that the drain waits for.
    #[must_use]
    pub fn guard(&self) -> DrainGuard {
        // Notify only during a drain: nothing waits for guards before then, and every connection holds a watch.
        self.0.send_if_modified(|state| {
            state.guards = state.guards.saturating_add(1);
            state.deadline.is_some()
        });
        DrainGuard(Arc::clone(&self.0))
    }
}

impl Drop for DrainGuard {
    fn drop(&mut self) {
        self.0.send_if_modified(|state| {
            state.guards = state.guards.saturating_sub(1);
            state.deadline.is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn an_idle_drain_finishes_at_once() {
        let (trigger, watch) = drain();
        assert!(!watch.is_started());
        trigger.start(GRACE);
        let began = Instant::now();
        watch.wait_for_start().await;
        assert!(trigger.wait_until_finished().await);
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn it_waits_for_guards_but_not_beyond_the_deadline() {
        let (trigger, watch) = drain();
        let quick = watch.guard();
        let slow = watch.guard();
        trigger.start(GRACE);
        let began = Instant::now();
        drop(quick);
        assert!(!trigger.wait_until_finished().await);
        assert_eq!(began.elapsed(), GRACE);
        watch.wait_for_deadline().await;
        drop(slow);
        assert!(trigger.wait_until_finished().await);
    }

    #[tokio::test(start_paused = true)]
    async fn it_ends_when_the_last_guard_is_dropped() {
        let (trigger, watch) = drain();
        let guard = watch.guard();
        trigger.start(GRACE);
        let began = Instant::now();
        let work = async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            drop(guard);
        };
        let (finished, ()) = tokio::join!(trigger.wait_until_finished(), work);
        assert!(finished);
        assert_eq!(began.elapsed(), Duration::from_secs(3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_start_can_only_shorten_it() {
        let (trigger, watch) = drain();
        let _guard = watch.guard();
        trigger.start(GRACE);
        trigger.start(GRACE * 10);
        let began = Instant::now();
        let hard = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            trigger.start(Duration::ZERO);
        };
        let (finished, ()) = tokio::join!(trigger.wait_until_finished(), hard);
        assert!(!finished);
        assert_eq!(began.elapsed(), Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_within_another_ends_when_that_one_is_hurried() {
        let (outer, signalled) = drain();
        let (inner, watch) = drain();
        let _guard = watch.guard();
        outer.start(GRACE);
        inner.start(GRACE * 10);
        let began = Instant::now();
        let hurried = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            outer.start(Duration::ZERO);
        };
        let work = async { assert!(!inner.wait_until_finished().await) };
        tokio::join!(inner.run_within_outer_drain(&signalled, work), hurried);
        assert_eq!(began.elapsed(), Duration::from_secs(1));
    }
}
