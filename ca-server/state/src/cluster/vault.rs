//! Stores sealed records and wrapped data keys, which only `mintmark_signer` can decrypt.
//!
//! A record or wrapped key is never replaced by a version that uses an older data key.

use std::collections::BTreeMap;

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{CommandResult, PutVaultRecord, Refusal, WrapDataKey};
use mintmark_proto::mintmark::state::v1::{Snapshot, VaultRecord, WrappedDataKey};

use crate::State;
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::event::Event;
use crate::core::format::{FORMAT_AUTHORITY_REPLACEMENT, FORMAT_FIRST};
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum length of a record's name.
const NAME_MAX: usize = 256;

/// Maximum size of a sealed record. Records hold keys and small secrets.
const SEALED_MAX: usize = 256 * 1024;

/// Maximum number of records.
const RECORDS_MAX: usize = 10_000;

/// Maximum number of data keys per server. The previous key is still needed while records are resealed.
const WRAPPED_KEYS_PER_SERVER_MAX: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct SealedVault {
    records: BTreeMap<String, VaultRecord>,
    wrapped_keys: BTreeMap<(u64, u32), WrappedDataKey>,
    /// The newest data key version held by any server at the time it left the cluster.
    exposed_data_key_version: u32,
}

impl SealedVault {
    pub(crate) fn record(&self, name: &str) -> Option<&VaultRecord> {
        self.records.get(name)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &VaultRecord> {
        self.records.values()
    }

    pub(super) fn all_wrapped_keys(&self) -> impl Iterator<Item = &WrappedDataKey> {
        self.wrapped_keys.values()
    }

    fn wrapped_keys_for(&self, node_id: u64) -> impl DoubleEndedIterator<Item = &WrappedDataKey> {
        self.wrapped_keys
            .range((node_id, 0)..=(node_id, u32::MAX))
            .map(|(_, key)| key)
    }

    pub(crate) fn put_record(&mut self, record: VaultRecord) {
        self.records.insert(record.name.clone(), record);
    }

    pub(crate) fn remove_record(&mut self, name: &str) -> bool {
        self.records.remove(name).is_some()
    }

    pub(super) fn put_wrapped_key(&mut self, key: WrappedDataKey) {
        let node_id = key.node_id;
        self.wrapped_keys.insert((node_id, key.version), key);
        while self.wrapped_keys_for(node_id).count() > WRAPPED_KEYS_PER_SERVER_MAX {
            let Some(oldest) = self.wrapped_keys_for(node_id).next().map(|key| key.version) else {
                break;
            };
            self.wrapped_keys.remove(&(node_id, oldest));
        }
    }

    pub(super) fn drop_wrapped_keys_before(&mut self, version: u32) {
        self.wrapped_keys.retain(|(_, own), _| *own >= version);
    }

    pub(super) fn remove_wrapped_keys(&mut self, node_id: u64) -> bool {
        let before = self.wrapped_keys.len();
        self.wrapped_keys.retain(|(node, _), _| *node != node_id);
        self.wrapped_keys.len() != before
    }

    pub(crate) fn decode(snapshot: &Snapshot) -> Self {
        let mut decoded = Self {
            exposed_data_key_version: snapshot.data_key_known_outside,
            ..Self::default()
        };
        for record in &snapshot.vault_records {
            decoded.put_record(record.clone());
        }
        for key in &snapshot.wrapped_data_keys {
            decoded.put_wrapped_key(key.clone());
        }
        decoded
    }

    pub(crate) fn encode_into(&self, snapshot: &mut Snapshot) {
        snapshot.vault_records = self.records().cloned().collect();
        snapshot.wrapped_data_keys = self.all_wrapped_keys().cloned().collect();
        snapshot.data_key_known_outside = self.exposed_data_key_version;
    }

    pub(super) fn exposed_data_key_version(&self) -> u32 {
        self.exposed_data_key_version
    }

    /// Records that a party outside the cluster may have the data keys up to this version.
    pub(super) fn mark_exposed(&mut self, version: u32) {
        self.exposed_data_key_version = self.exposed_data_key_version.max(version);
    }
}

impl State {
    fn wrap_data_key(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &WrapDataKey,
    ) -> Decision<CommandResult> {
        let key = body.key.clone().unwrap_or_default();
        check_wrapped_key(&key)?;
        if self.server(key.node_id).is_none() {
            return Err(CommandRefusal::no_server(key.node_id));
        }
        let newest = self.vault.wrapped_keys_for(key.node_id).next_back();
        if newest.is_some_and(|newest| newest.version > key.version) {
            return Err(CommandRefusal::newer_data_key());
        }
        let subject = format!("server/{}", key.node_id);
        self.vault.put_wrapped_key(key);
        self.append_leaf(context, leaf_with_subject(context, "vault.wrap", subject));
        context.emit(Event::VaultChanged);
        Ok(CommandResult::default())
    }

    fn put_vault_record(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &PutVaultRecord,
    ) -> Decision<CommandResult> {
        let record = body.record.clone().unwrap_or_default();
        self.check_vault_record(&record)?;
        let name = record.name.clone();
        self.vault.put_record(record);
        self.append_leaf(context, leaf_with_subject(context, "vault.put", name));
        context.emit(Event::VaultChanged);
        Ok(CommandResult::default())
    }

    /// Validates a record's size and data key version before it is stored.
    pub(crate) fn check_vault_record(&self, record: &VaultRecord) -> Decision<()> {
        if record.name.is_empty() || record.name.len() > NAME_MAX {
            return Err(CommandRefusal::invalid(
                "the vault record has no name, or too long a one",
            ));
        }
        if record.sealed.is_empty() || record.sealed.len() > SEALED_MAX {
            return Err(CommandRefusal::invalid(
                "the vault record is empty or too long",
            ));
        }
        // Servers may already have dropped the previous data key.
        if self.format_version() >= FORMAT_AUTHORITY_REPLACEMENT
            && record.data_key_version < self.data_key_version()
        {
            let detail = "the record is sealed under a data key that was replaced";
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        match self.vault.record(&record.name) {
            Some(old) if old.data_key_version > record.data_key_version => {
                Err(CommandRefusal::sealed_under_newer_key())
            }
            None if self.vault.records.len() >= RECORDS_MAX => {
                Err(CommandRefusal::vault_full(RECORDS_MAX))
            }
            _ => Ok(()),
        }
    }

    /// Returns the sealed record with this name.
    #[must_use]
    pub fn vault_record(&self, name: &str) -> Option<&VaultRecord> {
        self.vault.record(name)
    }

    /// Iterates over all sealed records, ordered by name.
    pub fn vault_records(&self) -> impl Iterator<Item = &VaultRecord> {
        self.vault.records()
    }

    /// Returns the newest data key that is wrapped to this server.
    #[must_use]
    pub fn wrapped_data_key(&self, node_id: u64) -> Option<&WrappedDataKey> {
        self.vault.wrapped_keys_for(node_id).next_back()
    }

    /// Iterates over the data keys that are wrapped to this server, oldest first.
    pub fn wrapped_data_keys(&self, node_id: u64) -> impl Iterator<Item = &WrappedDataKey> {
        self.vault.wrapped_keys_for(node_id)
    }
}

pub(crate) fn check_wrapped_key(key: &WrappedDataKey) -> Decision<()> {
    if key.wrapped.is_empty() || key.wrapped.len() > SEALED_MAX {
        return Err(CommandRefusal::invalid(
            "the wrapped data key is empty or too long",
        ));
    }
    Ok(())
}

impl ReplicatedCommand for WrapDataKey {
    const APPLY: Apply<Self> = State::wrap_data_key;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let id = self.key.as_ref().map_or(0, |key| key.node_id);
        leaf_with_subject(context, "vault.wrap", format!("server/{id}"))
    }
}

impl ReplicatedCommand for PutVaultRecord {
    const APPLY: Apply<Self> = State::put_vault_record;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_FIRST,
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let name = self.record.as_ref().map_or("", |record| &record.name);
        leaf_with_subject(context, "vault.put", name.to_owned())
    }
}
