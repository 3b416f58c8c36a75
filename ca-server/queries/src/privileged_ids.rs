//! Computes which of an agent's SPIFFE IDs grant access to a role or to an `admin` or `downstream` entry, so that the
//! agent can withhold them from brokers.
//!
//! The index is derived from the privilege model, and is rebuilt only after a change that could affect it. Computing an
//! agent's privileged IDs takes one lookup per parent. `apply()` never bases decisions on the index.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::x509pop::METHOD;
use mintmark_state::{Event, LoggedChange, State, StatePosition};

/// The SPIFFE IDs that have a role or an `admin` or `downstream` entry, either directly or through another identity.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PrivilegedIds {
    all: BTreeSet<SpiffeId>,
    /// The privileged IDs, indexed by the parent IDs of their entries.
    by_parent: BTreeMap<SpiffeId, BTreeSet<SpiffeId>>,
}

impl PrivilegedIds {
    /// Returns the parents under which the two indexes differ.
    pub(crate) fn differing_parents<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = &'a SpiffeId> {
        let parents = self.by_parent.keys().chain(other.by_parent.keys());
        parents.filter(|parent| self.by_parent.get(*parent) != other.by_parent.get(*parent))
    }
}

/// Builds the index. The cost is proportional to the size of the index.
#[must_use]
pub fn privileged_ids(state: &State) -> PrivilegedIds {
    let all = state.ids_leading_to_roles();
    let mut by_parent = BTreeMap::<_, BTreeSet<_>>::new();
    for entry in all.iter().flat_map(|id| state.entries_by_spiffe_id(id)) {
        let ids = by_parent.entry(entry.parent_id.clone()).or_default();
        ids.insert(entry.spiffe_id.clone());
    }
    PrivilegedIds { all, by_parent }
}

/// Returns true if an index that was correct at `position` may now be out of date.
#[must_use]
pub fn may_outdate_privileged_ids(
    state: &State,
    known: &PrivilegedIds,
    position: StatePosition,
) -> bool {
    let changes = state.change_log().changes_since(position);
    let (Ok(mut changes), Ok(mut events)) = (changes, state.events_after(position)) else {
        return true;
    };
    let matters = |entry: &RegistrationEntry| {
        let id = &entry.spiffe_id;
        let attests_nodes = || !state.exchanged_agents(id).is_empty();
        entry.admin || entry.downstream || known.all.contains(id) || attests_nodes()
    };
    events.any(|event| *event == Event::PrivilegesChanged)
        || changes.any(|change| match change {
            LoggedChange::Entry { id, before, .. } => {
                before.as_deref().is_some_and(matters) || state.entry(id).is_some_and(matters)
            }
            LoggedChange::Presence { .. } => false,
            // The SVID that an agent attests with grants access to the agent's node aliases.
            LoggedChange::Agent {
                id,
                selectors_before,
            } => {
                let graph = state.entry_graph();
                let selectors = selectors_before.iter().chain(graph.selectors_of(id));
                let mut aliases = selectors.flat_map(|selectors| graph.aliases_of(selectors));
                id.path().split('/').nth(3) == Some(METHOD) && aliases.any(matters)
            }
        })
}

/// Returns the privileged IDs among the entries that an agent may serve.
#[must_use]
pub fn privileged_ids_of_agent<'a>(
    state: &State,
    index: &'a PrivilegedIds,
    agent: &SpiffeId,
    now: Timestamp,
) -> BTreeSet<&'a SpiffeId> {
    if index.by_parent.is_empty() {
        return BTreeSet::new();
    }
    let parents = state.entry_graph().parents_of(agent, now).into_iter();
    let lists = parents.filter_map(|parent| index.by_parent.get(parent));
    lists.flatten().collect()
}

/// Returns the SPIFFE IDs of the agent's entries that have claims or a subject.
pub fn ids_with_claims_or_subject<'a>(
    state: &'a State,
    agent: &'a SpiffeId,
    now: Timestamp,
) -> impl Iterator<Item = &'a SpiffeId> {
    let parents = state.entry_graph().parents_of(agent, now).into_iter();
    parents
        .flat_map(move |parent| state.entry_index().with_claims_or_subject_under(parent))
        .filter(move |entry| entry.is_live(now))
        .map(|entry| &entry.spiffe_id)
}
