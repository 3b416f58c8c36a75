//! Recent changes to entries and agents, each with the value that it replaced.
//!
//! The log lets [`EntryGraph`](super::entry_graph::EntryGraph) read the state as it was at an earlier position. It is
//! indexed, so the cost of a read depends only on the relevant changes. It is local to the process, is not included in
//! snapshots, and never affects the outcome of `apply()`.

use std::collections::BTreeSet;
use std::sync::Arc;

use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;

use crate::State;
use crate::core::event::{EventsDropped, History, StatePosition};

/// A change to an entry or an agent, with the value that it replaced.
#[derive(Debug, Clone)]
pub enum Change {
    /// An entry was created, updated or deleted.
    Entry {
        /// The entry.
        id: EntryId,
        /// `None` if it was created.
        before: Option<Arc<RegistrationEntry>>,
        /// `None` if it was deleted.
        parent_after: Option<SpiffeId>,
    },
    /// An agent joined, was banned or evicted, or re-attested with different selectors.
    Agent {
        /// The agent.
        id: SpiffeId,
        /// `None` if it was unknown or banned.
        selectors_before: Option<Selectors>,
    },
    /// A node departed, or the record of a departed node changed.
    Presence {
        /// The agent.
        id: SpiffeId,
        /// Whether it had departed before.
        was_departed: bool,
    },
}

/// A key of the log's index.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ChangeKey {
    Entry(EntryId),
    /// The entry's parent, before or after the change.
    Parent(SpiffeId),
    /// The entry's SPIFFE ID before the change.
    Identity(SpiffeId),
    /// The first selector of a node alias before the change.
    Alias(Selector),
    Agent(SpiffeId),
    /// Any selector of the agent before the change.
    AgentSelector(Selector),
    Presence(SpiffeId),
}

impl Change {
    fn keys(&self) -> Vec<ChangeKey> {
        match self {
            Self::Entry {
                id,
                before,
                parent_after,
            } => {
                let mut keys = vec![ChangeKey::Entry(id.clone())];
                keys.extend(parent_after.clone().map(ChangeKey::Parent));
                if let Some(before) = before {
                    keys.push(ChangeKey::Identity(before.spiffe_id.clone()));
                    keys.push(match crate::entries::alias_key(before) {
                        Some(first) => ChangeKey::Alias(first.clone()),
                        None => ChangeKey::Parent(before.parent_id.clone()),
                    });
                }
                keys
            }
            Self::Agent {
                id,
                selectors_before,
            } => {
                let selectors = selectors_before.iter().flatten().cloned();
                let keys = selectors.map(ChangeKey::AgentSelector);
                keys.chain([ChangeKey::Agent(id.clone())]).collect()
            }
            Self::Presence { id, .. } => vec![ChangeKey::Presence(id.clone())],
        }
    }
}

/// An agent's SVID was issued or superseded.
#[derive(Debug, Clone)]
pub struct AgentSvidUpdate {
    /// The agent.
    pub agent: SpiffeId,
    /// Whether the agent had no valid SVID before.
    pub was_expired: bool,
}

/// The recent changes that this process has applied.
#[derive(Debug, Clone, Default)]
pub struct ChangeLog {
    changes: History<Change>,
    index: BTreeSet<(ChangeKey, u64)>,
    /// Stored separately, so that routine renewals do not evict the changes that agents need in order to resume.
    svid_updates: History<AgentSvidUpdate>,
}

impl ChangeLog {
    pub(crate) fn starting_at(position: StatePosition) -> Self {
        Self {
            changes: History::starting_at(position),
            index: BTreeSet::new(),
            svid_updates: History::starting_at(position),
        }
    }

    fn push(&mut self, position: StatePosition, change: Change) {
        let number = self.changes.next_number();
        let keys = change.keys().into_iter();
        self.index.extend(keys.map(|key| (key, number)));
        if let Some((number, dropped)) = self.changes.push(position, change) {
            for key in dropped.keys() {
                self.index.remove(&(key, number));
            }
        }
    }

    pub(crate) fn changes(&self) -> &History<Change> {
        &self.changes
    }

    /// The changes after a position, oldest first.
    ///
    /// # Errors
    /// Returns [`EventsDropped`] if the position is older than the retained history.
    pub fn changes_since(
        &self,
        after: StatePosition,
    ) -> Result<impl Iterator<Item = &Change>, EventsDropped> {
        Ok(self.changes.since(after)?.map(|(_, change)| change))
    }

    /// Returns the changes with this key, starting at number `first`, oldest first.
    pub(super) fn with_key(
        &self,
        key: ChangeKey,
        first: u64,
    ) -> impl Iterator<Item = (u64, &Change)> {
        let range = self.index.range((key.clone(), first)..=(key, u64::MAX));
        range.filter_map(|(_, number)| Some((*number, self.changes.get(*number)?)))
    }

    /// The changes to agents' SVIDs after a position, oldest first.
    ///
    /// # Errors
    /// Returns [`EventsDropped`] if the position is older than the retained history.
    pub fn svid_updates_since(
        &self,
        after: StatePosition,
    ) -> Result<impl Iterator<Item = &AgentSvidUpdate>, EventsDropped> {
        Ok(self.svid_updates.since(after)?.map(|(_, update)| update))
    }
}

impl State {
    /// Recent changes to entries and agents.
    #[must_use]
    pub fn change_log(&self) -> &ChangeLog {
        &self.change_log
    }

    /// Call after the entry was stored or removed.
    pub(super) fn log_entry_change(
        &mut self,
        id: &EntryId,
        before: Option<Arc<RegistrationEntry>>,
    ) {
        let change = Change::Entry {
            id: id.clone(),
            before,
            parent_after: self.entries.get(id).map(|entry| entry.parent_id.clone()),
        };
        self.change_log.push(self.position(), change);
    }

    pub(crate) fn log_presence(&mut self, id: SpiffeId, was_departed: bool) {
        self.change_log
            .push(self.position(), Change::Presence { id, was_departed });
    }

    fn log_possible_return(&mut self, id: &SpiffeId) {
        if self.is_departed_agent(id) {
            self.log_presence(id.clone(), true);
        }
    }

    /// Call before the agent's record changes. `selectors_after` is `None` for a ban or an eviction.
    pub(crate) fn log_agent_change(&mut self, id: &SpiffeId, selectors_after: Option<&Selectors>) {
        self.log_possible_return(id);
        let before = self.nodes.get_active(id).map(|node| &node.selectors);
        // Most attestations are renewals that change nothing.
        if before != selectors_after {
            let change = Change::Agent {
                id: id.clone(),
                selectors_before: before.cloned(),
            };
            self.change_log.push(self.position(), change);
        }
    }

    /// Forces a full update for the agent, as if it had left and rejoined.
    pub(crate) fn log_agent_reset(&mut self, id: &SpiffeId) {
        self.log_agent_change(id, None);
        let change = Change::Agent {
            id: id.clone(),
            selectors_before: None,
        };
        self.change_log.push(self.position(), change);
    }

    /// Call this when the agent's serial numbers change, before extending the expiry in its record.
    pub(crate) fn log_agent_svid_update(&mut self, agent: &SpiffeId) {
        self.log_possible_return(agent);
        let update = AgentSvidUpdate {
            agent: agent.clone(),
            was_expired: self.agent_svid_expiry(agent, self.now).is_none(),
        };
        let position = self.position();
        self.change_log.svid_updates.push(position, update);
    }
}
