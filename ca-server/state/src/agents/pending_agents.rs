//! Placeholder IDs in entries for agents that have not joined yet.
//!
//! A join token is part of its agent's path, so an entry for that agent would expose an unused token to every reader of
//! the log. In formats that support it, entries use the token's hash instead, and switch to the real ID when the agent
//! joins. Audit leaves only contain commitments to such paths anyway (`crate::audit`).

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_records::join_token::concealed;
pub(crate) use mintmark_records::join_token::name_of_token;
pub use mintmark_records::join_token::{PENDING_AGENT_PREFIX, pending_agent_id};

use crate::State;
use crate::agents::{AGENT_ID_SELECTOR, AttestedAgents, JOIN_TOKEN_PATH_PREFIX};
use crate::core::apply_context::ApplyContext;
use crate::core::format::FORMAT_PENDING_AGENTS;

/// Maps the parent ID of an entry, and the agent IDs in its selectors.
fn rename(entry: &mut RegistrationEntry, name: impl Fn(&SpiffeId) -> SpiffeId) {
    entry.parent_id = name(&entry.parent_id);
    entry.selectors = rename_selectors(std::mem::take(&mut entry.selectors), name);
}

fn rename_selectors(selectors: Selectors, name: impl Fn(&SpiffeId) -> SpiffeId) -> Selectors {
    let renamed = |selector: &Selector| {
        if selector.kind() != AGENT_ID_SELECTOR {
            return None;
        }
        let agent = SpiffeId::parse(selector.value()).ok()?;
        Selector::new(AGENT_ID_SELECTOR, name(&agent).as_str()).ok()
    };
    let selectors = selectors.into_iter();
    selectors
        .map(|selector| renamed(&selector).unwrap_or(selector))
        .collect()
}

impl State {
    /// Returns this ID in the form currently stored in entries. The real ID of a join token agent is used only while
    /// the agent is attested.
    #[must_use]
    pub fn id_as_stored_in_entries(&self, id: &SpiffeId) -> SpiffeId {
        if self.format_version() < FORMAT_PENDING_AGENTS {
            return id.clone();
        }
        let name = pending_agent_id(id);
        self.nodes.joined(&name).unwrap_or(name)
    }

    /// Returns the form in which entries currently store these selectors.
    #[must_use]
    pub fn selectors_as_stored_in_entries(&self, selectors: Selectors) -> Selectors {
        rename_selectors(selectors, |id| self.id_as_stored_in_entries(id))
    }

    /// Replaces the join tokens in an entry with placeholders before it is proposed. `apply()` substitutes the IDs of
    /// agents that have joined, so a retry after the join yields the same command.
    pub fn hide_join_tokens(&self, entry: &mut RegistrationEntry) {
        if self.format_version() >= FORMAT_PENDING_AGENTS {
            rename(entry, pending_agent_id);
        }
    }

    /// Converts the agent IDs in an entry to their stored form.
    pub fn use_current_agent_ids(&self, entry: &mut RegistrationEntry) {
        if self.format_version() >= FORMAT_PENDING_AGENTS {
            rename(entry, |id| self.id_as_stored_in_entries(id));
        }
    }

    /// Returns true if an agent has joined with this token, or if an entry already refers to the token's future agent.
    pub(super) fn has_agent_for_token(&self, hash: &[u8; 32]) -> bool {
        let domain = self.trust_domain();
        let Some(name) = domain.and_then(|domain| name_of_token(domain, hash)) else {
            return false;
        };
        let selector = Selector::new(AGENT_ID_SELECTOR, name.as_str()).ok();
        let selects = |one: &Selector| self.entries.with_selector(one).next().is_some();
        self.nodes.find_by_join_token(hash).is_some()
            || self.entries.with_parent(&name).next().is_some()
            || selector.as_ref().is_some_and(selects)
    }

    /// Migrates entries from earlier formats, which contain tokens in plaintext.
    pub(crate) fn hide_all_join_tokens(&mut self, context: &mut ApplyContext<'_>) {
        let concealed = self.entries.iter().filter_map(|old| {
            let mut entry = old.clone();
            self.use_current_agent_ids(&mut entry);
            (entry != *old).then_some(entry)
        });
        for mut entry in concealed.collect::<Vec<_>>() {
            entry.revision = entry.revision.saturating_add(1);
            self.store_entry(context, "entry.update", entry);
        }
    }

    /// Switches entries to the real ID of an agent that has joined.
    pub(crate) fn use_joined_id_in_entries(
        &mut self,
        context: &mut ApplyContext<'_>,
        agent: &SpiffeId,
    ) {
        if let Some(name) = concealed(agent) {
            self.rename_agent(context, &name, agent);
        }
    }

    /// Switches entries back to the placeholder ID of an evicted agent, so that lookups by either ID still find them.
    pub(super) fn use_pending_id_in_entries(
        &mut self,
        context: &mut ApplyContext<'_>,
        agent: &SpiffeId,
    ) {
        if let Some(name) = concealed(agent) {
            self.rename_agent(context, agent, &name);
        }
    }

    fn rename_agent(&mut self, context: &mut ApplyContext<'_>, from: &SpiffeId, to: &SpiffeId) {
        let Ok(selector) = Selector::new(AGENT_ID_SELECTOR, from.as_str()) else {
            return;
        };
        let of_parent = self.entries.with_parent(from);
        let aliases = self.entries.with_selector(&selector);
        // An entry may be in both lists.
        let mut entries: Vec<RegistrationEntry> = of_parent.chain(aliases).cloned().collect();
        entries.sort_by(|a, b| a.id.cmp(&b.id));
        entries.dedup_by(|a, b| a.id == b.id);
        for mut entry in entries {
            rename(&mut entry, |id| if id == from { to } else { id }.clone());
            entry.revision = entry.revision.saturating_add(1);
            self.store_entry(context, "entry.update", entry);
        }
    }
}

impl AttestedAgents {
    /// Resolves a placeholder ID to the agent that joined with its token.
    fn joined(&self, name: &SpiffeId) -> Option<SpiffeId> {
        let name = name.path().strip_prefix(JOIN_TOKEN_PATH_PREFIX)?;
        let mut hash = [0; 32];
        hex::decode_to_slice(name.strip_prefix(PENDING_AGENT_PREFIX)?, &mut hash).ok()?;
        self.find_by_join_token(&hash).cloned()
    }
}
