//! The agent's cache, which holds the state that all local APIs serve from and tracks which entries workloads have
//! requested.
//!
//! Readers always get a consistent snapshot. Snapshots share their data, so the cost of a change is independent of the
//! number of entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
};

use mintmark_identity::{clock::Timestamp, entry::EntryId, selector::Selectors};
use mintmark_runtime::task::periodic::LoopWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use self::{
    rotation_plan::{FailedIssuance, IssuanceProgress},
    state::AgentState,
    subscriptions::{StateSubscription, Subscriptions},
};

pub mod cache_file;
mod change_log;
pub mod entries;
pub mod frames;
mod index;
pub mod jwt_svids;
pub mod record;
pub mod renewal_schedule;
pub mod renewal_urgency;
pub mod rotation_plan;
pub mod state;
pub mod subscriptions;
pub mod svids;

/// The agent's cache. Clones share state.
#[derive(Clone, Debug)]
pub struct AgentCache {
    state: Arc<watch::Sender<Arc<AgentState>>>,
    subscriptions: Arc<Subscriptions>,
    requests: Arc<SvidRequests>,
    with_issue_progress: Arc<Mutex<IssuanceProgress>>,
    failure_waker: LoopWaker,
}

impl AgentCache {
    #[must_use]
    pub fn new(state: AgentState) -> Self {
        Self {
            state: Arc::new(watch::Sender::new(Arc::new(state))),
            subscriptions: Arc::default(),
            requests: Arc::default(),
            with_issue_progress: Arc::default(),
            failure_waker: LoopWaker::new(),
        }
    }

    #[must_use]
    pub fn current(&self) -> Arc<AgentState> {
        Arc::clone(&self.state.borrow())
    }

    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<AgentState>> {
        self.state.subscribe()
    }

    /// Subscribes to the part of the state that a workload with these selectors can see.
    #[must_use]
    pub fn subscribe(&self, selectors: Selectors) -> StateSubscription {
        StateSubscription::new(self.clone(), selectors)
    }

    /// Updates the state and wakes the watchers. The closure must be short, because it blocks readers.
    pub fn update<R>(&self, change: impl FnOnce(&mut AgentState) -> R) -> R {
        let Ok(result) = self.try_update(|state| Ok::<R, Infallible>(change(state)));
        result
    }

    /// Like [`Self::update`], but a failed change has no effect.
    ///
    /// # Errors
    /// Returns the closure's error.
    pub fn try_update<R, E>(
        &self,
        change: impl FnOnce(&mut AgentState) -> Result<R, E>,
    ) -> Result<R, E> {
        let mut result = None;
        self.state.send_if_modified(|state| {
            let mut next = AgentState::clone(state);
            let is_changed = result.insert(change(&mut next)).is_ok();
            if is_changed {
                // Do this under the write lock, so that no stream sends stale data after the change is visible.
                self.subscriptions.wake_affected(state, &next);
                *state = Arc::new(next);
            }
            is_changed
        });
        #[expect(
            clippy::expect_used,
            reason = "send_if_modified calls its closure exactly once"
        )]
        result.expect("the closure ran")
    }

    /// Returns the entries that open streams currently request.
    #[must_use]
    pub fn requested_entries(&self) -> BTreeSet<EntryId> {
        self.requests.lock().streams.keys().cloned().collect()
    }

    /// Registers a stream's demand for these entries until the returned guard is dropped.
    #[must_use]
    pub fn request_svids(&self, ids: impl IntoIterator<Item = EntryId>) -> SvidRequestGuard {
        let ids: BTreeSet<EntryId> = ids.into_iter().collect();
        let mut counts = self.requests.lock();
        for id in &ids {
            let count = counts.streams.entry(id.clone()).or_insert(0);
            *count = count.saturating_add(1);
            if *count == 1 {
                counts.changed.insert(id.clone());
                self.requests.waker.wake();
            }
        }
        SvidRequestGuard {
            requests: Arc::clone(&self.requests),
            ids,
        }
    }

    /// Returns the entries whose first stream opened or last stream closed since the previous call, and whether each
    /// has a stream now. Includes entries whose stream opened and closed in that time.
    #[must_use]
    pub fn take_request_changes(&self) -> Vec<(EntryId, bool)> {
        let mut counts = self.requests.lock();
        let changed = std::mem::take(&mut counts.changed).into_iter();
        changed
            .map(|id| (id.clone(), counts.streams.contains_key(&id)))
            .collect()
    }

    /// Waits until [`Self::take_request_changes`] may have changes to return. Supports only one caller at a time.
    pub async fn wait_for_request_changes(&self) {
        self.requests.waker.wait().await;
    }

    /// Gives access to the running and failed issuance attempts.
    pub fn with_progress<R>(&self, access: impl FnOnce(&mut IssuanceProgress) -> R) -> R {
        access(&mut self.with_issue_progress.lock())
    }

    /// Like [`Self::with_progress`], for adding failed attempts.
    pub fn record_failures(&self, record: impl FnOnce(&mut IssuanceProgress)) {
        self.with_progress(record);
        self.failure_waker.wake();
    }

    /// Waits until the last renewal of some entry has failed. Supports only one caller at a time.
    pub async fn wait_for_failed_renewal(&self) {
        while !self.with_progress(|progress| progress.attempts.values().any(|one| one.is_renewal)) {
            self.failure_waker.wait().await;
        }
    }

    /// Returns an entry's last issuance failure, if it is unresolved.
    #[must_use]
    pub fn last_failed_attempt(&self, id: &EntryId) -> Option<FailedIssuance> {
        self.with_progress(|progress| progress.attempts.get(id).cloned())
    }

    /// Records that streams have been notified of all entry expiries up to `now`.
    pub fn mark_entry_expiries_notified(&self, now: Timestamp) {
        self.update(|state| state.entry_expiry_notified_until = now);
    }
}

#[derive(Debug, Default)]
struct SvidRequests {
    counts: Mutex<RequestCounts>,
    waker: LoopWaker,
}

#[derive(Debug, Default)]
struct RequestCounts {
    /// How many streams request each entry.
    streams: BTreeMap<EntryId, usize>,
    changed: BTreeSet<EntryId>,
}

impl SvidRequests {
    fn lock(&self) -> MutexGuard<'_, RequestCounts> {
        self.counts.lock()
    }
}

/// A stream's demand for entries, released on drop.
#[derive(Debug)]
pub struct SvidRequestGuard {
    requests: Arc<SvidRequests>,
    ids: BTreeSet<EntryId>,
}

impl SvidRequestGuard {
    /// Returns true if this guard requests exactly these entries.
    #[must_use]
    pub fn is_for(&self, ids: &BTreeSet<EntryId>) -> bool {
        self.ids == *ids
    }
}

impl Drop for SvidRequestGuard {
    fn drop(&mut self) {
        let mut counts = self.requests.lock();
        for id in &self.ids {
            let Some(count) = counts.streams.get_mut(id) else {
                continue;
            };
            *count = count.saturating_sub(1);
            if *count == 0 {
                counts.streams.remove(id);
                counts.changed.insert(id.clone());
                self.requests.waker.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests;
