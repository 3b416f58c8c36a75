//! The waiters for one priority. Callers are served round-robin, and each caller's work is served in FIFO order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Load;

#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) cost: usize,
    /// The share of the queue's capacity that this work uses.
    pub(super) load: Load,
    pub(super) start: oneshot::Sender<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Lane {
    turns: BTreeMap<u64, Arc<str>>,
    /// Only callers that have a waiter.
    callers: BTreeMap<Arc<str>, CallerQueue>,
    last_turn: u64,
    len: usize,
    cost: usize,
    /// When the lane last became non-empty.
    congested_since: Option<Instant>,
}

#[derive(Debug)]
struct CallerQueue {
    turn: u64,
    waiters: BTreeMap<u64, Waiter>,
}

impl Lane {
    pub(super) fn is_empty(&self) -> bool {
        self.callers.is_empty()
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn cost(&self) -> usize {
        self.cost
    }

    pub(super) fn congested_for(&self) -> Duration {
        self.congested_since
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    const fn record_departure(&mut self, waiter: &Waiter) {
        self.len -= 1;
        self.cost -= waiter.cost;
        if self.len == 0 {
            self.congested_since = None;
        }
    }

    pub(super) fn contains(&self, caller: &str) -> bool {
        self.callers.contains_key(caller)
    }

    /// Adds a waiter. IDs must increase.
    pub(super) fn push(&mut self, caller: &Arc<str>, id: u64, waiter: Waiter) {
        self.len += 1;
        self.cost += waiter.cost;
        self.congested_since.get_or_insert_with(Instant::now);
        match self.callers.get_mut(caller) {
            Some(queue) => drop(queue.waiters.insert(id, waiter)),
            None => self.append(Arc::clone(caller), BTreeMap::from([(id, waiter)])),
        }
    }

    fn append(&mut self, caller: Arc<str>, waiters: BTreeMap<u64, Waiter>) {
        self.last_turn = self.last_turn.wrapping_add(1);
        let turn = self.last_turn;
        self.turns.insert(turn, Arc::clone(&caller));
        self.callers.insert(caller, CallerQueue { turn, waiters });
    }

    pub(super) fn pop(&mut self) -> Option<Waiter> {
        let (_, caller) = self.turns.pop_first()?;
        let mut waiters = self.callers.remove(&caller)?.waiters;
        let (_, waiter) = waiters.pop_first()?;
        if !waiters.is_empty() {
            self.append(caller, waiters);
        }
        self.record_departure(&waiter);
        Some(waiter)
    }

    /// Removes a waiter, and returns whether it was there.
    pub(super) fn remove(&mut self, caller: &str, id: u64) -> bool {
        let Some(queue) = self.callers.get_mut(caller) else {
            return false;
        };
        let Some(waiter) = queue.waiters.remove(&id) else {
            return false;
        };
        if queue.waiters.is_empty() {
            self.turns.remove(&queue.turn);
            self.callers.remove(caller);
        }
        self.record_departure(&waiter);
        true
    }
}
