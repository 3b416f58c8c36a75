//! Decides whether selectors that could not be checked affect a caller's identities.
//!
//! An entry is *undecided* if the caller lacks only unchecked selectors to match it. A new caller is not served while
//! any entry is undecided, because its set or its default identity could be wrong. A caller that has been served keeps
//! its set, and an undecided entry that it never had cannot hide a withdrawal.

use std::sync::Arc;

use mintmark_identity::{clock::Timestamp, entry::EntryId, spiffe_id::SpiffeId};
use parking_lot::Mutex;

use crate::{
    cache::{
        entries::CachedEntry,
        state::{AgentState, WorkloadIdentity},
    },
    workload::attestor::{AttestedProcess, UncheckedSelectors},
};

/// Returns the cause if this entry is undecided.
fn cause_for<'a>(
    held: &CachedEntry,
    process: &'a AttestedProcess,
    now: Timestamp,
) -> Option<&'a UncheckedSelectors> {
    let mut cause = None;
    for missing in held.entry.selectors.difference(&process.selectors) {
        let mut gaps = process.unchecked.iter();
        cause = Some(gaps.find(|gap| gap.covers(missing.as_str()))?);
    }
    cause.filter(|_| held.is_served(now))
}

/// Returns the cause if an entry that satisfies `is_relevant` is undecided.
pub(super) fn find_undecided<'a>(
    state: &AgentState,
    process: &'a AttestedProcess,
    now: Timestamp,
    is_relevant: impl Fn(&CachedEntry) -> bool,
) -> Option<&'a UncheckedSelectors> {
    let gaps = process.unchecked.iter();
    gaps.flat_map(|gap| {
        state
            .entries
            .candidates_with_prefix(&process.selectors, &gap.scope)
    })
    .filter(|held| is_relevant(held))
    .find_map(|held| cause_for(held, process, now))
}

/// The entries that a caller was last entitled to. Clones share state.
#[derive(Clone, Default, Debug)]
pub(super) struct ServedEntries(Arc<Mutex<Vec<(EntryId, SpiffeId)>>>);

impl ServedEntries {
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(super) fn record(&self, identities: &[WorkloadIdentity]) {
        let entries = identities.iter().map(|one| &one.entry.entry);
        let ids = entries.map(|entry| (entry.id.clone(), entry.spiffe_id.clone()));
        *self.0.lock() = ids.collect();
    }

    /// Returns true if the caller cannot be served while this entry is undecided.
    pub(super) fn depends_on(&self, held: &CachedEntry) -> bool {
        let served = self.0.lock();
        served.is_empty() || served.iter().any(|(id, _)| *id == held.entry.id)
    }

    /// Returns true if a skipped lookup decides whether the process matches an entry for an identity that it has.
    pub(super) fn need_skipped_lookup(
        &self,
        state: &AgentState,
        process: &AttestedProcess,
        now: Timestamp,
    ) -> bool {
        if !state.entries.need_any(&process.skipped) {
            return false;
        }
        let mut pending = AttestedProcess {
            selectors: process.selectors.clone(),
            ..AttestedProcess::default()
        };
        for scope in process.skipped.iter().flat_map(|lookup| lookup.scopes()) {
            pending.add_unchecked(*scope, "the lookup was skipped");
        }
        let served = self.0.lock();
        let is_served =
            |held: &CachedEntry| served.iter().any(|(_, id)| *id == held.entry.spiffe_id);
        find_undecided(state, &pending, now, is_served).is_some()
    }
}
