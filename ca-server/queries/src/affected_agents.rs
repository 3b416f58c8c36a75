//! Finds the agents that may need an update on their push streams after a range of commands.
//!
//! The result may include unaffected agents, but never omits an affected agent. Changes that affect every agent, such
//! as a new trust bundle, must be handled by the caller. The cost is proportional to the number of changes and the size
//! of the result.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_state::{Event, EventsDropped, LoggedChange, State, StatePosition, names_its_parent};

use crate::privileged_ids::PrivilegedIds;

/// A change that affects more than this many agents is treated as a broadcast.
const BROADCAST_THRESHOLD: usize = 64;

/// The order in which agents are notified of changes, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// A few agents may have lost an entry or their own identity.
    Denial,
    /// Many agents may have lost an entry or an authority.
    BroadcastDenial,
    /// Any other change that affects a few agents.
    Change,
    /// Any other change that affects many agents.
    Broadcast,
}

/// The agents to wake.
#[derive(Debug, Default)]
pub struct AffectedAgents<'a> {
    /// Each agent with its most urgent reason.
    pub agents: BTreeMap<&'a SpiffeId, Urgency>,
    /// How many entries and agents were examined.
    pub visited: usize,
}

impl<'a> AffectedAgents<'a> {
    fn add(&mut self, agents: impl IntoIterator<Item = &'a SpiffeId>, urgency: Urgency) {
        let agents: Vec<_> = agents.into_iter().collect();
        self.visited = self.visited.saturating_add(agents.len());
        let urgency = match urgency {
            Urgency::Denial if agents.len() > BROADCAST_THRESHOLD => Urgency::BroadcastDenial,
            Urgency::Change if agents.len() > BROADCAST_THRESHOLD => Urgency::Broadcast,
            _ => urgency,
        };
        for agent in agents {
            keep_most_urgent(&mut self.agents, agent, urgency);
        }
    }
}

fn keep_most_urgent<K: Ord>(map: &mut BTreeMap<K, Urgency>, key: K, urgency: Urgency) {
    let known = map.entry(key).or_insert(urgency);
    *known = urgency.min(*known);
}

/// The parts of the graph that changed. They are collected up front, so that a batch of entries under the same parent
/// requires only one traversal.
#[derive(Default)]
struct Touched<'a> {
    parents: BTreeMap<&'a SpiffeId, Urgency>,
    alias_selectors: BTreeMap<&'a Selectors, Urgency>,
    /// Parent IDs that agents may have gained or lost.
    identities: BTreeSet<&'a SpiffeId>,
    /// Maps each node name to the lowest ID among the entries whose agent was added or removed.
    names: BTreeMap<&'a SpiffeId, &'a EntryId>,
    entry_count: usize,
}

impl<'a> Touched<'a> {
    fn add_entry(&mut self, entry: &'a RegistrationEntry, urgency: Urgency) {
        self.entry_count = self.entry_count.saturating_add(1);
        if entry.parent_id.is_server() {
            keep_most_urgent(&mut self.alias_selectors, &entry.selectors, urgency);
        } else {
            keep_most_urgent(&mut self.parents, &entry.parent_id, urgency);
        }
        self.identities.insert(&entry.spiffe_id);
        if names_its_parent(entry) {
            self.add_name(entry);
        }
    }

    fn add_name(&mut self, entry: &'a RegistrationEntry) {
        let lowest = self.names.entry(&entry.spiffe_id).or_insert(&entry.id);
        *lowest = (&entry.id).min(*lowest);
    }

    fn add_names_of(&mut self, state: &'a State, agent: &'a SpiffeId) {
        for entry in state.own_names(agent) {
            self.add_name(entry);
        }
    }

    fn add_parents_of(
        &mut self,
        state: &'a State,
        id: &'a SpiffeId,
        before: Option<&'a Selectors>,
    ) {
        let graph = state.entry_graph();
        let selectors = before.into_iter().chain(graph.selectors_of(id));
        let aliases = selectors.flat_map(|selectors| graph.aliases_of(selectors));
        let entries = aliases.chain(graph.links_under(id));
        self.identities
            .extend(entries.map(|entry| &entry.spiffe_id));
    }
}

/// The agents affected by the commands after `position`, and by entries that expired between `time` and `now`.
///
/// # Errors
/// [`EventsDropped`] if the changes are no longer in the change log. In that case, any agent may be affected.
pub fn affected_agents(
    state: &State,
    position: StatePosition,
    time: Timestamp,
    now: Timestamp,
) -> Result<AffectedAgents<'_>, EventsDropped> {
    let (mut affected, mut touched) = (AffectedAgents::default(), Touched::default());
    for change in state.change_log().changes_since(position)? {
        match change {
            LoggedChange::Entry { id, before, .. } => {
                if let Some(before) = before {
                    touched.add_entry(before, Urgency::Denial);
                }
                if let Some(entry) = state.entry(id) {
                    touched.add_entry(entry, Urgency::Change);
                }
            }
            LoggedChange::Agent {
                id,
                selectors_before,
            } => {
                touched.add_parents_of(state, id, selectors_before.as_ref());
                touched.add_names_of(state, id);
            }
            LoggedChange::Presence { id, .. } => touched.add_parents_of(state, id, None),
        }
    }
    for update in state.change_log().svid_updates_since(position)? {
        affected.add([&update.agent], Urgency::Denial);
        if update.was_expired {
            touched.add_names_of(state, &update.agent);
        }
    }
    for event in state.events_after(position)? {
        match event {
            Event::AgentChanged(id) | Event::AgentBanned(id) | Event::AgentRemoved(id) => {
                affected.add([id], Urgency::Denial);
            }
            Event::FederatedBundleChanged(domain) => {
                for entry in state.entry_index().federating_with(domain) {
                    touched.add_entry(entry, Urgency::Denial);
                }
            }
            _ => {}
        }
    }
    let expired = state.entry_index().expiring_after(time.min(now));
    for (_, entry) in expired.take_while(|(at, _)| *at <= time.max(now)) {
        touched.add_entry(entry, Urgency::Denial);
    }
    affected.visited = affected.visited.saturating_add(touched.entry_count);
    add_agents_under(state, touched, now, &mut affected);
    Ok(affected)
}

/// Returns the agents whose privileged IDs may differ between two indexes.
#[must_use]
pub fn agents_with_changed_privileges<'a>(
    state: &'a State,
    before: &'a PrivilegedIds,
    after: &'a PrivilegedIds,
) -> AffectedAgents<'a> {
    let (graph, mut affected) = (state.entry_graph(), AffectedAgents::default());
    for parent in before.differing_parents(after).collect::<BTreeSet<_>>() {
        affected.add(graph.agents_under(parent), Urgency::Denial);
    }
    affected
}

/// Returns the time of the next entry expiry after `now`.
#[must_use]
pub fn next_entry_expiry(state: &State, now: Timestamp) -> Option<Timestamp> {
    state
        .entry_index()
        .expiring_after(now)
        .next()
        .map(|(at, _)| at)
}

fn add_agents_under<'a>(
    state: &'a State,
    touched: Touched<'a>,
    now: Timestamp,
    affected: &mut AffectedAgents<'a>,
) {
    let graph = state.entry_graph();
    for (parent, urgency) in touched.parents {
        affected.add(graph.agents_under(parent), urgency);
    }
    for (selectors, urgency) in touched.alias_selectors {
        affected.add(graph.agents_with(selectors), urgency);
    }
    for (name, entry) in touched.names {
        if state.is_among_reported_conflicts(name, entry, now) {
            affected.add(state.agents_named(name), Urgency::Change);
        }
    }
    // Every agent that gained a parent is already marked as affected. So when a parent starts or stops being shared,
    // the only agent under it that may still need to be marked is its sole holder.
    let mut seen = touched.identities;
    seen.retain(|id| graph.may_have_children(id));
    let mut parents: Vec<&SpiffeId> = seen.iter().copied().collect();
    while let Some(parent) = parents.pop() {
        affected.visited = affected.visited.saturating_add(1);
        let sole_holder = {
            let holders = graph.present_agents_under(parent);
            let mut others = holders.filter(|agent| !affected.agents.contains_key(agent));
            others
                .next()
                .filter(|first| others.all(|agent| agent == *first))
        };
        affected.add(sole_holder, Urgency::Change);
        let children = graph.links_under(parent).map(|entry| &entry.spiffe_id);
        parents.extend(children.filter(|id| seen.insert(id)));
    }
}
