//! Explains why a workload does not get an identity, by finding the entries that match or nearly match its selectors.
//!
//! The work per query is bounded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_state::State;

/// Maximum number of entries examined per query. Without this limit, a very common selector would cause a full scan.
pub const EXAMINED_ENTRIES_MAX: usize = 10_000;

/// An entry and the reasons why it may not match.
#[derive(Debug, Clone, PartialEq)]
pub struct NearMatch<'a> {
    /// The entry that nearly matches.
    pub entry: &'a RegistrationEntry,
    /// The selectors that the workload lacks; empty if the entry matches.
    pub missing_selectors: Vec<Selector>,
    /// The agents that may serve the entry; empty if none can.
    pub agents: Arc<BTreeSet<SpiffeId>>,
}

/// The result of a query, closest first.
#[derive(Debug, Clone, PartialEq)]
pub struct NearMatches<'a> {
    /// At most as many as the query's limit.
    pub matches: Vec<NearMatch<'a>>,
    /// The query stopped at [`EXAMINED_ENTRIES_MAX`] candidates, so a match may be missing.
    pub truncated: bool,
}

/// Returns the visible entries for an identity. Each result lists the selectors that the workload is missing and the
/// agents that may serve the entry.
#[must_use]
pub fn explain_spiffe_id<'a>(
    state: &'a State,
    id: &SpiffeId,
    workload_selectors: &Selectors,
    is_visible: impl Fn(&RegistrationEntry) -> bool,
    limit: usize,
) -> NearMatches<'a> {
    let mut all = state.entries_by_spiffe_id(id);
    let entries = all.by_ref().take(EXAMINED_ENTRIES_MAX);
    let entries = entries.filter(|entry| is_visible(entry));
    NearMatches {
        matches: nearest(state, entries, workload_selectors, usize::MAX, limit),
        truncated: all.next().is_some(),
    }
}

/// Returns the visible entries for which the workload is missing at most `missing_selectors_max` selectors, closest
/// match first.
#[must_use]
pub fn explain_selectors<'a>(
    state: &'a State,
    workload_selectors: &Selectors,
    is_visible: impl Fn(&RegistrationEntry) -> bool,
    missing_selectors_max: usize,
    limit: usize,
) -> NearMatches<'a> {
    let mut seen = BTreeSet::new();
    let mut all = workload_selectors
        .iter()
        .flat_map(|selector| state.entries_by_selector(selector));
    let candidates = all
        .by_ref()
        .take(EXAMINED_ENTRIES_MAX)
        .filter(|entry| is_visible(entry) && seen.insert(&entry.id));
    let matches = nearest(
        state,
        candidates,
        workload_selectors,
        missing_selectors_max,
        limit,
    );
    let truncated = all.next().is_some();
    NearMatches { matches, truncated }
}

fn nearest<'a>(
    state: &'a State,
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
    // Collect each parent's agents only once, because many entries share a parent that covers the whole fleet.
    let mut by_parent = BTreeMap::new();
    let near = |(missing, entry): (Vec<Selector>, &'a RegistrationEntry)| {
        let (parent, selectors) = (&entry.parent_id, &entry.selectors);
        let agents = by_parent
            .entry((parent, parent.is_server().then_some(selectors)))
            .or_insert_with(|| Arc::new(state.agents_that_may_serve(parent, selectors)));
        NearMatch {
            agents: Arc::clone(agents),
            missing_selectors: missing,
            entry,
        }
    };
    found.into_iter().map(near).collect()
}
