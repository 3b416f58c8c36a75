//! Decisions based on the privilege model: which actions require approval, and which identities a scoped role may
//! assign.
//!
//! Any new path to a privilege involves a new entry, join token or key whose identity can already reach that privilege.
//! It is therefore sufficient to check that identity against the state before the change.

use mintmark_governance::operator::OperatorId;
use mintmark_governance::permitted_scopes::ScopedRoles;
use mintmark_governance::role::Permission;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::state::v1::Entry;

use super::{Holder, Privilege};
use crate::State;
use crate::core::apply_context::ApplyContext;
use crate::core::format::FORMAT_GUARDS;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::entries::commands::sets_claims_or_subject;
use crate::governance::grants::Grants;

/// A non-admin operator who is assigning an identity.
#[derive(Clone, Copy)]
pub(crate) struct Assigner<'a> {
    pub(crate) spiffe_id: &'a str,
    pub(crate) roles: &'a ScopedRoles,
}

impl Grants {
    fn every_key_has_role(&self) -> bool {
        let shown = crate::governance::api_keys::api_key_flow_selector()
            .into_iter()
            .collect();
        !self.matching(&shown).is_empty()
    }
}

/// Criticality checks, which determine whether a single admin may issue a credential without approval.
impl State {
    /// Returns true if any entry has the `admin` or `downstream` flag, has or replaces claims or a subject, or assigns
    /// an identity that requires approval.
    pub(crate) fn entries_give_privileges<'a>(
        &self,
        mut entries: impl Iterator<Item = &'a Entry>,
    ) -> bool {
        if self.format_version() < FORMAT_GUARDS {
            return self.entries_gave_privileges(entries);
        }
        entries.any(|entry| {
            let id = SpiffeId::parse(&entry.spiffe_id);
            // Otherwise one admin could remove a subject and redirect the entry while an agent still caches its SVID.
            let existing = entry.id.parse().ok().and_then(|id| self.entry(&id));
            entry.admin
                || entry.downstream
                || sets_claims_or_subject(entry)
                || existing.is_some_and(RegistrationEntry::has_claims_or_subject)
                || id.is_ok_and(|id| self.is_guarded_by_approvals(Holder::Identity(&id)))
        })
    }

    /// Returns true if the token admits a server, or admits a node whose identity requires approval.
    pub(crate) fn token_gives_privileges(&self, alias: &str, sha256: &[u8]) -> bool {
        if SpiffeId::parse(alias).is_ok_and(|id| id.is_server()) {
            return true;
        }
        match self.format_version() {
            ..FORMAT_GUARDS => self.token_gave_privileges(alias, sha256),
            _ => self.is_guarded_by_approvals(Holder::JoinToken { alias, sha256 }),
        }
    }

    /// Returns true if a secret for this key grants a role. Anyone holding the secret would keep that role after losing
    /// their own role.
    pub(crate) fn key_gives_privileges(&self, id: &str) -> bool {
        id.parse().is_ok_and(|id| match self.format_version() {
            ..FORMAT_GUARDS => self.grants.key_gave_privileges(&id),
            _ => self.is_guarded_by_approvals(Holder::ApiKey(&id)),
        })
    }

    /// Returns true if creating a key with this ID requires approval, for example because a grant matches every key.
    pub(crate) fn new_key_gives_privileges(&self, id: Option<&str>) -> bool {
        let by_id = |id| self.key_gives_privileges(id);
        self.format_version() >= FORMAT_GUARDS
            && id.map_or_else(|| self.grants.every_key_has_role(), by_id)
    }

    /// Secrets are exempt, because an admin already manages all secrets and can allow any entry to read them.
    pub(super) fn is_guarded_by_approvals(&self, holder: Holder<'_>) -> bool {
        let is_guarded = |one: &Privilege<'_>| !matches!(one, Privilege::Secret(_));
        self.find_privilege(holder, is_guarded).is_some()
    }
}

/// Scope checks, which determine the identities that a tenant or developer may assign.
impl State {
    /// Rejects a node alias that would grant access to someone else's privileges.
    pub(crate) fn check_may_name_node(&self, by: Assigner<'_>, id: &SpiffeId) -> Decision<()> {
        if self.format_version() < FORMAT_GUARDS {
            return self.check_led_nowhere(None, by.roles, id);
        }
        self.check_no_role_or_foreign_secret(by.roles, id)?;
        self.check_no_foreign_delegation(own_operator_id(by.spiffe_id), id)
    }

    /// Rejects creating, updating or deleting an entry that has the `admin` or `downstream` flag, claims or a subject,
    /// or whose identity grants access to those, to a role or to a secret that the actor does not manage.
    pub(crate) fn check_unprivileged_entry(
        &self,
        context: &ApplyContext<'_>,
        entry: &RegistrationEntry,
    ) -> Decision<()> {
        if entry.admin || entry.downstream {
            return Err(CommandRefusal::marked_entry());
        }
        if entry.has_claims_or_subject() {
            return Err(CommandRefusal::entry_with_claims());
        }
        match self.format_version() {
            ..FORMAT_GUARDS => {
                self.check_led_nowhere(Some(context), &context.roles, &entry.spiffe_id)
            }
            _ => self.check_no_role_or_foreign_secret(&context.roles, &entry.spiffe_id),
        }
    }

    /// Rejects an entry that creates a new path to another user's delegation.
    pub(crate) fn check_no_new_path_to_delegation(
        &self,
        context: &ApplyContext<'_>,
        entry: &RegistrationEntry,
        existing: Option<&RegistrationEntry>,
    ) -> Decision<()> {
        if self.format_version() < FORMAT_GUARDS || !opens_path(entry, existing) {
            return Ok(());
        }
        let own = own_operator_id(&context.actor.spiffe_id);
        self.check_no_foreign_delegation(own, &entry.spiffe_id)
    }

    /// Returns true if a minted SVID for this ID would directly or indirectly grant a role, or the `admin` or
    /// `downstream` flag.
    pub(crate) fn mint_gives_role(&self, context: &ApplyContext<'_>, id: &SpiffeId) -> bool {
        match self.format_version() {
            ..FORMAT_GUARDS => self.led_to_role(Some(context), id),
            _ => self.leads_to_role(id),
        }
    }

    pub(crate) fn leads_to_role(&self, id: &SpiffeId) -> bool {
        let is_role = |one: &Privilege<'_>| one.is_role_or_mark();
        self.find_privilege(Holder::Identity(id), is_role).is_some()
    }

    pub(super) fn leads_to_claims(&self, id: &SpiffeId) -> bool {
        let is_claims = |one: &Privilege<'_>| matches!(one, Privilege::Claims(_));
        self.find_privilege(Holder::Identity(id), is_claims)
            .is_some()
    }

    /// Rejects an entry from a Kubernetes resource or an import that has claims or a subject, or opens a path to them.
    pub(super) fn check_relays_no_claims(
        &self,
        entry: &RegistrationEntry,
        existing: Option<&RegistrationEntry>,
    ) -> Decision<()> {
        if entry.has_claims_or_subject()
            || existing.is_some_and(RegistrationEntry::has_claims_or_subject)
            || opens_path(entry, existing) && self.leads_to_claims(&entry.spiffe_id)
        {
            return Err(CommandRefusal::source_leads_to_claims(&entry.spiffe_id));
        }
        Ok(())
    }

    pub(super) fn check_no_role_or_foreign_secret(
        &self,
        roles: &ScopedRoles,
        id: &SpiffeId,
    ) -> Decision<()> {
        if self.leads_to_role(id) {
            return Err(CommandRefusal::leads_to_power(id));
        }
        if self.leads_to_claims(id) {
            return Err(CommandRefusal::leads_to_claims(id));
        }
        let managed = roles.scopes_for(Permission::Register);
        let is_foreign = |one: &Privilege<'_>| match one {
            Privilege::Secret(secret) => !managed.contains_scope(&secret.scope),
            _ => false,
        };
        match self.find_privilege(Holder::Identity(id), is_foreign) {
            Some(_) => Err(CommandRefusal::leads_to_secret(id)),
            None => Ok(()),
        }
    }

    pub(super) fn check_no_foreign_delegation(
        &self,
        own: Option<OperatorId>,
        id: &SpiffeId,
    ) -> Decision<()> {
        let is_foreign = |one: &Privilege<'_>| match one {
            Privilege::Delegation(person) => Some(**person) != own,
            _ => false,
        };
        match self.find_privilege(Holder::Identity(id), is_foreign) {
            Some(_) => Err(CommandRefusal::leads_to_delegation(id)),
            None => Ok(()),
        }
    }
}

pub(super) fn own_operator_id(spiffe_id: &str) -> Option<OperatorId> {
    SpiffeId::parse(spiffe_id).ok()?.operator()
}

/// Returns true if storing the entry would allow additional processes to obtain its identity, or extend the access of
/// existing processes.
pub(super) fn opens_path(entry: &RegistrationEntry, existing: Option<&RegistrationEntry>) -> bool {
    existing.is_none_or(|old| {
        let is_extended = |end| entry.expires_at.is_none_or(|new| new > end);
        crate::entries::is_moved(old, entry) || old.expires_at.is_some_and(is_extended)
    })
}
