//! The graph of agents, node aliases and parent entries, either in the current state or at a recent position.
//!
//! An agent's entries are the unexpired children of its *parents*, which are its own ID, its node aliases, and the
//! SPIFFE IDs of its entries that have children. Traversals in this module visit only parents, so their cost does not
//! depend on the number of workload entries. They follow the rule in `authorization`.

use std::collections::BTreeSet;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;

use crate::State;
use crate::core::event::{EventsDropped, StatePosition};
use crate::entries::authorization::ENTRY_DEPTH_MAX;
use crate::entries::change_log::{Change, ChangeKey};

/// The current state with the latest changes undone.
#[derive(Debug, Clone, Copy)]
pub struct EntryGraph<'a> {
    state: &'a State,
    /// The number of the first change to undo, or `None` for the current graph.
    first_undone: Option<u64>,
}

impl State {
    /// The current graph.
    #[must_use]
    pub fn entry_graph(&self) -> EntryGraph<'_> {
        EntryGraph {
            state: self,
            first_undone: None,
        }
    }

    /// The graph as it was at `position`.
    ///
    /// # Errors
    /// Returns [`EventsDropped`] if the position is older than the retained history.
    pub fn entry_graph_at(&self, position: StatePosition) -> Result<EntryGraph<'_>, EventsDropped> {
        let changes = self.change_log.changes();
        let first = changes.first_number_after(position)?;
        Ok(EntryGraph {
            state: self,
            first_undone: (first < changes.next_number()).then_some(first),
        })
    }
}

impl<'a> EntryGraph<'a> {
    /// The IDs whose unexpired children the agent may serve at `at`. Empty for an unknown or banned agent.
    #[must_use]
    pub fn parents_of(self, agent: &'a SpiffeId, at: Timestamp) -> BTreeSet<&'a SpiffeId> {
        let Some(selectors) = self.selectors_of(agent) else {
            return BTreeSet::new();
        };
        let parent_id = |entry: &'a RegistrationEntry| {
            (entry.is_live(at) && self.may_have_children(&entry.spiffe_id))
                .then_some(&entry.spiffe_id)
        };
        let aliases = self.aliases_of(selectors).filter_map(parent_id);
        let mut parents: BTreeSet<&SpiffeId> = aliases.chain([agent]).collect();
        let mut level: Vec<&SpiffeId> = parents.iter().copied().collect();
        for _ in 1..ENTRY_DEPTH_MAX {
            let links = level
                .into_iter()
                .flat_map(|parent| self.links_under(parent));
            let links = links.filter_map(parent_id);
            level = links.filter(|id| parents.insert(id)).collect();
        }
        parents
    }

    /// Returns the active agents from which `parent` is reachable, ignoring expiry and depth. An agent may appear more
    /// than once. The iterator is lazy, so taking two of 10,000 agents costs only two steps.
    pub fn agents_under(self, parent: &'a SpiffeId) -> impl Iterator<Item = &'a SpiffeId> {
        let mut own = self.selectors_of(parent).map(|_| parent);
        let mut seen = BTreeSet::from([parent]);
        let mut stack = vec![self.with_spiffe_id(parent)];
        let mut of_alias = None;
        std::iter::from_fn(move || {
            loop {
                let agent = own
                    .take()
                    .or_else(|| of_alias.as_mut().and_then(Iterator::next));
                if agent.is_some() {
                    return agent;
                }
                let Some(entry) = stack.last_mut()?.next() else {
                    stack.pop();
                    continue;
                };
                let above = &entry.parent_id;
                if above.is_server() {
                    of_alias = Some(self.agents_with(&entry.selectors));
                } else if self.selectors_of(above).is_some() {
                    own = Some(above);
                } else if seen.insert(above) {
                    stack.push(self.with_spiffe_id(above));
                }
            }
        })
    }

    /// Like [`Self::agents_under`], but without departed nodes.
    pub fn present_agents_under(self, parent: &'a SpiffeId) -> impl Iterator<Item = &'a SpiffeId> {
        self.agents_under(parent)
            .filter(move |agent| !self.has_departed(agent))
    }

    fn has_departed(self, agent: &SpiffeId) -> bool {
        match self.undone(ChangeKey::Presence(agent.clone())).next() {
            Some((_, Change::Presence { was_departed, .. })) => *was_departed,
            _ => self.state.is_departed_agent(agent),
        }
    }

    /// The active agents that have all of these selectors.
    pub fn agents_with(self, selectors: &'a Selectors) -> impl Iterator<Item = &'a SpiffeId> {
        let current = self.state.nodes.with_selectors(selectors);
        let first = selectors.first().into_iter();
        let changed =
            first.flat_map(move |first| self.undone(ChangeKey::AgentSelector(first.clone())));
        let changed = changed.filter_map(|(_, change)| match change {
            Change::Agent { id, .. } => Some(id),
            Change::Entry { .. } | Change::Presence { .. } => None,
        });
        current.chain(changed).filter(move |agent| {
            self.selectors_of(agent)
                .is_some_and(|have| selectors.is_subset(have))
        })
    }

    /// The node aliases that match a node with these selectors.
    pub fn aliases_of(
        self,
        selectors: &'a Selectors,
    ) -> impl Iterator<Item = &'a RegistrationEntry> {
        let aliases = selectors.iter().flat_map(move |first| {
            let current = self.state.entries.aliases_by_first_selector(first);
            self.rewind(current, ChangeKey::Alias(first.clone()))
        });
        aliases.filter(|alias| alias.matches(selectors))
    }

    /// Returns the children of `parent` that have children of their own. The result may include false positives.
    pub fn links_under(self, parent: &'a SpiffeId) -> impl Iterator<Item = &'a RegistrationEntry> {
        let current = self.state.entries.links_under(parent);
        self.rewind(current, ChangeKey::Parent(parent.clone()))
            .filter(move |entry| entry.parent_id == *parent)
    }

    /// The entry as it was at this graph's position.
    #[must_use]
    pub fn entry(self, id: &EntryId) -> Option<&'a RegistrationEntry> {
        match self.undone(ChangeKey::Entry(id.clone())).next() {
            Some((_, Change::Entry { before, .. })) => before.as_deref(),
            _ => self.state.entries.get(id),
        }
    }

    /// Returns the children of `parent` that have been added, removed or changed since this graph's position.
    pub fn changed_under(self, parent: &SpiffeId) -> impl Iterator<Item = &'a EntryId> + use<'a> {
        let changes = self.undone(ChangeKey::Parent(parent.clone()));
        changes.filter_map(|(_, change)| match change {
            Change::Entry { id, .. } => Some(id),
            Change::Agent { .. } | Change::Presence { .. } => None,
        })
    }

    /// Returns true if the agent was unknown or banned at any point since this graph's position.
    #[must_use]
    pub fn has_rejoined(self, agent: &SpiffeId) -> bool {
        self.undone(ChangeKey::Agent(agent.clone()))
            .any(|(_, change)| {
                matches!(
                    change,
                    Change::Agent {
                        selectors_before: None,
                        ..
                    }
                )
            })
    }

    /// `None` for an unknown or banned agent.
    #[must_use]
    pub fn selectors_of(self, agent: &SpiffeId) -> Option<&'a Selectors> {
        match self.undone(ChangeKey::Agent(agent.clone())).next() {
            Some((
                _,
                Change::Agent {
                    selectors_before, ..
                },
            )) => selectors_before.as_ref(),
            _ => Some(&self.state.nodes.get_active(agent)?.selectors),
        }
    }

    /// The result is exact for the current graph. For an earlier graph, it is also true if the children were added
    /// later.
    #[must_use]
    pub fn may_have_children(self, id: &SpiffeId) -> bool {
        self.state.entries.child_count(id) > 0 || self.changed_under(id).next().is_some()
    }

    fn with_spiffe_id(self, id: &'a SpiffeId) -> impl Iterator<Item = &'a RegistrationEntry> {
        let current = self.state.entries.with_spiffe_id(id);
        self.rewind(current, ChangeKey::Identity(id.clone()))
    }

    /// Converts the result of a lookup in the current state to the result at this graph's position.
    fn rewind(
        self,
        current: impl Iterator<Item = &'a RegistrationEntry>,
        key: ChangeKey,
    ) -> impl Iterator<Item = &'a RegistrationEntry> {
        let first_change = move |id: &EntryId| {
            self.first_undone?;
            let (number, _) = self.undone(ChangeKey::Entry(id.clone())).next()?;
            Some(number)
        };
        let replaced = self
            .undone(key)
            .filter_map(move |(number, change)| match change {
                Change::Entry { id, before, .. } if first_change(id) == Some(number) => {
                    before.as_deref()
                }
                _ => None,
            });
        let unchanged = current.filter(move |entry| first_change(&entry.id).is_none());
        unchanged.chain(replaced)
    }

    fn undone(self, key: ChangeKey) -> impl Iterator<Item = (u64, &'a Change)> {
        let log = &self.state.change_log;
        let changes = self.first_undone.map(|first| log.with_key(key, first));
        changes.into_iter().flatten()
    }
}
