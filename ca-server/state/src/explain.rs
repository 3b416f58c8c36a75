//! Which entries match, which nearly match, and why not.
//!
//! Responsible for: the answer to "why does this workload not get that identity".
//! Always holds: work is bounded, whatever is asked.
//! Not here: what selectors a workload has (the agent finds them).

use std::collections::BTreeSet;

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;

use super::State;

/// Entries that one question may look at: a selector that everything has would
/// otherwise make it a scan of all.
const EXAMINED_ENTRIES_MAX: usize = 10_000;

/// An entry, and what keeps it from matching.
#[derive(Debug, Clone, PartialEq)]
pub struct NearMatch<'a> {
    /// The entry that nearly matches.
    pub entry: &'a RegistrationEntry,
    /// The selectors that were not found; none: it matches.
    pub missing_selectors: Vec<Selector>,
    /// The agents that may serve it; none: nobody can.
    pub agents: BTreeSet<SpiffeId>,
}

impl State {
    /// Entries of an identity that `passes` lets through, with what `have` lacks for
    /// each and the agents that may serve it.
    #[must_use]
    pub fn explain_spiffe_id(
        &self,
        id: &SpiffeId,
        workload_selectors: &Selectors,
        is_visible: impl Fn(&RegistrationEntry) -> bool,
        limit: usize,
    ) -> Vec<NearMatch<'_>> {
        let entries = self.entries.with_spiffe_id(id).take(EXAMINED_ENTRIES_MAX);
        let entries = entries.filter(|entry| is_visible(entry));
        self.nearest(entries, workload_selectors, usize::MAX, limit)
    }

    /// Entries that `passes` lets through and `have` matches, or matches but for at
    /// most `missing_selectors_max` selectors; the nearest first.
    #[must_use]
    pub fn explain_selectors(
        &self,
        workload_selectors: &Selectors,
        is_visible: impl Fn(&RegistrationEntry) -> bool,
        missing_selectors_max: usize,
        limit: usize,
    ) -> Vec<NearMatch<'_>> {
        let mut seen = BTreeSet::new();
        let candidates = workload_selectors
            .iter()
            .flat_map(|selector| self.entries.with_selector(selector))
            .take(EXAMINED_ENTRIES_MAX)
            .filter(|entry| is_visible(entry) && seen.insert(&entry.id));
        self.nearest(candidates, workload_selectors, missing_selectors_max, limit)
    }

    fn nearest<'a>(
        &'a self,
        entries: impl Iterator<Item = &'a RegistrationEntry>,
        workload_selectors: &Selectors,
        missing_selectors_max: usize,
        limit: usize,
    ) -> Vec<NearMatch<'a>> {
        let mut found: Vec<_> = entries
            .map(|entry| (entry.missing_selectors(workload_selectors), entry))
            .filter(|(missing, _)| missing.len() <= missing_selectors_max)
            .collect();
        found.sort_by_key(|(missing, entry)| (missing.len(), &entry.id));
        found.truncate(limit);
        let near = |(missing, entry): (Vec<Selector>, &'a RegistrationEntry)| NearMatch {
            agents: self.agents_that_may_serve(&entry.parent_id, &entry.selectors),
            missing_selectors: missing,
            entry,
        };
        found.into_iter().map(near).collect()
    }
}
