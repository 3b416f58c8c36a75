//! A view of the state restricted to a caller's scopes (`state::rights`).
//!
//! Responses that contain entries, agents or audit events must read them from a [`ScopedState`], which can be obtained
//! only from a permit. Objects outside the caller's scopes appear not to exist. The view does not control which
//! identities an agent may serve, since that is determined by the agent's entries.

use std::sync::Arc;

use mintmark_governance::permitted_scopes::PermittedScopes;
use mintmark_governance::workload_secret::WorkloadSecret;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::scope::Scope;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{EntryChange, Issuance, Leaf};
use mintmark_proto::mintmark::state::v1::{AttestedNode, JoinToken};

use mintmark_queries::access_paths::{Origin, paths_to};
use mintmark_queries::explain::{NearMatches, explain_selectors, explain_spiffe_id};
use mintmark_state::{Holder, NodeNameConflict, Privilege, State, Step, Target};

/// The trailing part of a path to an identity or secret that is visible to the caller.
#[derive(Debug)]
pub struct VisiblePath<'a> {
    /// `None` if the path starts outside the caller's scopes.
    pub origin: Option<Origin<'a>>,
    /// The steps of the path, in order from the origin.
    pub steps: Vec<Step<'a>>,
}

/// The part of the state that is visible to one caller.
#[derive(Debug)]
pub struct ScopedState<'a> {
    state: &'a State,
    scopes: PermittedScopes,
}

impl<'a> ScopedState<'a> {
    /// A view can only be created from a permit.
    pub(super) fn new(state: &'a State, scopes: PermittedScopes) -> Self {
        Self { state, scopes }
    }

    /// Returns true if the whole state is visible.
    #[must_use]
    pub fn is_unrestricted(&self) -> bool {
        self.scopes.is_everywhere()
    }

    /// Returns the entry with this ID.
    #[must_use]
    pub fn entry(&self, id: &EntryId) -> Option<&'a RegistrationEntry> {
        let entry = self.state.entry(id);
        entry.filter(|entry| self.shows(entry))
    }

    /// Scans `count` entries, starting after `after`. Returns the visible entries, and a cursor if there may be more.
    #[must_use]
    pub fn next_entries(
        &self,
        after: Option<&EntryId>,
        count: usize,
    ) -> (Vec<&'a RegistrationEntry>, Option<EntryId>) {
        let mut next: Vec<_> = self.state.entries_after(after).take(count).collect();
        let last = next.last().filter(|_| next.len() == count);
        let last = last.map(|entry| entry.id.clone());
        next.retain(|entry| self.shows(entry));
        (next, last)
    }

    /// Like `next_entries`, ordered by SPIFFE ID and then by entry ID.
    #[must_use]
    pub fn next_entries_by_spiffe_id(
        &self,
        after: Option<&(SpiffeId, EntryId)>,
        count: usize,
    ) -> (Vec<&'a RegistrationEntry>, Option<(SpiffeId, EntryId)>) {
        let mut next: Vec<_> = self
            .state
            .entries_after_spiffe_id(after)
            .take(count)
            .collect();
        let last = next.last().filter(|_| next.len() == count);
        let last = last.map(|entry| (entry.spiffe_id.clone(), entry.id.clone()));
        next.retain(|entry| self.shows(entry));
        (next, last)
    }

    /// Returns the entries that a visible agent may serve.
    #[must_use]
    pub fn entries_of_agent(&self, agent: &SpiffeId, now: Timestamp) -> Vec<&'a RegistrationEntry> {
        if !self.shows_agent(agent) {
            return Vec::new();
        }
        let mut entries = self.state.authorized_entries(agent, now);
        entries.retain(|entry| self.shows(entry));
        entries
    }

    /// Returns the entries that expire, soonest first.
    pub fn entries_by_expiry(&self) -> impl Iterator<Item = &'a RegistrationEntry> {
        let entries = self.state.entries_by_expiry();
        entries.filter(|entry| self.shows(entry))
    }

    /// Returns the unused join tokens, soonest expiry first.
    pub fn unused_join_tokens(&self) -> impl Iterator<Item = &'a JoinToken> {
        let tokens = self.state.unused_join_tokens_by_expiry();
        tokens.filter(|token| self.shows_join_token(token))
    }

    /// Returns true if the token's alias is in the caller's scopes. Server tokens and tokens without an alias are visible
    /// only to unrestricted callers.
    #[must_use]
    pub fn shows_join_token(&self, token: &JoinToken) -> bool {
        let alias = parsed(&token.alias_spiffe_id).filter(|alias| !alias.is_reserved());
        self.is_unrestricted() || alias.is_some_and(|alias| self.scopes.contains_id(&alias))
    }

    /// Returns the secrets in the caller's scopes.
    pub fn secrets(&self) -> impl Iterator<Item = &'a WorkloadSecret> {
        let secrets = self.state.secrets();
        secrets.filter(|secret| self.scopes.contains_scope(&secret.scope))
    }

    /// Returns the entries with this parent ID.
    pub fn entries_by_parent(
        &self,
        parent: &SpiffeId,
    ) -> impl Iterator<Item = &'a RegistrationEntry> {
        let entries = self.state.entries_by_parent(parent);
        entries.filter(|entry| self.shows(entry))
    }

    /// Returns the entries with this SPIFFE ID.
    pub fn entries_by_spiffe_id(
        &self,
        id: &SpiffeId,
    ) -> impl Iterator<Item = &'a RegistrationEntry> {
        let entries = self.state.entries_by_spiffe_id(id);
        entries.filter(|entry| self.shows(entry))
    }

    /// Returns the entries whose selectors include this one.
    pub fn entries_by_selector(
        &self,
        selector: &Selector,
    ) -> impl Iterator<Item = &'a RegistrationEntry> {
        let entries = self.state.entries_by_selector(selector);
        entries.filter(|entry| self.shows(entry))
    }

    /// Returns an agent's ID in the form used in entries.
    #[must_use]
    pub fn id_as_stored_in_entries(&self, id: &SpiffeId) -> SpiffeId {
        self.state.id_as_stored_in_entries(id)
    }

    /// Like `id_as_stored_in_entries`, for agent IDs in selectors.
    #[must_use]
    pub fn selectors_as_stored_in_entries(&self, selectors: Selectors) -> Selectors {
        self.state.selectors_as_stored_in_entries(selectors)
    }

    /// Returns an agent's record, even if it is banned.
    #[must_use]
    pub fn agent(&self, id: &SpiffeId) -> Option<&'a AttestedNode> {
        let node = self.state.agent_record(id);
        node.filter(|_| self.shows_agent(id))
    }

    /// Returns true if the agent is visible, and its node has departed.
    #[must_use]
    pub fn is_departed_agent(&self, id: &SpiffeId) -> bool {
        self.state.is_departed_agent(id) && self.agent(id).is_some()
    }

    /// Scans `count` agents, starting after `after`. Returns the visible agents, and a cursor if there may be more.
    #[must_use]
    pub fn next_agents(
        &self,
        after: Option<&SpiffeId>,
        count: usize,
    ) -> (Vec<&'a AttestedNode>, Option<SpiffeId>) {
        let nodes = self.state.agent_records_after(after);
        let mut next: Vec<_> = nodes.take(count).collect();
        let last = next.last().filter(|_| next.len() == count);
        let last = last.and_then(|node| parsed(&node.agent_id));
        next.retain(|node| {
            self.is_unrestricted() || parsed(&node.agent_id).is_some_and(|id| self.shows_agent(&id))
        });
        (next, last)
    }

    /// Returns the node aliases of an agent.
    pub fn node_ids(&self, agent: &SpiffeId) -> impl Iterator<Item = &'a SpiffeId> {
        let names = self.state.node_ids(agent);
        names.filter(|name| self.is_unrestricted() || self.scopes.contains_id(name))
    }

    /// Returns the visible agents that joined with the same node name as this one.
    pub fn node_name_conflicts(
        &self,
        agent: &SpiffeId,
        now: Timestamp,
    ) -> impl Iterator<Item = NodeNameConflict> {
        let conflicts = self.state.node_name_conflicts(agent, now).into_iter();
        conflicts.filter(|one| {
            let is_name_in_sight = self.is_unrestricted() || self.scopes.contains_id(&one.name);
            is_name_in_sight && self.shows_agent(&one.agent)
        })
    }

    /// Returns the entries for a SPIFFE ID, each with the required selectors that are missing from
    /// `workload_selectors`.
    #[must_use]
    pub fn explain_spiffe_id(
        &self,
        id: &SpiffeId,
        workload_selectors: &Selectors,
        limit: usize,
    ) -> NearMatches<'a> {
        let passes = |entry: &RegistrationEntry| self.shows(entry);
        let found = explain_spiffe_id(self.state, id, workload_selectors, passes, limit);
        self.with_visible_agents(found)
    }

    /// Returns the entries that have at most `missing_selectors_max` selectors missing from `workload_selectors`.
    #[must_use]
    pub fn explain_selectors(
        &self,
        workload_selectors: &Selectors,
        missing_selectors_max: usize,
        limit: usize,
    ) -> NearMatches<'a> {
        let passes = |entry: &RegistrationEntry| self.shows(entry);
        let found = explain_selectors(
            self.state,
            workload_selectors,
            passes,
            missing_selectors_max,
            limit,
        );
        self.with_visible_agents(found)
    }

    /// Returns true if this SPIFFE ID is within the caller's scopes.
    #[must_use]
    pub fn shows_id(&self, id: &SpiffeId) -> bool {
        self.is_unrestricted() || self.scopes.contains_id(id)
    }

    /// Returns up to `limit` paths to a target, omitting the part of each path that passes through objects hidden from
    /// the caller.
    #[must_use]
    pub fn paths_to(&self, target: Target<'a>, limit: usize) -> Vec<VisiblePath<'a>> {
        let shows_step = |step: &Step<'_>| match step.entry() {
            Some(entry) => self.is_unrestricted() || self.shows(entry),
            None => self.shows_id(&step.from) && self.shows_agent(&step.to),
        };
        let shows_origin = |origin: &Origin<'_>| match origin {
            _ if self.is_unrestricted() => true,
            Origin::Agent(id) => self.shows_agent(id),
            Origin::JoinToken(token) => {
                parsed(&token.alias_spiffe_id).is_some_and(|alias| self.shows_id(&alias))
            }
            // These origins are always either the parent of a visible entry or the target itself.
            Origin::TokenIssuer(_) | Origin::Unclaimed(_) | Origin::FutureNode => true,
            Origin::ApiKey(_) | Origin::Admitted(_) => false,
        };
        let paths = paths_to(self.state, target, limit).into_iter();
        let visible = paths.map(|mut path| {
            let last_hidden = path.steps.iter().rposition(|step| !shows_step(step));
            path.steps.drain(..last_hidden.map_or(0, |at| at + 1));
            VisiblePath {
                origin: Some(path.origin).filter(|one| last_hidden.is_none() && shows_origin(one)),
                steps: path.steps,
            }
        });
        visible.collect()
    }

    /// Returns the visible privileges that the holder of an identity can obtain. The result may contain duplicates.
    pub fn privileges_of(&self, id: &'a SpiffeId) -> impl Iterator<Item = Privilege<'a>> {
        let privileges = self.state.privileges_of(Holder::Identity(id));
        privileges.filter(|privilege| match privilege {
            _ if self.is_unrestricted() => true,
            Privilege::Role(grant) => self.scopes.contains_scope(&grant.scope),
            Privilege::Mark(entry) | Privilege::Claims(entry) => self.shows(entry),
            Privilege::Secret(secret) => self.scopes.contains_scope(&secret.scope),
            Privilege::Delegation(_) => false,
        })
    }

    fn with_visible_agents(&self, mut found: NearMatches<'a>) -> NearMatches<'a> {
        if self.is_unrestricted() {
            return found;
        }
        // Entries with the same parent share the same set of agents, which may be the entire fleet.
        let mut filtered: Vec<(Arc<_>, Arc<_>)> = Vec::new();
        for near in &mut found.matches {
            let mut known = filtered.iter();
            if let Some((_, visible)) = known.find(|(all, _)| Arc::ptr_eq(all, &near.agents)) {
                near.agents = Arc::clone(visible);
                continue;
            }
            let all = Arc::clone(&near.agents);
            Arc::make_mut(&mut near.agents).retain(|agent| self.shows_agent(agent));
            filtered.push((all, Arc::clone(&near.agents)));
        }
        found
    }

    fn shows(&self, entry: &RegistrationEntry) -> bool {
        self.scopes
            .can_see_entry(&entry.spiffe_id, &entry.parent_id)
    }

    /// Agents do not belong to a scope. An agent is visible if its node has an alias or serves an identity within the
    /// caller's scopes.
    fn shows_agent(&self, agent: &SpiffeId) -> bool {
        self.is_unrestricted()
            || self
                .state
                .ids_directly_under(agent)
                .any(|name| self.scopes.contains_id(name))
    }

    /// Returns true if an audit event concerns a visible object. Events that have no such object as their subject are
    /// visible only to unrestricted callers.
    #[must_use]
    pub fn can_see_leaf(&self, leaf: &Leaf) -> bool {
        if self.is_unrestricted() {
            return true;
        }
        if let Some(change) = &leaf.entry {
            return self.shows_change(change);
        }
        if let Some(issuance) = &leaf.issuance {
            return self.shows_issuance(&leaf.subject, issuance);
        }
        if let Some(grant) = &leaf.grant {
            let scope = Scope::parse(&grant.scope);
            return scope.is_ok_and(|scope| self.scopes.contains_scope(&scope));
        }
        let subject = parsed(&leaf.subject);
        subject.is_some_and(|id| id.is_agent() && self.shows_agent(&id))
    }

    fn shows_change(&self, change: &EntryChange) -> bool {
        let names = parsed(&change.spiffe_id).zip(parsed(&change.parent_id));
        names.is_some_and(|(id, parent)| self.scopes.can_see_entry(&id, &parent))
    }

    fn shows_issuance(&self, subject: &str, issuance: &Issuance) -> bool {
        let Some(subject) = parsed(subject) else {
            return false;
        };
        // The event records the requesting agent, unless the SVID was minted by an operator.
        let agent_in_sight = issuance.agent.is_empty()
            || parsed(&issuance.agent).is_some_and(|agent| self.shows_agent(&agent));
        agent_in_sight && (subject.is_agent() || self.scopes.contains_id(&subject))
    }
}

fn parsed(text: &str) -> Option<SpiffeId> {
    SpiffeId::parse(text).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_governance::permitted_scopes::ScopedRoles;
    use mintmark_governance::role::{OperatorRole, Permission, ScopedRole};
    use mintmark_proto::mintmark::raft::v1::command::Body;
    use mintmark_proto::mintmark::raft::v1::{UpdateEntries, update_entries};

    use super::*;
    use mintmark_state::testing::{TestCluster, admin_actor, entry, leaves};

    #[test]
    fn a_tenant_sees_the_event_of_its_entry_but_nothing_of_another_scope() {
        let tenant = ScopedRoles::from_iter([ScopedRole {
            role: OperatorRole::Tenant,
            scope: Scope::parse("/acme").unwrap(),
        }]);
        let mut cluster = TestCluster::with_governance();
        let mut admin = entry("ops", "/node", "/ops", &["unix:uid:1"]);
        admin.admin = true;
        cluster.create(admin);
        cluster.create(entry("web", "/other/node", "/other/old", &["other:a"]));
        cluster.create(entry("log", "/acme/web", "/other/logger", &["unix:uid:1"]));
        let updates = vec![update_entries::Update {
            entry: Some(entry("web", "/acme/node", "/acme/web", &["unix:uid:1"])),
            expected_revision: 0,
        }];
        let body = Body::UpdateEntries(UpdateEntries { updates });
        let mut logged = leaves(&cluster.accept(admin_actor("/ops"), body));
        let all = format!("{logged:?}");
        assert!(all.contains("/other/old") && all.contains("/other/logger"));
        let view = ScopedState::new(&cluster.state, tenant.scopes_for(Permission::Read));
        logged.retain(|leaf| view.can_see_leaf(leaf));
        let seen = format!("{logged:?}");
        assert!(
            seen.contains("entry.update") && !seen.contains("other"),
            "{seen}"
        );
    }
}
