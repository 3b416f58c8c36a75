//! Rotates the vault's data key, because a removed server may still have a copy of it.
//!
//! Each step is a single command. At every step, each record can be decrypted with a data key that every remaining
//! server either has or can obtain from another server. A data key is dropped only when no record needs it, and at most
//! two data keys exist at a time. The cryptography is in `mintmark_signer::authority::data_key`.

use std::collections::BTreeSet;

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{
    CommandResult, DropDataKeys, Refusal, ReplaceDataKey, ResealVaultRecords,
};
use mintmark_proto::mintmark::state::v1::Server;

use crate::State;
use crate::cluster::vault::check_wrapped_key;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::event::Event;
use crate::core::format::FORMAT_AUTHORITY_REPLACEMENT;
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of records per command. A record is typically a few kilobytes.
pub const RESEALED_RECORDS_MAX: usize = 16;

/// A step in rotating the data key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataKeyStep {
    /// Wrap the current key for a server that joined during the rotation.
    WrapForServer {
        /// The server's node ID.
        node_id: u64,
    },
    /// Reseal records under the current key.
    ResealRecords {
        /// Names of the vault records, at most [`RESEALED_RECORDS_MAX`].
        names: Vec<String>,
    },
    /// Drop the keys before this version.
    DropOldVersions {
        /// The current version, which is kept.
        before_version: u32,
    },
    /// Generate a new key, because a removed server has a copy of the current key.
    ReplaceKey,
}

/// Returns the step that is due, if any.
#[must_use]
pub fn next_data_key_step(state: &State) -> Option<DataKeyStep> {
    let version = state.data_key_version();
    if state.format_version() < FORMAT_AUTHORITY_REPLACEMENT || version == 0 {
        return None;
    }
    let has_present = |server: &Server| {
        let newest = state.wrapped_data_key(server.node_id);
        newest.is_some_and(|key| key.version >= version)
    };
    // Do this first, because a server without the current key would be unable to decrypt resealed records.
    if let Some(server) = state
        .servers_with_vault_access()
        .find(|server| !has_present(server))
    {
        let node_id = server.node_id;
        return Some(DataKeyStep::WrapForServer { node_id });
    }
    let names: Vec<String> = state
        .vault_records()
        .filter(|record| record.data_key_version < version)
        .map(|record| record.name.clone())
        .take(RESEALED_RECORDS_MAX)
        .collect();
    if !names.is_empty() {
        return Some(DataKeyStep::ResealRecords { names });
    }
    if state
        .vault
        .all_wrapped_keys()
        .any(|key| key.version < version)
    {
        return Some(DataKeyStep::DropOldVersions {
            before_version: version,
        });
    }
    state
        .may_data_key_be_exposed()
        .then_some(DataKeyStep::ReplaceKey)
}

impl State {
    /// Returns the version of the current data key, or 0 if there is none.
    #[must_use]
    pub fn data_key_version(&self) -> u32 {
        let versions = self.vault.all_wrapped_keys().map(|key| key.version);
        versions.max().unwrap_or(0)
    }

    /// Returns true if a removed server has the current data key.
    #[must_use]
    pub fn may_data_key_be_exposed(&self) -> bool {
        let known = self.vault.exposed_data_key_version();
        known != 0 && known >= self.data_key_version()
    }

    /// Returns the servers that hold data keys, which are all servers that are fully admitted and not leaving.
    pub fn servers_with_vault_access(&self) -> impl Iterator<Item = &Server> {
        self.servers().filter(|server| {
            let is_admitted = !server.peer_certificate.is_empty();
            is_admitted && !server.leaving && !server.vault_public_key.is_empty()
        })
    }

    fn replace_data_key(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ReplaceDataKey,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_AUTHORITY_REPLACEMENT)?;
        let version = self.data_key_version();
        let has_older = self
            .vault_records()
            .any(|record| record.data_key_version < version);
        if has_older
            || self
                .vault
                .all_wrapped_keys()
                .any(|key| key.version < version)
        {
            return Err(CommandRefusal::old_data_key_in_use());
        }
        for key in &body.keys {
            check_wrapped_key(key)?;
            if key.version != version.saturating_add(1) {
                let detail = format!("the present data key has version {version}");
                return Err(CommandRefusal::new(Refusal::Stale, detail));
            }
        }
        let given: BTreeSet<u64> = body.keys.iter().map(|key| key.node_id).collect();
        let members: BTreeSet<u64> = self
            .servers_with_vault_access()
            .map(|one| one.node_id)
            .collect();
        if given.is_empty() || given != members {
            let detail = "the data key is not wrapped to the servers that there are now";
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        for key in &body.keys {
            self.vault.put_wrapped_key(key.clone());
        }
        let subject = format!("data-key/{}", version.saturating_add(1));
        self.append_leaf(context, leaf_with_subject(context, "vault.rekey", subject));
        context.emit(Event::VaultChanged);
        Ok(CommandResult::default())
    }

    fn reseal_vault_records(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ResealVaultRecords,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_AUTHORITY_REPLACEMENT)?;
        if body.records.len() > RESEALED_RECORDS_MAX {
            return Err(CommandRefusal::too_many_records(RESEALED_RECORDS_MAX));
        }
        for record in &body.records {
            self.check_vault_record(record)?;
        }
        for record in &body.records {
            // Do not restore the key of an authority that was retired in the meantime.
            if self.vault.record(&record.name).is_some() {
                self.vault.put_record(record.clone());
            }
        }
        let subject = format!("data-key/{}", self.data_key_version());
        self.append_leaf(context, leaf_with_subject(context, "vault.reseal", subject));
        context.emit(Event::VaultChanged);
        Ok(CommandResult::default())
    }

    fn drop_data_keys(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &DropDataKeys,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_AUTHORITY_REPLACEMENT)?;
        let before = body.before_version;
        let is_needed = self
            .vault_records()
            .any(|record| record.data_key_version < before);
        if is_needed || before > self.data_key_version() {
            return Err(CommandRefusal::data_key_needed());
        }
        self.vault.drop_wrapped_keys_before(before);
        let subject = format!("data-key/{before}");
        self.append_leaf(context, leaf_with_subject(context, "vault.drop", subject));
        context.emit(Event::VaultChanged);
        Ok(CommandResult::default())
    }
}

impl ReplicatedCommand for ReplaceDataKey {
    const APPLY: Apply<Self> = State::replace_data_key;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_AUTHORITY_REPLACEMENT,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "vault.rekey", String::new())
    }
}

impl ReplicatedCommand for ResealVaultRecords {
    const APPLY: Apply<Self> = State::reseal_vault_records;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_AUTHORITY_REPLACEMENT,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "vault.reseal", String::new())
    }
}

impl ReplicatedCommand for DropDataKeys {
    const APPLY: Apply<Self> = State::drop_data_keys;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_AUTHORITY_REPLACEMENT,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(
            context,
            "vault.drop",
            format!("data-key/{}", self.before_version),
        )
    }
}
