//! Named conditions that must hold before a daemon accepts work, as reported by [`crate::http::probe_router`].
//!
//! The daemon is ready when no condition is pending. A condition is removed when its owner drops it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

/// The pending conditions of one process. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Readiness(Arc<PendingConditions>);

#[derive(Debug, Default)]
struct PendingConditions {
    /// The number of pending conditions with each name.
    closed: Mutex<BTreeMap<&'static str, usize>>,
    problems: Mutex<Vec<&'static str>>,
    changed: watch::Sender<()>,
}

/// A pending condition, which is completed when dropped.
#[derive(Debug)]
#[must_use = "the gate is open as soon as it is dropped"]
pub struct PendingCondition {
    name: &'static str,
    gates: Arc<PendingConditions>,
}

impl Readiness {
    /// Creates a set with no conditions, which is ready.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a condition that blocks readiness until it is dropped or completed.
    pub fn add_condition(&self, name: &'static str) -> PendingCondition {
        {
            let mut closed = self.0.closed.lock();
            let count = closed.entry(name).or_insert(0);
            *count = count.saturating_add(1);
        }
        self.0.changed.send_replace(());
        PendingCondition {
            name,
            gates: Arc::clone(&self.0),
        }
    }

    /// Returns true if no condition is pending.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.pending_conditions().is_empty()
    }

    /// Returns the names of the pending conditions, sorted.
    #[must_use]
    pub fn pending_conditions(&self) -> Vec<&'static str> {
        let closed = self.0.closed.lock();
        closed.keys().copied().collect()
    }

    /// Sets the problems that `/ready` lists. They do not affect readiness, so a daemon that must stay reachable can
    /// still report them.
    pub fn set_problems(&self, problems: Vec<&'static str>) {
        *self.0.problems.lock() = problems;
    }

    /// Returns the problems that were last set.
    #[must_use]
    pub fn problems(&self) -> Vec<&'static str> {
        self.0.problems.lock().clone()
    }

    /// Waits until ready. Cancel safe.
    pub async fn wait_until_ready(&self) {
        let mut changes = self.0.changed.subscribe();
        loop {
            changes.mark_unchanged();
            if self.is_ready() {
                return;
            }
            // `self` holds the sender, so this cannot fail.
            let _ = changes.changed().await;
        }
    }
}

impl Readiness {
    /// Keeps a condition pending whenever `is_satisfied` is false, until its sender is dropped.
    pub async fn follow_condition(
        self,
        name: &'static str,
        mut is_satisfied: watch::Receiver<bool>,
    ) {
        let mut gate = None;
        loop {
            let good = *is_satisfied.borrow_and_update();
            match (good, &gate) {
                (false, None) => gate = Some(self.add_condition(name)),
                (true, Some(_)) => gate = None,
                _ => {}
            }
            if is_satisfied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Calls `on_change` with the current readiness, again on every change, and finally with `false` at `shutdown`.
    pub async fn report_changes(
        self,
        shutdown: impl Future<Output = ()>,
        mut on_change: impl AsyncFnMut(bool),
    ) {
        let telling = async {
            loop {
                let is_ready = self.is_ready();
                on_change(is_ready).await;
                if is_ready {
                    self.wait_until_not_ready().await;
                } else {
                    self.wait_until_ready().await;
                }
            }
        };
        tokio::select! {
            () = telling => {}
            () = shutdown => {}
        }
        on_change(false).await;
    }

    /// Waits until the pending conditions differ from `pending`, and returns their names. Cancel safe.
    pub async fn wait_for_pending_change(&self, pending: &[&'static str]) -> Vec<&'static str> {
        let mut changes = self.0.changed.subscribe();
        loop {
            changes.mark_unchanged();
            let now = self.pending_conditions();
            if now != pending {
                return now;
            }
            // `self` holds the sender, so this cannot fail.
            let _ = changes.changed().await;
        }
    }

    /// Waits until not ready. Cancel safe.
    pub async fn wait_until_not_ready(&self) {
        let mut changes = self.0.changed.subscribe();
        loop {
            changes.mark_unchanged();
            if !self.is_ready() {
                return;
            }
            // `self` holds the sender, so this cannot fail.
            let _ = changes.changed().await;
        }
    }
}

impl PendingCondition {
    /// Marks the condition as satisfied.
    pub fn complete(self) {}
}

impl Drop for PendingCondition {
    fn drop(&mut self) {
        {
            let mut closed = self.gates.closed.lock();
            if let Some(count) = closed.get_mut(self.name) {
                *count = count.saturating_sub(1);
                if *count == 0 {
                    closed.remove(self.name);
                }
            }
        }
        self.gates.changed.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_names_what_is_missing() {
        let readiness = Readiness::new();
        assert!(readiness.is_ready());
        let store = readiness.add_condition("store");
        let leader = readiness.add_condition("leader");
        assert_eq!(readiness.pending_conditions(), ["leader", "store"]);
        store.complete();
        assert_eq!(readiness.pending_conditions(), ["leader"]);
        assert!(!readiness.is_ready());
        drop(leader);
        assert!(readiness.is_ready());
    }

    #[test]
    fn two_gates_of_one_name_must_both_open() {
        let readiness = Readiness::new();
        let first = readiness.add_condition("listener");
        let second = readiness.add_condition("listener");
        drop(first);
        assert_eq!(readiness.pending_conditions(), ["listener"]);
        drop(second);
        assert!(readiness.is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_see_the_last_gate_open() {
        let readiness = Readiness::new();
        let gate = readiness.add_condition("store");
        let open = async {
            tokio::task::yield_now().await;
            gate.complete();
        };
        tokio::join!(readiness.wait_until_ready(), open);
        assert!(readiness.is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn every_change_is_told_and_the_end() {
        let readiness = Readiness::new();
        let (changes, mut on_change) = tokio::sync::mpsc::channel(1);
        let (end, ended) = tokio::sync::oneshot::channel::<()>();
        let telling = readiness.clone().report_changes(
            async move { ended.await.unwrap_or_default() },
            async |is_ready| changes.send(is_ready).await.unwrap(),
        );
        let listening = async {
            assert_eq!(on_change.recv().await, Some(true));
            let gate = readiness.add_condition("clock");
            assert_eq!(on_change.recv().await, Some(false));
            gate.complete();
            assert_eq!(on_change.recv().await, Some(true));
            end.send(()).unwrap();
            assert_eq!(on_change.recv().await, Some(false));
        };
        tokio::join!(telling, listening);
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_see_another_gate_close_while_one_is_closed() {
        let readiness = Readiness::new();
        let _store = readiness.add_condition("store");
        let close = async {
            tokio::task::yield_now().await;
            readiness.add_condition("clock")
        };
        let (pending, _clock) = tokio::join!(readiness.wait_for_pending_change(&["store"]), close);
        assert_eq!(pending, ["clock", "store"]);
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_see_a_gate_close_again() {
        let readiness = Readiness::new();
        let close = async {
            tokio::task::yield_now().await;
            readiness.add_condition("clock")
        };
        let ((), gate) = tokio::join!(readiness.wait_until_not_ready(), close);
        assert!(!readiness.is_ready());
        gate.complete();
        readiness.wait_until_ready().await;
    }
}
