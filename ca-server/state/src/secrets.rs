//! Workload secrets: their metadata, sealed values and access control.
//!
//! A value is released only after the release has been recorded in the audit log, and only to a workload whose entry
//! was granted access by an operator who manages the secret. Deleting an entry or a secret also revokes that access, so
//! an object later created with the same name does not inherit it. Each secret has a single value, which cannot be
//! swapped for another. `mintmark_signer` encrypts values, and the agent attests workloads.

mod commands;

use std::collections::{BTreeMap, BTreeSet};

use mintmark_governance::permitted_scopes::ScopedRoles;
use mintmark_governance::role::Permission;
use mintmark_governance::workload_secret::{
    ENTRIES_PER_SECRET_MAX, SecretName, WorkloadSecret, secret_vault_record_name,
};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{EntryChange, Leaf};
use mintmark_proto::mintmark::raft::v1::actor::Kind as ActorKind;
use mintmark_proto::mintmark::raft::v1::{
    Actor, ChangeSecretAccess, CommandResult, CreateSecret, DeleteSecret, Refusal, ReleaseSecret,
    UpdateSecret,
};
use mintmark_proto::mintmark::secrets::v1::Secret;
use mintmark_proto::mintmark::state::v1::VaultRecord;

use crate::State;
use crate::audit::changes::diff;
use crate::audit::changes::objects::secret_fields;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::format::{FORMAT_GUARDS, FORMAT_RELEASE_0_3};
use crate::core::multimap::SortedMultimap;
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of secrets per cluster. At the maximum value size, they take up 16 MiB in total.
pub const SECRETS_MAX: usize = 1_000;
/// Maximum number of secrets within a tenant's scopes. This prevents a single tenant from exhausting the cluster-wide
/// limit.
pub const SECRETS_PER_TENANT_MAX: usize = 250;

/// The metadata of all secrets.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct WorkloadSecrets {
    by_name: BTreeMap<SecretName, WorkloadSecret>,
    by_entry: SortedMultimap<EntryId, SecretName>,
}

impl WorkloadSecrets {
    fn put(&mut self, secret: WorkloadSecret) {
        self.remove(&secret.name);
        for id in &secret.entry_ids {
            self.by_entry.insert(id, &secret.name);
        }
        self.by_name.insert(secret.name.clone(), secret);
    }

    fn remove(&mut self, name: &SecretName) {
        let old = self.by_name.remove(name);
        for id in old.iter().flat_map(|old| &old.entry_ids) {
            self.by_entry.remove(id, name);
        }
    }

    pub(crate) fn of_entry<'a>(
        &'a self,
        id: &EntryId,
    ) -> impl Iterator<Item = &'a WorkloadSecret> + use<'a> {
        let names = self.by_entry.get(id);
        names.filter_map(|name| self.by_name.get(name))
    }

    pub(crate) fn encode(&self) -> Vec<Secret> {
        self.by_name.values().map(Into::into).collect()
    }

    pub(crate) fn decode(wire: &[Secret]) -> Option<Self> {
        let mut secrets = Self::default();
        for secret in wire {
            secrets.put(WorkloadSecret::try_from(secret).ok()?);
        }
        Some(secrets)
    }

    /// Rejects changes to an entry that has access to a secret outside the scope of these roles. Otherwise, the actor
    /// could change the selectors to match their own process.
    pub(crate) fn check_no_out_of_scope_secret(
        &self,
        roles: &ScopedRoles,
        id: &EntryId,
    ) -> Decision<()> {
        let reach = roles.scopes_for(Permission::Register);
        let mut secrets = self.of_entry(id);
        match secrets.find(|secret| !reach.contains_scope(&secret.scope)) {
            Some(secret) => Err(CommandRefusal::entry_with_foreign_secret(id, &secret.name)),
            None => Ok(()),
        }
    }

    /// Returns the secret if the actor has `permission` on it. A secret that the actor cannot see is reported as not
    /// found.
    fn managed_secret(
        &self,
        context: &ApplyContext<'_>,
        permission: Permission,
        name: &str,
    ) -> Decision<&WorkloadSecret> {
        let parsed = SecretName::parse(name);
        let parsed = parsed.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let seen = context.roles.scopes_for(Permission::Read);
        let secret = self.by_name.get(&parsed);
        let secret = secret.filter(|secret| seen.contains_scope(&secret.scope));
        let secret = secret.ok_or_else(|| CommandRefusal::no_secret(&parsed))?;
        check_secret_right(&context.roles, permission, secret)?;
        Ok(secret)
    }
}

pub(crate) fn secret_leaf_subject(name: &str) -> String {
    format!("secret/{name}")
}

/// Returns the audit subject for an entry's access to a secret.
pub(crate) fn secret_access_leaf_subject(name: &str, entry_id: &str) -> String {
    format!("secret/{name}/{entry_id}")
}

/// Returns the audit action for granting or revoking an entry's access to a secret.
pub(crate) fn secret_access_action(allow: bool) -> &'static str {
    if allow {
        "secret.allow"
    } else {
        "secret.withdraw"
    }
}

impl State {
    /// Returns true if the workloads of this entry may read a secret.
    #[must_use]
    pub fn entry_has_secret(&self, id: &EntryId) -> bool {
        self.secrets.of_entry(id).next().is_some()
    }

    fn create_secret(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &CreateSecret,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let asked = body.secret.clone().unwrap_or_default();
        let asked = WorkloadSecret::try_from(&asked);
        let secret = WorkloadSecret {
            version: 1,
            changed_at: context.now,
            entry_ids: BTreeSet::new(),
            ..asked.map_err(|error| CommandRefusal::invalid(error.full_message()))?
        };
        check_secret(&secret)?;
        check_secret_right(&context.roles, Permission::Register, &secret)?;
        if self.secrets.by_name.contains_key(&secret.name) {
            return Err(CommandRefusal::secret_exists(&secret.name));
        }
        if self.secrets.by_name.len() >= SECRETS_MAX {
            return Err(CommandRefusal::secrets_full(SECRETS_MAX));
        }
        self.check_tenant_quota(&context.roles)?;
        let value = body.value.clone().unwrap_or_default();
        self.check_secret_value(&secret, &value)?;
        self.vault.put_record(value);
        let subject = secret_leaf_subject(secret.name.as_str());
        let leaf = Leaf {
            change: Some(diff(
                "secret.create",
                "",
                None,
                Some(secret_fields(&secret)),
            )),
            ..leaf_with_subject(context, "secret.create", subject)
        };
        self.secrets.put(secret);
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    fn check_tenant_quota(&self, roles: &ScopedRoles) -> Decision<()> {
        let reach = roles.scopes_for(Permission::Register);
        if self.format_version() < FORMAT_GUARDS || reach.is_everywhere() {
            return Ok(());
        }
        let own = self
            .secrets()
            .filter(|one| reach.contains_scope(&one.scope));
        if own.count() < SECRETS_PER_TENANT_MAX {
            Ok(())
        } else {
            Err(CommandRefusal::tenant_secrets_full(SECRETS_PER_TENANT_MAX))
        }
    }

    fn update_secret(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &UpdateSecret,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let old = self
            .secrets
            .managed_secret(context, Permission::Register, &body.name)?;
        let before = Some(secret_fields(old));
        let mut new = old.clone();
        let old_record = secret_vault_record_name(&old.name, old.version);
        if let Some(owner) = &body.owner {
            new.owner.clone_from(owner);
        }
        if let Some(seconds) = body.rotate_every_seconds {
            new.rotate_every = (seconds != 0).then(|| std::time::Duration::from_secs(seconds));
        }
        check_secret(&new)?;
        let action = match &body.value {
            Some(value) => {
                new.version = new.version.saturating_add(1);
                new.changed_at = context.now;
                self.check_secret_value(&new, value)?;
                self.vault.remove_record(&old_record);
                self.vault.put_record(value.clone());
                "secret.rotate"
            }
            None => "secret.update",
        };
        let leaf = Leaf {
            change: Some(diff(action, "", before, Some(secret_fields(&new)))),
            ..leaf_with_subject(context, action, secret_leaf_subject(&body.name))
        };
        self.secrets.put(new);
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    fn delete_secret(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &DeleteSecret,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let secret = self
            .secrets
            .managed_secret(context, Permission::Unregister, &body.name)?;
        let (name, record) = (
            secret.name.clone(),
            secret_vault_record_name(&secret.name, secret.version),
        );
        self.vault.remove_record(&record);
        self.secrets.remove(&name);
        let subject = secret_leaf_subject(&body.name);
        self.append_leaf(
            context,
            leaf_with_subject(context, "secret.delete", subject),
        );
        Ok(CommandResult::default())
    }

    fn change_secret_access(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ChangeSecretAccess,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let permission = if body.allow {
            Permission::Register
        } else {
            Permission::Unregister
        };
        let secret = self
            .secrets
            .managed_secret(context, permission, &body.name)?;
        let id = EntryId::parse(&*body.entry_id);
        let id = id.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let mut secret = secret.clone();
        if body.allow {
            self.check_may_have_secret(context, &secret, &id)?;
            secret.entry_ids.insert(id.clone());
        } else if !secret.entry_ids.remove(&id) {
            return Err(CommandRefusal::secret_not_allowed(&secret.name, &id));
        }
        let name = secret.name.clone();
        self.secrets.put(secret);
        self.append_access_leaf(context, &name, &id, body.allow);
        Ok(CommandResult::default())
    }

    /// Checks that the actor may grant this entry's workloads access to the secret. Granting access also counts as
    /// modifying the entry.
    fn check_may_have_secret(
        &self,
        context: &ApplyContext<'_>,
        secret: &WorkloadSecret,
        id: &EntryId,
    ) -> Decision<()> {
        let entry = self
            .entries
            .get(id)
            .filter(|entry| context.can_see(entry) && entry.is_live(context.now));
        let entry = entry.ok_or_else(|| CommandRefusal::no_entry(id))?;
        let reach = context.roles.scopes_for(Permission::Register);
        if !self.allows_entry(&reach, entry) {
            return Err(CommandRefusal::outside_scope(
                &entry.spiffe_id,
                &entry.parent_id,
            ));
        }
        if entry.parent_id.is_server() || entry.parent_id.token_issuer().is_some() {
            return Err(CommandRefusal::entry_without_agent(id));
        }
        if secret.entry_ids.len() >= ENTRIES_PER_SECRET_MAX && !secret.entry_ids.contains(id) {
            return Err(CommandRefusal::secret_entries_full(
                &secret.name,
                ENTRIES_PER_SECRET_MAX,
            ));
        }
        Ok(())
    }

    /// Revokes a deleted entry's access to secrets, so that a later entry with the same ID does not inherit it.
    pub(crate) fn revoke_secret_access(&mut self, context: &mut ApplyContext<'_>, id: &EntryId) {
        let secrets: Vec<_> = self.secrets.of_entry(id).cloned().collect();
        for mut secret in secrets {
            secret.entry_ids.remove(id);
            let name = secret.name.clone();
            self.secrets.put(secret);
            self.append_access_leaf(context, &name, id, false);
        }
    }

    fn append_access_leaf(
        &mut self,
        context: &mut ApplyContext<'_>,
        name: &SecretName,
        id: &EntryId,
        allow: bool,
    ) {
        let subject = secret_access_leaf_subject(name.as_str(), id.as_str());
        let leaf = Leaf {
            entry: self.entries.get(id).map(entry_part),
            ..leaf_with_subject(context, secret_access_action(allow), subject)
        };
        self.append_leaf(context, leaf);
    }

    fn release_secret(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ReleaseSecret,
    ) -> Decision<CommandResult> {
        let entry = self.check_secret_release(context.actor, body, context.now)?;
        let action = match entry {
            Some(_) => "secret.release",
            None => "secret.read",
        };
        let leaf = Leaf {
            entry: entry.map(entry_part),
            reason: format!("version {}", body.version),
            ..leaf_with_subject(context, action, secret_leaf_subject(&body.name))
        };
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    /// Validates the release of a value without changing the state. Returns the entry of the receiving workload, or
    /// `None` for a read on the admin socket.
    pub(crate) fn check_secret_release(
        &self,
        actor: &Actor,
        body: &ReleaseSecret,
        now: Timestamp,
    ) -> Decision<Option<&RegistrationEntry>> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let name = SecretName::parse(&body.name);
        let name = name.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let secret = self.secret(&name);
        let secret = secret.ok_or_else(|| CommandRefusal::no_secret(&name))?;
        let entry = match actor.kind() {
            ActorKind::Local if body.entry_id.is_empty() => None,
            ActorKind::Agent => {
                self.epochs.check_issuance_not_held()?;
                let agent = self.parse_agent_id(&actor.spiffe_id)?;
                self.nodes.active_agent(&agent)?;
                let id = EntryId::parse(&*body.entry_id);
                let id = id.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
                let entry = self.entry_with_secret(secret, &agent, &id, now);
                let entry =
                    entry.ok_or_else(|| CommandRefusal::secret_not_for_entry(&name, &id))?;
                self.witnesses.check_witness_quorum_for_entry(now, &id)?;
                Some(entry)
            }
            _ => return Err(CommandRefusal::secret_not_for_caller()),
        };
        if secret.version != body.version {
            let detail = format!("secret {name} has version {}", secret.version);
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        Ok(entry)
    }

    /// Returns the entry if it has access to the secret and this agent may serve it.
    fn entry_with_secret(
        &self,
        secret: &WorkloadSecret,
        agent: &SpiffeId,
        id: &EntryId,
        now: Timestamp,
    ) -> Option<&RegistrationEntry> {
        let entry = self.entries.get(id)?;
        let is_allowed = secret.entry_ids.contains(id) && self.is_authorized(agent, entry, now);
        is_allowed.then_some(entry)
    }

    /// Checks that a record is a valid value for this version of the secret.
    fn check_secret_value(&self, secret: &WorkloadSecret, value: &VaultRecord) -> Decision<()> {
        if value.name != secret_vault_record_name(&secret.name, secret.version) {
            let detail = format!("the next version of {} is {}", secret.name, secret.version);
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        self.check_vault_record(value)
    }
}

/// Read access to secrets.
impl State {
    /// Iterates over the metadata of all secrets, ordered by name.
    pub fn secrets(&self) -> impl ExactSizeIterator<Item = &WorkloadSecret> {
        self.secrets.by_name.values()
    }

    /// Returns the metadata of a secret.
    #[must_use]
    pub fn secret(&self, name: &SecretName) -> Option<&WorkloadSecret> {
        self.secrets.by_name.get(name)
    }

    /// Returns the first of these entries through which the agent may deliver the secret to a workload.
    #[must_use]
    pub fn find_entry_with_secret<'a>(
        &self,
        name: &SecretName,
        agent: &SpiffeId,
        entry_ids: &'a [EntryId],
        now: Timestamp,
    ) -> Option<&'a EntryId> {
        let secret = self.secret(name)?;
        let mut ids = entry_ids.iter();
        ids.find(|id| self.entry_with_secret(secret, agent, id, now).is_some())
    }
}

fn check_secret(secret: &WorkloadSecret) -> Decision<()> {
    let checked = secret.validate();
    checked.map_err(|error| CommandRefusal::invalid(error.to_string()))
}

fn check_secret_right(
    roles: &ScopedRoles,
    permission: Permission,
    secret: &WorkloadSecret,
) -> Decision<()> {
    if roles.scopes_for(permission).contains_scope(&secret.scope) {
        Ok(())
    } else {
        Err(CommandRefusal::secret_outside_scope(
            &secret.name,
            &secret.scope,
        ))
    }
}

/// Describes the receiving entry in an audit leaf.
fn entry_part(entry: &RegistrationEntry) -> EntryChange {
    EntryChange {
        entry_id: entry.id.to_string(),
        revision: entry.revision,
        spiffe_id: entry.spiffe_id.to_string(),
        parent_id: entry.parent_id.to_string(),
        ..EntryChange::default()
    }
}
