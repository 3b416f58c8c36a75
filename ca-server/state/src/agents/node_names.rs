//! Permanent node names, which entries use as parent IDs, and conflicts between machines that joined under the same
//! name.
//!
//! Nodes that share a name because they all match the same alias are not in conflict.

use std::collections::BTreeSet;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::selector::Selector;
use mintmark_identity::spiffe_id::SpiffeId;

use crate::State;
use crate::agents::AGENT_ID_SELECTOR;

/// Maximum number of name conflicts reported per node. Listing every conflict for every node would have quadratic cost.
pub const NAME_CONFLICTS_MAX: usize = 10;

/// Another machine with the same name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeNameConflict {
    /// The conflicting name.
    pub name: SpiffeId,
    /// The other machine's agent.
    pub agent: SpiffeId,
}

impl State {
    /// The names that an agent's node joined with.
    pub fn node_names_of_agent(&self, agent: &SpiffeId) -> impl Iterator<Item = &SpiffeId> {
        self.own_names(agent).map(|entry| &entry.spiffe_id)
    }

    /// Returns agents that joined with the same name as this agent, up to [`NAME_CONFLICTS_MAX`] per name. Both must have a
    /// valid SVID at `now`, since a banned or departed agent gains nothing from a name.
    #[must_use]
    pub fn node_name_conflicts(
        &self,
        agent: &SpiffeId,
        now: Timestamp,
    ) -> BTreeSet<NodeNameConflict> {
        if self.agent_svid_expiry(agent, now).is_none() {
            return BTreeSet::new();
        }
        let same = self.node_names_of_agent(agent).flat_map(|name| {
            let others = self.live_name_entries(name, now);
            others
                .filter(|entry| entry.parent_id != *agent)
                .take(NAME_CONFLICTS_MAX)
        });
        same.map(|entry| NodeNameConflict {
            name: entry.spiffe_id.clone(),
            agent: entry.parent_id.clone(),
        })
        .collect()
    }

    /// Returns the expiry of the agent's newest SVID, or `None` if it has expired at `now` or the agent is unknown or
    /// banned.
    #[must_use]
    pub fn agent_svid_expiry(&self, agent: &SpiffeId, now: Timestamp) -> Option<Timestamp> {
        let record = &self.nodes.get_active(agent)?.record;
        Some(Timestamp::from_unix_millis(record.svid_not_after_ms)).filter(|expiry| *expiry > now)
    }

    /// Returns true if a name entry with this ID is, or would be, reported by [`Self::node_name_conflicts`].
    #[must_use]
    pub fn is_among_reported_conflicts(
        &self,
        name: &SpiffeId,
        id: &EntryId,
        now: Timestamp,
    ) -> bool {
        // Take one more than the limit, because an agent does not conflict with itself.
        let last = self.live_name_entries(name, now).nth(NAME_CONFLICTS_MAX);
        last.is_none_or(|last| *id <= last.id)
    }

    /// The agents that joined with this name.
    pub fn agents_named<'a>(&'a self, name: &'a SpiffeId) -> impl Iterator<Item = &'a SpiffeId> {
        let entries = self.entries.with_spiffe_id(name);
        let entries = entries.filter(|entry| names_its_parent(entry));
        entries.map(|entry| &entry.parent_id)
    }

    /// Returns the entries that assign this name to agents with a valid SVID, ordered by ID.
    fn live_name_entries(
        &self,
        name: &SpiffeId,
        now: Timestamp,
    ) -> impl Iterator<Item = &RegistrationEntry> {
        self.entries.with_spiffe_id(name).filter(move |entry| {
            names_its_parent(entry) && self.agent_svid_expiry(&entry.parent_id, now).is_some()
        })
    }

    /// Returns the entries that assign a dedicated name to this agent's node.
    pub fn own_names(&self, agent: &SpiffeId) -> impl Iterator<Item = &RegistrationEntry> {
        // Look up by selector, because the agent may have a large number of other entries.
        let selector = Selector::new(AGENT_ID_SELECTOR, agent.as_str()).ok();
        let entries = selector.map(|selector| self.entries.with_selector(&selector));
        let entries = entries.into_iter().flatten();
        entries.filter(move |entry| entry.parent_id == *agent && names_its_parent(entry))
    }
}

/// Returns true if the entry is only an alias for its parent, like the alias entry created for a join token.
#[must_use]
pub fn names_its_parent(entry: &RegistrationEntry) -> bool {
    let mut selectors = entry.selectors.iter();
    let only = selectors.next().filter(|_| entry.selectors.len() == 1);
    only.is_some_and(|one| {
        one.kind() == AGENT_ID_SELECTOR && one.value() == entry.parent_id.as_str()
    })
}
