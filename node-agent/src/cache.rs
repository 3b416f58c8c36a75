//! The cache: one value that everything is served from, changed in few places, watched by many.
//!
//! Responsible for: holding `state::State`, letting writers change it and readers see the
//! latest whole value, and counting which entries streams want. Always holds: a reader sees one
//! consistent value; every change wakes every watcher. Not here: deciding (`rotation_plan`), issuing
//! (`rotation`), disk (`cache_file`), tokens (`jwt_svids`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

use mintmark_identity::{clock::Timestamp, entry::EntryId};
use tokio::sync::watch;

use self::{
    rotation_plan::{FailedIssuance, IssuanceProgress},
    state::AgentState,
};

pub mod cache_file;
pub mod entries;
pub mod frames;
pub mod jwt_svids;
pub mod record;
pub mod rotation_plan;
pub mod state;

/// The agent's cache. A clone is another handle of the same cache.
#[derive(Clone, Debug)]
pub struct AgentCache {
    state: Arc<watch::Sender<Arc<AgentState>>>,
    requested_entries: Arc<watch::Sender<BTreeMap<EntryId, usize>>>,
    with_issue_progress: Arc<Mutex<IssuanceProgress>>,
}

impl AgentCache {
    /// A cache that starts from this state.
    #[must_use]
    pub fn new(state: AgentState) -> Self {
        Self {
            state: Arc::new(watch::Sender::new(Arc::new(state))),
            requested_entries: Arc::new(watch::Sender::new(BTreeMap::new())),
            with_issue_progress: Arc::default(),
        }
    }

    #[must_use]
    pub fn current(&self) -> Arc<AgentState> {
        Arc::clone(&self.state.borrow())
    }

    /// Follows the state.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<AgentState>> {
        self.state.subscribe()
    }

    /// Follows which entries are wanted.
    #[must_use]
    pub fn watch_requested_entries(&self) -> watch::Receiver<BTreeMap<EntryId, usize>> {
        self.requested_entries.subscribe()
    }

    /// Changes the state and wakes the watchers. The closure must be short: readers wait.
    pub fn update<R>(&self, change: impl FnOnce(&mut AgentState) -> R) -> R {
        let mut result = None;
        self.state
            .send_modify(|state| result = Some(change(Arc::make_mut(state))));
        #[expect(
            clippy::expect_used,
            reason = "send_modify calls its closure exactly once"
        )]
        result.expect("the closure ran")
    }

    /// Like `Self::change`, but nobody sees anything when the change fails.
    ///
    /// # Errors
    /// The closure's own.
    pub fn try_update<E>(
        &self,
        change: impl FnOnce(&mut AgentState) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut result = Ok(());
        self.state.send_if_modified(|state| {
            let mut next = AgentState::clone(state);
            result = change(&mut next);
            if result.is_ok() {
                *state = Arc::new(next);
            }
            result.is_ok()
        });
        result
    }

    /// The entries that streams want now.
    #[must_use]
    pub fn requested_entries(&self) -> BTreeSet<EntryId> {
        self.requested_entries.borrow().keys().cloned().collect()
    }

    /// Declares that a stream wants these entries until the returned value is dropped.
    #[must_use]
    pub fn request_svids(&self, ids: impl IntoIterator<Item = EntryId>) -> SvidRequestGuard {
        let ids: BTreeSet<EntryId> = ids.into_iter().collect();
        self.requested_entries.send_if_modified(|wanted| {
            let before = wanted.len();
            for id in &ids {
                let count = wanted.entry(id.clone()).or_insert(0);
                *count = count.saturating_add(1);
            }
            wanted.len() != before
        });
        SvidRequestGuard {
            wanted: Arc::clone(&self.requested_entries),
            ids,
        }
    }

    /// Reads or changes what is known of attempts to issue.
    pub fn with_progress<R>(&self, access: impl FnOnce(&mut IssuanceProgress) -> R) -> R {
        access(
            &mut self
                .with_issue_progress
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        )
    }

    /// The last problem with issuing for an entry, if it is still unsolved.
    #[must_use]
    pub fn last_failed_attempt(&self, id: &EntryId) -> Option<FailedIssuance> {
        self.with_progress(|progress| progress.attempts.get(id).cloned())
    }

    /// Notes that streams have heard of all entries that ended by `now`.
    pub fn mark_entry_expiries_notified(&self, now: Timestamp) {
        self.update(|state| state.entry_expiry_notified_until = now);
    }
}

/// A stream's wish for entries; dropping it ends the wish.
#[derive(Debug)]
pub struct SvidRequestGuard {
    wanted: Arc<watch::Sender<BTreeMap<EntryId, usize>>>,
    ids: BTreeSet<EntryId>,
}

impl SvidRequestGuard {
    /// Whether this is a wish for exactly these entries.
    #[must_use]
    pub fn is_for(&self, ids: &BTreeSet<EntryId>) -> bool {
        self.ids == *ids
    }
}

impl Drop for SvidRequestGuard {
    fn drop(&mut self) {
        self.wanted.send_if_modified(|wanted| {
            let before = wanted.len();
            for id in &self.ids {
                if let Some(count) = wanted.get_mut(id) {
                    *count = count.saturating_sub(1);
                    if *count == 0 {
                        wanted.remove(id);
                    }
                }
            }
            wanted.len() != before
        });
    }
}
