//! The edges of the privilege graph, which represent the ways in which one identity can be used to obtain another.
//!
//! The edges are defined by [`State::serves`] and [`State::exchanged_agents`]. Traversal in either direction only
//! selects candidates from the indexes and filters them using that definition.

use std::iter;

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::{AGENT_ID_SELECTOR, Selector};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::x509pop::METHOD;

use crate::State;

/// Placeholder for any agent that attests with an SVID. No real agent has this path.
const ANY_EXCHANGED_AGENT: &str = "/spire/agent/x509pop";

/// One edge: the holder of `from` can obtain `to`.
#[derive(Debug, Clone, PartialEq)]
pub struct Step<'a> {
    /// The source identity. `/spire/agent/x509pop` is a placeholder for any agent that attests with an SVID.
    pub from: SpiffeId,
    /// The identity that it leads to.
    pub to: SpiffeId,
    /// The entry or attestation that connects them.
    pub via: Via<'a>,
}

/// How a [`Step`] is taken.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Via<'a> {
    /// A node with the parent's ID serves the entry.
    Parent(&'a RegistrationEntry),
    /// The node has the selectors of this node alias.
    NodeAlias(&'a RegistrationEntry),
    /// A token from the parent issuer is exchanged for the entry's SVID.
    TokenExchange(&'a RegistrationEntry),
    /// The SVID is used to attest a node, using `x509pop` in `spiffe` mode.
    NodeAttestation,
}

impl<'a> Step<'a> {
    /// Returns the entry that the step passes through.
    #[must_use]
    pub const fn entry(&self) -> Option<&'a RegistrationEntry> {
        match self.via {
            Via::Parent(entry) | Via::NodeAlias(entry) | Via::TokenExchange(entry) => Some(entry),
            Via::NodeAttestation => None,
        }
    }

    pub(super) fn through(from: SpiffeId, entry: &'a RegistrationEntry) -> Self {
        let via = if entry.parent_id.is_server() {
            Via::NodeAlias(entry)
        } else if entry.parent_id.token_issuer().is_some() {
            Via::TokenExchange(entry)
        } else {
            Via::Parent(entry)
        };
        let to = entry.spiffe_id.clone();
        Self { from, to, via }
    }

    const fn attestation(from: SpiffeId, to: SpiffeId) -> Self {
        let via = Via::NodeAttestation;
        Self { from, to, via }
    }
}

pub(super) type Steps<'a> = Box<dyn Iterator<Item = Step<'a>> + 'a>;

impl State {
    /// Returns true if the holder of `id` can obtain the entry's identity in one step.
    fn serves(&self, id: &SpiffeId, entry: &RegistrationEntry) -> bool {
        if !entry.parent_id.is_server() {
            return entry.parent_id == *id;
        }
        if is_any_exchanged_agent(id) {
            return entry.selectors.iter().all(is_shown_by_any_svid);
        }
        let node = self.nodes.get_active(id);
        // Match on the ID alone, because the other selectors of an agent are unknown until it has joined.
        named_agents(entry).any(|agent| agent == *id)
            || node.is_some_and(|node| entry.matches(&node.selectors))
    }

    /// Returns the agent IDs that a node can obtain by attesting with an SVID for this ID.
    #[must_use]
    pub fn exchanged_agents(&self, id: &SpiffeId) -> Vec<SpiffeId> {
        let domain = id.trust_domain();
        let prefixes = self.svid_prefixes.iter().filter(|_| !id.is_reserved());
        let tails = prefixes.filter_map(|prefix| id.path().strip_prefix(prefix));
        let agents = tails.filter_map(|tail| SpiffeId::agent_id(domain, METHOD, tail).ok());
        let mut agents: Vec<_> = agents.collect();
        if !agents.is_empty() {
            agents.extend(SpiffeId::from_path(domain, ANY_EXCHANGED_AGENT));
        }
        agents
    }

    /// The edges that start at `id`.
    pub(super) fn steps_from(&self, id: SpiffeId) -> Steps<'_> {
        let agents = self.exchanged_agents(&id).into_iter();
        let attestations: Vec<_> = agents
            .map(|agent| Step::attestation(id.clone(), agent))
            .collect();
        let children = self.entries.with_parent(&id);
        let candidates = self.alias_candidates(&id).into_iter().chain(children);
        let from = id.clone();
        let entries = candidates.filter(move |entry| self.serves(&id, entry));
        let entries = entries.map(move |entry| Step::through(from.clone(), entry));
        Box::new(attestations.into_iter().chain(entries))
    }

    fn alias_candidates(&self, id: &SpiffeId) -> Vec<&RegistrationEntry> {
        if is_any_exchanged_agent(id) {
            return self.entries.aliases_of_kind(METHOD).collect();
        }
        if !id.is_agent() {
            return Vec::new();
        }
        let own = Selector::new(AGENT_ID_SELECTOR, id.as_str()).ok();
        let named = own.iter().flat_map(|own| self.entries.with_selector(own));
        let node = self.nodes.get_active(id).into_iter();
        let shown = node.flat_map(|node| &node.selectors);
        let matched = shown.flat_map(|first| self.entries.aliases_by_first_selector(first));
        let aliases = named.chain(matched);
        let mut aliases: Vec<_> = aliases.filter(|one| one.parent_id.is_server()).collect();
        aliases.sort_by(|a, b| a.id.cmp(&b.id));
        aliases.dedup_by(|a, b| a.id == b.id);
        aliases
    }

    /// The edges that end at `id`.
    pub fn steps_into(&self, id: SpiffeId) -> Steps<'_> {
        let entries = self.entries.with_spiffe_id(&id);
        let entries = entries.flat_map(|entry| self.steps_into_entry(entry));
        let attestations = self.svid_candidates(&id).filter_map(move |svid| {
            self.exchanged_agents(&svid)
                .contains(&id)
                .then(|| Step::attestation(svid, id.clone()))
        });
        Box::new(entries.chain(attestations))
    }

    /// Returns the edges that pass through this entry. The entry does not have to be stored yet.
    pub fn steps_into_entry<'a>(&'a self, entry: &'a RegistrationEntry) -> Steps<'a> {
        if !entry.parent_id.is_server() {
            return Box::new(iter::once(Step::through(entry.parent_id.clone(), entry)));
        }
        let any = SpiffeId::from_path(entry.parent_id.trust_domain(), ANY_EXCHANGED_AGENT);
        let attested = self.nodes.with_selectors(&entry.selectors);
        let attested = attested.filter(|agent| !named_agents(entry).any(|one| one == **agent));
        let candidates = named_agents(entry).chain(any).chain(attested.cloned());
        let agents = candidates.filter(|agent| self.serves(agent, entry));
        Box::new(agents.map(|agent| Step::through(agent, entry)))
    }

    /// The IDs of SVIDs that may attest this agent.
    pub(super) fn svid_candidates(
        &self,
        agent: &SpiffeId,
    ) -> Box<dyn Iterator<Item = SpiffeId> + '_> {
        let domain = agent.trust_domain().clone();
        let prefixes = self.svid_prefixes.iter();
        match agent.path().strip_prefix(ANY_EXCHANGED_AGENT) {
            None => Box::new(iter::empty()),
            Some("") => {
                Box::new(prefixes.flat_map(move |prefix| self.entries.ids_under(&domain, prefix)))
            }
            Some(tail) => {
                let tail = tail.trim_start_matches('/').to_owned();
                let paths = prefixes.map(move |prefix| format!("{prefix}{tail}"));
                Box::new(paths.filter_map(move |path| SpiffeId::from_path(&domain, &path).ok()))
            }
        }
    }
}

pub(super) fn is_any_exchanged_agent(id: &SpiffeId) -> bool {
    id.path() == ANY_EXCHANGED_AGENT
}

/// Returns true if any SVID can produce this node selector, regardless of its ID. All SVIDs share the same CA, and the
/// common name is taken from the entry's first DNS name.
fn is_shown_by_any_svid(selector: &Selector) -> bool {
    let value = selector.value();
    selector.kind() == METHOD && (value.starts_with("ca:") || value.starts_with("subject:"))
}

/// Returns the IDs whose holders can serve an entry, except for agents that only match its node selectors.
pub(super) fn ids_above(entry: &RegistrationEntry) -> Vec<SpiffeId> {
    if !entry.parent_id.is_server() {
        return vec![entry.parent_id.clone()];
    }
    let mut ids: Vec<_> = named_agents(entry).collect();
    if entry.selectors.iter().all(is_shown_by_any_svid) {
        ids.extend(SpiffeId::from_path(
            entry.parent_id.trust_domain(),
            ANY_EXCHANGED_AGENT,
        ));
    }
    ids
}

/// The agents that a node alias selects by their ID.
fn named_agents(alias: &RegistrationEntry) -> impl Iterator<Item = SpiffeId> {
    let selectors = alias.selectors.iter();
    let own = selectors.filter(|selector| selector.kind() == AGENT_ID_SELECTOR);
    own.filter_map(|selector| SpiffeId::parse(selector.value()).ok())
        .filter(SpiffeId::is_agent)
}
