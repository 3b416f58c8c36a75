//! Authorizes each command against the operator's roles.
//!
//! Each command is authorized against the state at its position in the log, so it is never accepted after an earlier
//! command has revoked the required permission. Objects that the operator cannot see are reported as not found. No role
//! can escalate its privileges, either directly through an entry or indirectly through a path in `privilege`. The roles
//! are defined in `mintmark_governance::role`, and RPCs are authorized by `policy` in `ca-server`.

use std::time::Duration;

use mintmark_governance::grant::spiffe_id_selector;
use mintmark_governance::permitted_scopes::{PermittedScopes, ScopedRoles};
use mintmark_governance::role::{Permission, ScopedRole};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::{Actor, Refusal, actor::Kind};

use crate::State;
use crate::core::apply_context::ApplyContext;
use crate::core::format::{FORMAT_GRANTS, FORMAT_RELEASE_0_3};
use crate::core::refusals::{CommandRefusal, Decision};
use crate::governance::operators::operator_selectors;
use crate::governance::privilege::Assigner;

/// Maximum lifetime of a temporary entry.
pub const TRIAL_ENTRY_TTL_MAX: Duration = Duration::from_hours(24);

/// Once this many entries exist, only roles scoped to the whole trust domain can create more. The limit exists because
/// every server keeps all entries in memory.
pub const ENTRIES_MAX_FOR_SCOPED_ROLES: usize = 500_000;

impl State {
    /// Returns the roles of this SPIFFE ID at `now`. Returns no roles if governance is not enabled, or if the operator
    /// is suspended or their session has ended.
    #[must_use]
    pub fn roles_by_id(&self, id: &SpiffeId, now: Timestamp) -> ScopedRoles {
        if let Some(operator) = id.operator()
            && !self
                .operators
                .get(&operator)
                .is_some_and(|one| one.is_active(now))
        {
            return ScopedRoles::default();
        }
        self.roles_ignoring_session(id, now)
    }

    /// Returns the roles of an SVID, given the hash of its key. An operator's SVID from an earlier session has no
    /// roles.
    #[must_use]
    pub fn roles_by_svid(
        &self,
        id: &SpiffeId,
        spki_sha256: Option<&[u8; 32]>,
        now: Timestamp,
    ) -> ScopedRoles {
        let operator = id.operator().and_then(|id| self.operators.get(&id));
        match operator.is_none_or(|operator| operator.is_session_key(spki_sha256)) {
            true => self.roles_by_id(id, now),
            false => ScopedRoles::default(),
        }
    }

    /// Returns the roles even if the operator is not signed in, so that work in progress can continue.
    pub(super) fn roles_ignoring_session(&self, id: &SpiffeId, now: Timestamp) -> ScopedRoles {
        if self.governance_enabled_at().is_none() || id.is_reserved() {
            return ScopedRoles::default();
        }
        let shown: Selectors = match id.operator() {
            None => spiffe_id_selector(id).into_iter().collect(),
            Some(operator) if self.detection.locked_out_until(&operator, now).is_some() => {
                return ScopedRoles::default();
            }
            Some(operator) => match self.operators.get(&operator) {
                Some(operator) if !operator.suspended => operator_selectors(id, operator),
                _ => return ScopedRoles::default(),
            },
        };
        let grants = self.grants.held_by(&shown, now);
        grants
            .map(|grant| ScopedRole {
                role: grant.role,
                scope: grant.scope.clone(),
            })
            .collect()
    }

    /// Returns the roles used to authorize a command. Actors other than operators are authorized by their kind alone.
    pub(crate) fn roles_of_actor(&self, actor: &Actor, now: Timestamp) -> ScopedRoles {
        if actor.kind() != Kind::Operator {
            return ScopedRoles::admin();
        }
        let key = <[u8; 32]>::try_from(actor.key_sha256.as_slice()).ok();
        let id = SpiffeId::parse(&actor.spiffe_id);
        id.map_or_else(
            |_| ScopedRoles::default(),
            |id| self.roles_by_svid(&id, key.as_ref(), now),
        )
    }

    /// Rejects an identity that is reserved for operators. Such identities can appear only in entries that predate the
    /// reservation.
    pub(crate) fn check_not_operator_id(&self, id: &SpiffeId) -> Decision<()> {
        match self.is_reserved_for_operators(id) {
            false => Ok(()),
            true => Err(CommandRefusal::reserved_for_operators(id)),
        }
    }

    /// Returns true for `/mintmark` and paths under it, once the cluster's format supports operators.
    #[must_use]
    pub fn is_reserved_for_operators(&self, id: &SpiffeId) -> bool {
        self.format_version() >= FORMAT_GRANTS && id.is_for_operators()
    }

    /// Checks that the actor may create this entry, or replace `existing` with it.
    pub(crate) fn check_may_register(
        &self,
        context: &ApplyContext<'_>,
        entry: &RegistrationEntry,
        existing: Option<&RegistrationEntry>,
    ) -> Decision<()> {
        let actor = context.actor;
        self.check_confined_entry(&actor.kubernetes_cluster, entry, existing)?;
        self.check_relayed_entry(actor.source(), actor.allow_roles, entry, existing)?;
        if context
            .roles
            .scopes_for(Permission::GrantPrivileges)
            .is_everywhere()
        {
            return Ok(());
        }
        let trial_end = context.now.saturating_add(TRIAL_ENTRY_TTL_MAX);
        let is_trial = existing.is_none() && entry.expires_at.is_some_and(|end| end <= trial_end);
        let act = if is_trial {
            Permission::RegisterTemporarily
        } else {
            Permission::Register
        };
        let reach = context.roles.scopes_for(act);
        let allows = |entry| self.allows_entry(&reach, entry);
        if !allows(entry) || existing.is_some_and(|existing| !allows(existing)) {
            return Err(match is_trial {
                true => CommandRefusal::trial_outside_scope(&entry.spiffe_id, &entry.parent_id),
                false => CommandRefusal::outside_scope(&entry.spiffe_id, &entry.parent_id),
            });
        }
        if existing.is_none() && self.entries.len() >= ENTRIES_MAX_FOR_SCOPED_ROLES {
            return Err(CommandRefusal::only_admin_adds_entries(
                ENTRIES_MAX_FOR_SCOPED_ROLES,
            ));
        }
        if let Some(existing) = existing {
            self.secrets
                .check_no_out_of_scope_secret(&context.roles, &existing.id)?;
        }
        let none = Vec::new();
        let names = existing.map_or(&none, |existing| &existing.dns_names);
        if entry.dns_names.iter().any(|name| !names.contains(name)) {
            return Err(CommandRefusal::dns_names());
        }
        for one in [Some(entry), existing].into_iter().flatten() {
            self.check_unprivileged_entry(context, one)?;
        }
        self.check_no_new_path_to_delegation(context, entry, existing)
    }

    /// Returns true if these scopes allow creating or updating the entry. If the parent is a token issuer, it does not
    /// have to be in scope, because the entry grants only its own identity.
    pub(crate) fn allows_entry(&self, scopes: &PermittedScopes, entry: &RegistrationEntry) -> bool {
        let is_for_tokens =
            self.format_version() >= FORMAT_RELEASE_0_3 && entry.parent_id.token_issuer().is_some();
        scopes.allows_entry(entry) || is_for_tokens && scopes.contains_id(&entry.spiffe_id)
    }

    /// Checks that the actor may delete an entry that is visible to it.
    pub(crate) fn check_may_delete(
        &self,
        context: &ApplyContext<'_>,
        entry: &RegistrationEntry,
    ) -> Decision<()> {
        self.kubernetes
            .check_confined_deletion(context.actor, &entry.id)?;
        if context
            .roles
            .scopes_for(Permission::RevokeAccess)
            .is_everywhere()
        {
            return Ok(());
        }
        let reach = context.roles.scopes_for(Permission::Unregister);
        if !self.allows_entry(&reach, entry) {
            return Err(CommandRefusal::outside_scope(
                &entry.spiffe_id,
                &entry.parent_id,
            ));
        }
        self.check_unprivileged_entry(context, entry)
    }

    /// Checks that the operator may allow nodes to join under this alias. A token's creator must still have this
    /// permission when the token is used.
    pub(crate) fn check_node_alias(&self, by: Assigner<'_>, alias: &str) -> Decision<()> {
        let roles = by.roles;
        if roles
            .scopes_for(Permission::GrantPrivileges)
            .is_everywhere()
        {
            return Ok(());
        }
        let reach = roles.scopes_for(Permission::Register);
        let Ok(id) = SpiffeId::parse(alias) else {
            return Err(CommandRefusal::token_without_alias());
        };
        if id.is_reserved() || !reach.contains_id(&id) {
            return Err(CommandRefusal::alias_outside_scope(id));
        }
        self.check_may_name_node(by, &id)
    }

    /// Returns the roles of a join token's creator, on which the token's validity depends.
    pub(crate) fn roles_of_token_creator(&self, created_by: &str, now: Timestamp) -> ScopedRoles {
        if created_by.is_empty() {
            return ScopedRoles::admin();
        }
        let id = SpiffeId::parse(created_by);
        id.map_or_else(
            |_| ScopedRoles::default(),
            |id| self.roles_ignoring_session(&id, now),
        )
    }

    /// Refuses to mint an SVID that would let an operator keep a role after losing it.
    pub(crate) fn check_mint_grants_no_role(
        &self,
        context: &ApplyContext<'_>,
        id: &SpiffeId,
    ) -> Decision<()> {
        match context.actor.kind() != Kind::Local && self.mint_gives_role(context, id) {
            true => {
                let detail = format!(
                    "{id} leads to an identity with a role or a mark, so its SVIDs are minted on a server only"
                );
                Err(CommandRefusal::new(Refusal::OutOfRole, detail))
            }
            false => Ok(()),
        }
    }
}
