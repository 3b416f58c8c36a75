//! The privilege checks of formats 1 to 6. They are frozen so that old logs replay identically and mixed-version
//! clusters stay consistent.
//!
//! These checks follow only parent links, and recognize an API key only by `key:id:`. Do not fix or reuse them. While a
//! cluster uses one of these formats, [`State::needs_guards_of_format_7`] keeps commands that they would handle
//! incorrectly out of the log.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use mintmark_governance::grant::Grant;
use mintmark_governance::operator::OperatorId;
use mintmark_governance::permitted_scopes::ScopedRoles;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::{AGENT_ID_SELECTOR, Selector};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::raft::v1::actor::Kind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::state::v1::Entry;

use super::Holder;
use super::guards::own_operator_id;
use crate::State;
use crate::core::apply_context::ApplyContext;
use crate::core::format::FORMAT_GUARDS;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::entries::RegistrationEntries;
use crate::entries::authorization::ENTRY_DEPTH_MAX;
use crate::governance::api_keys::api_key_selector;
use crate::governance::grants::Grants;

impl Grants {
    pub(super) fn key_gave_privileges(&self, id: &OperatorId) -> bool {
        api_key_selector(id)
            .is_some_and(|selector| self.iter().any(|grant| grant.who.contains(&selector)))
    }
}

impl RegistrationEntries {
    fn with_ancestors(&self, mut ids: BTreeSet<SpiffeId>) -> BTreeSet<SpiffeId> {
        let mut level: Vec<SpiffeId> = ids.iter().cloned().collect();
        for _ in 0..ENTRY_DEPTH_MAX {
            let entries = level.iter().flat_map(|id| self.with_spiffe_id(id));
            let above: BTreeSet<_> = entries.map(|entry| entry.parent_id.clone()).collect();
            level = above.into_iter().filter(|id| !id.is_reserved()).collect();
            level.retain(|id| ids.insert(id.clone()));
        }
        ids
    }
}

impl State {
    /// Returns true if the cluster's current format would accept this remote command, but format 7 would reject it or
    /// require approval.
    #[must_use]
    pub fn needs_guards_of_format_7(&self, actor: &Actor, body: &Body, now: Timestamp) -> bool {
        let is_remote = matches!(actor.kind(), Kind::Admin | Kind::Operator);
        if self.format_version() >= FORMAT_GUARDS || !is_remote {
            return false;
        }
        let roles = self.roles_of_actor(actor, now);
        let is_admin = roles
            .scopes_for(Permission::GrantPrivileges)
            .is_everywhere();
        if is_admin && (self.approval_rule().is_none() || self.needs_approval(actor, body)) {
            return false;
        }
        let own = own_operator_id(&actor.spiffe_id);
        let is_missed = |holder: Holder<'_>| match is_admin {
            true => self.is_guarded_by_approvals(holder),
            false => self.own_ids(holder).iter().any(|id| {
                let checked = self.check_no_role_or_foreign_secret(&roles, id);
                (checked.is_err() || self.check_no_foreign_delegation(own, id).is_err())
                    && self.check_led_nowhere(None, &roles, id).is_ok()
            }),
        };
        // In these formats, a delegation applies to every entry with the workload's ID.
        let is_delegated = |id: &SpiffeId| self.delegators_to(id).any(|one| Some(*one) != own);
        let by_entry = |entry: &Entry| {
            let id = SpiffeId::parse(&entry.spiffe_id);
            id.is_ok_and(|id| is_missed(Holder::Identity(&id)) || is_delegated(&id))
        };
        let by_key = |id: &str| id.parse().is_ok_and(|id| is_missed(Holder::ApiKey(&id)));
        match body {
            Body::CreateEntries(body) => body.entries.iter().any(by_entry),
            Body::UpdateEntries(body) => {
                let updates = body.updates.iter();
                updates.filter_map(|one| one.entry.as_ref()).any(by_entry)
            }
            Body::CreateJoinToken(body) => body.token.as_ref().is_some_and(|token| {
                let (alias, sha256) = (&*token.alias_spiffe_id, &*token.token_sha256);
                is_missed(Holder::JoinToken { alias, sha256 })
                    || body.alias_entry.iter().any(by_entry)
            }),
            Body::CreateApiKey(body) => is_admin && body.key.iter().any(|key| by_key(&key.id)),
            Body::RotateApiKey(body) => is_admin && by_key(&body.id),
            _ => false,
        }
    }

    pub(super) fn entries_gave_privileges<'a>(
        &self,
        mut entries: impl Iterator<Item = &'a Entry>,
    ) -> bool {
        let ways = OnceCell::new();
        entries.any(|entry| {
            let leads_to_role = || {
                let ways = ways.get_or_init(|| self.privileged_ids_and_ancestors());
                SpiffeId::parse(&entry.spiffe_id).is_ok_and(|id| ways.contains(&id))
            };
            entry.admin || entry.downstream || leads_to_role()
        })
    }

    pub(super) fn token_gave_privileges(&self, alias: &str, token_sha256: &[u8]) -> bool {
        let ways = self.privileged_ids_and_ancestors();
        let hash = <[u8; 32]>::try_from(token_sha256).ok();
        let served = hash.map(|hash| self.entries_of_agent_with_token(&hash));
        let mut served = served.into_iter().flatten();
        SpiffeId::parse(alias).is_ok_and(|alias| ways.contains(&alias))
            || served.any(|entry| ways.contains(&entry.spiffe_id))
    }

    /// If a context is given, the sets are cached for the whole command. This is safe because an entry that passes the
    /// check never adds to them.
    pub(super) fn check_led_nowhere(
        &self,
        context: Option<&ApplyContext<'_>>,
        roles: &ScopedRoles,
        id: &SpiffeId,
    ) -> Decision<()> {
        if self.led_to_role(context, id) {
            return Err(CommandRefusal::leads_to_power(id));
        }
        let uncached = OnceCell::new();
        let ways = context.map_or(&uncached, |context| &context.secret_granting_ids);
        let ways = ways.get_or_init(|| self.ancestors_with_out_of_scope_secrets(roles));
        match ways.contains(id) {
            true => Err(CommandRefusal::leads_to_secret(id)),
            false => Ok(()),
        }
    }

    pub(super) fn led_to_role(&self, context: Option<&ApplyContext<'_>>, id: &SpiffeId) -> bool {
        let uncached = OnceCell::new();
        let ways = context.map_or(&uncached, |context| &context.role_granting_ids);
        ways.get_or_init(|| self.privileged_ids_and_ancestors())
            .contains(id)
    }

    fn privileged_ids_and_ancestors(&self) -> BTreeSet<SpiffeId> {
        let marked = self.entries.admin_or_downstream();
        let marked = marked.map(|entry| entry.spiffe_id.clone());
        let granted = self.grants.iter().flat_map(Grant::holder_spiffe_ids);
        self.entries.with_ancestors(marked.chain(granted).collect())
    }

    fn ancestors_with_out_of_scope_secrets(&self, roles: &ScopedRoles) -> BTreeSet<SpiffeId> {
        let reach = roles.scopes_for(Permission::Register);
        let secrets = self.secrets();
        let foreign = secrets.filter(|secret| !reach.contains_scope(&secret.scope));
        let entries = foreign.flat_map(|secret| &secret.entry_ids);
        let parents = entries.filter_map(|id| Some(self.entries.get(id)?.parent_id.clone()));
        self.entries
            .with_ancestors(parents.filter(|id| !id.is_reserved()).collect())
    }

    /// Returns the child entries and node aliases of this token's agent, whether or not it has joined.
    fn entries_of_agent_with_token(&self, hash: &[u8; 32]) -> Vec<&RegistrationEntry> {
        let mut entries = Vec::new();
        for name in self.agent_ids_of_token(hash) {
            entries.extend(self.entries.with_parent(&name));
            let selector = Selector::new(AGENT_ID_SELECTOR, name.as_str()).ok();
            entries.extend(
                selector
                    .iter()
                    .flat_map(|one| self.entries.with_selector(one)),
            );
        }
        entries
    }
}
