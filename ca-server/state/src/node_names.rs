//! What a node is called beside its agent's own ID, and who else is called so.
//!
//! Responsible for: the permanent names of nodes, which entries name as their parents, and machines that joined under a
//! name that another one has.
//! Always holds: nodes that share a name because an entry selects them all are not namesakes: that is what it is for.
//! Not here: which agent may serve what (`authorization`), and making the entry of a name (`join_tokens`).

use std::collections::BTreeSet;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;

use super::State;
use super::join_tokens::AGENT_ID_SELECTOR;

/// Another machine with the same name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeNameConflict {
    /// The name that both have.
    pub name: SpiffeId,
    /// The other machine's agent.
    pub agent: SpiffeId,
}

impl State {
    /// The names that an agent's node joined with.
    pub fn node_names_of_agent(&self, agent: &SpiffeId) -> impl Iterator<Item = &SpiffeId> {
        self.own_names(agent).map(|entry| &entry.spiffe_id)
    }

    /// Agents that joined with the same name as this one, if the SVIDs of both are valid at `now`: one that was banned, or is
    /// gone, gets nothing by a name.
    #[must_use]
    pub fn node_name_conflicts(
        &self,
        agent: &SpiffeId,
        now: Timestamp,
    ) -> BTreeSet<NodeNameConflict> {
        let is_live = |other: &SpiffeId| {
            let node = self.nodes.get_active(other);
            node.is_some_and(|node| node.record.svid_not_after_ms > now.unix_millis())
        };
        if !is_live(agent) {
            return BTreeSet::new();
        }
        let same = self.node_names_of_agent(agent);
        let same = same.flat_map(|name| self.entries.with_spiffe_id(name));
        same.filter(|entry| entry.parent_id != *agent && names_its_parent(entry))
            .filter(|entry| is_live(&entry.parent_id))
            .map(|entry| NodeNameConflict {
                name: entry.spiffe_id.clone(),
                agent: entry.parent_id.clone(),
            })
            .collect()
    }

    /// The entries that give this agent's node a name of its own.
    fn own_names(&self, agent: &SpiffeId) -> impl Iterator<Item = &RegistrationEntry> {
        let below = self.entries.with_parent(agent);
        below.filter(|entry| names_its_parent(entry))
    }
}

/// Whether the entry only says what else its parent is called, as the one that comes with a join token.
fn names_its_parent(entry: &RegistrationEntry) -> bool {
    let mut selectors = entry.selectors.iter();
    let only = selectors.next().filter(|_| entry.selectors.len() == 1);
    only.is_some_and(|one| {
        one.kind() == AGENT_ID_SELECTOR && one.value() == entry.parent_id.as_str()
    })
}
