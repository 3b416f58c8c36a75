//! Wakes only the workload streams that are affected by a state change.
//!
//! A stream depends on the entries that match its selectors, on their SVIDs, on the bundles and taints, on which
//! identities are privileged, and on whether the agent is synchronized or denied.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mintmark_identity::{
    entry::{EntryId, RegistrationEntry},
    selector::{Selector, Selectors},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::{AgentCache, state::AgentState};

#[derive(Debug, Default)]
struct Registry {
    next_id: u64,
    streams: BTreeMap<u64, (Selectors, watch::Sender<()>)>,
    by_selector: BTreeMap<Selector, BTreeSet<u64>>,
}

impl Registry {
    fn insert(&mut self, id: u64, selectors: Selectors, waker: watch::Sender<()>) {
        for selector in &selectors {
            let streams = self.by_selector.entry(selector.clone()).or_default();
            streams.insert(id);
        }
        self.streams.insert(id, (selectors, waker));
    }

    fn remove(&mut self, id: u64) -> Option<watch::Sender<()>> {
        let (selectors, waker) = self.streams.remove(&id)?;
        for selector in &selectors {
            if let Some(streams) = self.by_selector.get_mut(selector)
                && streams.remove(&id)
                && streams.is_empty()
            {
                self.by_selector.remove(selector);
            }
        }
        Some(waker)
    }

    fn wake_matching(&self, entry: &RegistrationEntry) {
        // A matching stream must have all of the entry's selectors, so looking up the least common selector finds every
        // candidate.
        let candidates = entry.selectors.iter().map(|one| self.by_selector.get(one));
        let rarest = candidates.min_by_key(|streams| streams.map_or(0, BTreeSet::len));
        let streams = rarest.flatten().into_iter().flatten();
        for (selectors, waker) in streams.filter_map(|id| self.streams.get(id)) {
            if entry.matches(selectors) {
                waker.send_replace(());
            }
        }
    }
}

/// All open streams.
#[derive(Debug, Default)]
pub(super) struct Subscriptions(Mutex<Registry>);

impl Subscriptions {
    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.0.lock()
    }

    pub(super) fn wake_affected(&self, before: &AgentState, after: &AgentState) {
        let registry = self.lock();
        if registry.streams.is_empty() {
            return;
        }
        let (from, to) = (
            before.entry_expiry_notified_until,
            after.entry_expiry_notified_until,
        );
        let affects_all = !Arc::ptr_eq(&before.bundles, &after.bundles)
            || !Arc::ptr_eq(&before.privileged_ids, &after.privileged_ids)
            || before.tainted_authorities != after.tainted_authorities
            || before.denial != after.denial
            || before.is_confirmed != after.is_confirmed
            || before.position.is_some() != after.position.is_some()
            // Streams lack the selectors that would show whether the new entry matches.
            || after.entries.need_any(&before.entries.unneeded_lookups())
            // The clock was set back, so expired entries may be valid again.
            || to < from;
        if affects_all {
            for (_, waker) in registry.streams.values() {
                waker.send_replace(());
            }
            return;
        }
        let changed = after.changed_entries(before);
        let visible = changed.iter().filter(|id| !serves_same(before, after, id));
        for id in visible.chain(after.entries.expired_between(from, to)) {
            let versions = [before, after].map(|state| state.entries.get(id));
            for held in versions.into_iter().flatten() {
                registry.wake_matching(&held.entry);
            }
        }
    }
}

/// Whether an entry's changes only affect the agent's internal bookkeeping, which is not visible to workloads.
fn serves_same(before: &AgentState, after: &AgentState, id: &EntryId) -> bool {
    let [before, after] = [before, after].map(|state| {
        let entry = state.entries.get(id).map(|held| Arc::as_ptr(&held.entry));
        (entry, state.svids.get(id).map(Arc::as_ptr))
    });
    before == after
}

/// One stream's view of the state.
#[derive(Debug)]
pub struct StateSubscription {
    cache: AgentCache,
    id: u64,
    selectors: Selectors,
    changes: watch::Receiver<()>,
}

impl StateSubscription {
    pub(super) fn new(cache: AgentCache, selectors: Selectors) -> Self {
        let (waker, changes) = watch::channel(());
        let mut registry = cache.subscriptions.lock();
        let id = registry.next_id;
        registry.next_id = id.wrapping_add(1);
        registry.insert(id, selectors.clone(), waker);
        drop(registry);
        Self {
            cache,
            id,
            selectors,
            changes,
        }
    }

    /// Returns the current state and subscribes to future changes that affect these selectors.
    pub fn read(&mut self, selectors: Selectors) -> Arc<AgentState> {
        if selectors != self.selectors {
            let mut registry = self.cache.subscriptions.lock();
            if let Some(waker) = registry.remove(self.id) {
                registry.insert(self.id, selectors.clone(), waker);
            }
            self.selectors = selectors;
        }
        self.changes.mark_unchanged();
        self.cache.current()
    }

    /// Whether a relevant change happened since the last [`Self::read`].
    #[must_use]
    pub fn has_changed(&self) -> bool {
        self.changes.has_changed().unwrap_or(false)
    }

    /// Waits for a relevant change. Cancel safe.
    pub async fn changed(&mut self) {
        // The registry keeps the sender for as long as this subscription exists.
        let _ = self.changes.changed().await;
    }
}

impl Drop for StateSubscription {
    fn drop(&mut self) {
        self.cache.subscriptions.lock().remove(self.id);
    }
}
