//! Decides which agent may serve which entry.
//!
//! An agent may serve an entry whose parent is the agent, a node alias that covers the agent, or another entry that the
//! agent may serve, up to a depth of [`ENTRY_DEPTH_MAX`]. A node alias is an entry whose parent is the servers' ID, and
//! it covers the nodes that have all its selectors. An expired entry authorizes nothing, even before it is pruned.
//!
//! The traversal from an agent to its entries, the traversal from an entry to its agents, and the check for a single
//! agent and entry all give consistent results, except that the traversal to agents includes expired entries. Their
//! cost is proportional to the size of the result rather than the total number of entries.
//!
//! A Kubernetes cluster's assignment can deny an entry even if it is reachable in the graph (`kubernetes`).

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;

use crate::State;
use crate::entries::RegistrationEntries;

/// Maximum number of steps from an agent to an entry. Deeper nesting indicates a misconfiguration, and the limit bounds
/// the cost of cycles and long chains.
pub const ENTRY_DEPTH_MAX: usize = 16;

/// If more than this many entries share a SPIFFE ID, it is cheaper to traverse down from the agent than up through
/// those entries.
const WALK_UP_WIDTH_MAX: usize = 16;

impl State {
    /// Returns the entries that this agent may serve at `now`, in ID order. The list is empty if the agent is unknown
    /// or banned.
    #[must_use]
    pub fn authorized_entries(&self, agent: &SpiffeId, now: Timestamp) -> Vec<&RegistrationEntry> {
        let Some(node) = self.nodes.get_active(agent) else {
            return Vec::new();
        };
        let mut parents: BTreeSet<SpiffeId> = self
            .entries
            .aliases_of(&node.selectors)
            .filter(|alias| alias.is_live(now))
            .map(|alias| alias.spiffe_id.clone())
            .chain([agent.clone()])
            .collect();
        let mut level: Vec<SpiffeId> = parents.iter().cloned().collect();
        let mut found = BTreeMap::new();
        for _ in 0..ENTRY_DEPTH_MAX {
            let mut next = Vec::new();
            for entry in level
                .iter()
                .flat_map(|parent| self.entries.with_parent(parent))
                .filter(|entry| entry.is_live(now))
            {
                found.insert(&entry.id, entry);
                if parents.insert(entry.spiffe_id.clone()) {
                    next.push(entry.spiffe_id.clone());
                }
            }
            level = next;
        }
        let found = found.into_values();
        found
            .filter(|entry| self.assignments_allow(agent, entry))
            .collect()
    }

    /// Whether this agent may serve this entry at `now`.
    #[must_use]
    pub fn is_authorized(
        &self,
        agent: &SpiffeId,
        entry: &RegistrationEntry,
        now: Timestamp,
    ) -> bool {
        let parent = &entry.parent_id;
        // Avoid walking up from the entry if its parent ID is shared by many nodes. There may be thousands, and this
        // check runs for every SVID.
        let is_under_common_name = || {
            self.entries.count_with_spiffe_id(parent) > WALK_UP_WIDTH_MAX
                && self.entry_graph().parents_of(agent, now).contains(parent)
        };
        entry.is_live(now)
            && self.assignments_allow(agent, entry)
            && (is_under_common_name() || self.is_entry_under_agent(agent, entry, Some(now)))
    }

    /// Returns true if the entry is a descendant of this agent. If a time is given, only links that are live at that
    /// time are followed.
    pub(crate) fn is_entry_under_agent(
        &self,
        agent: &SpiffeId,
        entry: &RegistrationEntry,
        live_at: Option<Timestamp>,
    ) -> bool {
        let node = self.nodes.get_active(agent);
        node.is_some_and(|node| {
            self.entries
                .is_entry_under_node(agent, &node.selectors, entry, live_at)
        })
    }

    /// Returns the agents that may serve the direct children of this parent. If the parent is the servers' ID, the
    /// entry is a node alias and applies to agents whose nodes have all of `selectors`. Pass the fields of a current or
    /// removed entry to find the agents affected by a change.
    #[must_use]
    pub fn agents_that_may_serve(
        &self,
        parent: &SpiffeId,
        selectors: &Selectors,
    ) -> BTreeSet<SpiffeId> {
        let mut agents = BTreeSet::new();
        if parent.is_server() {
            agents.extend(self.nodes.with_selectors(selectors).cloned());
            return agents;
        }
        self.entries.walk_up(parent, None, |parent| {
            if self.nodes.get(parent).is_some() {
                agents.insert(parent.clone());
            }
            let above = self.entries.with_spiffe_id(parent);
            for alias in above.filter(|entry| entry.parent_id.is_server()) {
                agents.extend(self.nodes.with_selectors(&alias.selectors).cloned());
            }
            false
        });
        agents
    }

    /// Returns the SPIFFE IDs of an agent's direct children: its node's aliases, and the entries that have the agent's
    /// own ID as their parent.
    pub fn ids_directly_under(&self, agent: &SpiffeId) -> impl Iterator<Item = &SpiffeId> {
        let node = self.nodes.get(agent).into_iter();
        let aliases = node.flat_map(|node| self.entries.aliases_of(&node.selectors));
        let entries = aliases.chain(self.entries.with_parent(agent));
        entries.map(|entry| &entry.spiffe_id)
    }

    /// Returns the IDs by which entries refer to an agent's node. These do not change when the agent re-attests.
    pub fn node_ids(&self, agent: &SpiffeId) -> impl Iterator<Item = &SpiffeId> {
        let node = self.nodes.get(agent).into_iter();
        let aliases = node.flat_map(|node| self.entries.aliases_of(&node.selectors));
        let aliases = aliases.map(|alias| &alias.spiffe_id);
        aliases.chain(self.node_names_of_agent(agent))
    }
}

impl RegistrationEntries {
    /// Visits a parent ID and its ancestors once each, nearest first, until `visit` returns true. Returns true if it
    /// stopped early. If a time is given, only entries that are live at that time are followed.
    fn walk_up(
        &self,
        from: &SpiffeId,
        at: Option<Timestamp>,
        mut visit: impl FnMut(&SpiffeId) -> bool,
    ) -> bool {
        // Fast path: most traversals end here, and each SVID requires three traversals.
        if visit(from) {
            return true;
        }
        let mut seen = BTreeSet::from([from.clone()]);
        let mut level = vec![from.clone()];
        for _ in 1..ENTRY_DEPTH_MAX {
            let mut next = Vec::new();
            let above = level.iter().flat_map(|id| self.with_spiffe_id(id));
            for entry in above.filter(|entry| at.is_none_or(|at| entry.is_live(at))) {
                if !entry.parent_id.is_server() && seen.insert(entry.parent_id.clone()) {
                    next.push(entry.parent_id.clone());
                }
            }
            if next.iter().any(&mut visit) {
                return true;
            }
            level = next;
        }
        false
    }

    /// Returns true if the entry is a descendant of this agent's node, regardless of whether the agent is running.
    pub(crate) fn is_entry_under_node(
        &self,
        agent: &SpiffeId,
        node_selectors: &Selectors,
        entry: &RegistrationEntry,
        live_at: Option<Timestamp>,
    ) -> bool {
        let covers = |alias: &RegistrationEntry| {
            let leads = live_at.is_none_or(|live_at| alias.is_live(live_at));
            leads && alias.parent_id.is_server() && alias.matches(node_selectors)
        };
        self.walk_up(&entry.parent_id, live_at, |parent| {
            parent == agent || self.with_spiffe_id(parent).any(covers)
        })
    }

    /// Node aliases that cover a node with these selectors.
    fn aliases_of<'a>(
        &'a self,
        selectors: &'a Selectors,
    ) -> impl Iterator<Item = &'a RegistrationEntry> {
        selectors
            .iter()
            .flat_map(|first| self.aliases_by_first_selector(first))
            .filter(|alias| alias.matches(selectors))
    }
}
