//! Replaces the vault's data key after a server has been removed.
//!
//! The new key is generated here, and leaves this server only wrapped for the remaining servers. Each step
//! (`mintmark_state::DataKeyStep`) is a single command, so the next leader can continue where this one stopped.

use mintmark_identity::entropy::Entropy;
use mintmark_proto::mintmark::raft::v1::{
    DropDataKeys, ReplaceDataKey, ResealVaultRecords, WrapDataKey, command,
};
use mintmark_proto::mintmark::state::v1::{Server, WrappedDataKey};
use mintmark_vault::keyring::{Keyring, KeyringError, SealedRecord};
use mintmark_vault::seal::SealKey;
use mintmark_vault::wrap::{VaultPublicKey, WrapContext, WrapError};
use thiserror::Error;

use mintmark_state::{DataKeyStep, State};

/// An error preparing a data key step.
#[derive(Debug, Error)]
pub enum DataKeyError {
    /// This server cannot decrypt the records that it has to re-encrypt.
    #[error("the vault is not usable")]
    Keyring(#[from] KeyringError),
    /// A server's vault key cannot be used.
    #[error("the data key cannot be encrypted for server {node_id}")]
    Wrap {
        /// The server with the unusable vault key.
        node_id: u64,
        source: WrapError,
    },
}

/// The inputs of a step, copied out of the state.
#[derive(Debug)]
pub struct DataKeyStepDraft {
    step: DataKeyStep,
    cluster_id: Vec<u8>,
    present: WrappedDataKey,
    recipients: Vec<Server>,
    records: Vec<SealedRecord>,
}

impl DataKeyStepDraft {
    /// Collects the inputs of `step`.
    ///
    /// # Errors
    /// If this server does not have the current data key, or a record is missing.
    pub fn from_state(
        state: &State,
        node_id: u64,
        step: &DataKeyStep,
    ) -> Result<Self, KeyringError> {
        let present = state.wrapped_data_key(node_id);
        let is_recipient = |server: &&Server| match step {
            DataKeyStep::WrapForServer { node_id } => server.node_id == *node_id,
            DataKeyStep::ReplaceKey => true,
            DataKeyStep::ResealRecords { .. } | DataKeyStep::DropOldVersions { .. } => false,
        };
        let names = match step {
            DataKeyStep::ResealRecords { names } => names.as_slice(),
            _ => &[],
        };
        let records = names
            .iter()
            .map(|name| SealedRecord::find(state, node_id, name));
        Ok(Self {
            step: step.clone(),
            cluster_id: state.cluster_id().map(Vec::from).unwrap_or_default(),
            present: present
                .filter(|key| key.version == state.data_key_version())
                .ok_or(KeyringError::NoWrappedDataKey)?
                .clone(),
            recipients: state
                .servers_with_vault_access()
                .filter(is_recipient)
                .cloned()
                .collect(),
            records: records.collect::<Result<_, _>>()?,
        })
    }

    /// Builds the step's command.
    ///
    /// # Errors
    /// If this server is sealed, or a key cannot be used.
    pub fn into_command(
        self,
        keyring: &Keyring,
        entropy: &dyn Entropy,
    ) -> Result<command::Body, DataKeyError> {
        // Fail before generating a key if this server is sealed.
        let present = keyring.data_key(&self.cluster_id, &self.present)?;
        let version = self.present.version;
        Ok(match &self.step {
            DataKeyStep::WrapForServer { .. } => command::Body::WrapDataKey(WrapDataKey {
                key: self.wrapped(&present, version, entropy)?.pop(),
            }),
            DataKeyStep::ReplaceKey => {
                let next = SealKey::generate(entropy);
                let keys = self.wrapped(&next, version.saturating_add(1), entropy)?;
                command::Body::ReplaceDataKey(ReplaceDataKey { keys })
            }
            DataKeyStep::ResealRecords { .. } => {
                let resealed = self.records.iter().map(|record| {
                    let plain = keyring.open_record(record)?;
                    let name = record.name();
                    keyring.seal_record(
                        &self.cluster_id,
                        &self.present,
                        name,
                        plain.expose(),
                        entropy,
                    )
                });
                let records = resealed.collect::<Result<_, _>>()?;
                command::Body::ResealVaultRecords(ResealVaultRecords { records })
            }
            DataKeyStep::DropOldVersions { before_version } => {
                command::Body::DropDataKeys(DropDataKeys {
                    before_version: *before_version,
                })
            }
        })
    }

    fn wrapped(
        &self,
        data_key: &SealKey,
        version: u32,
        entropy: &dyn Entropy,
    ) -> Result<Vec<WrappedDataKey>, DataKeyError> {
        let context = WrapContext {
            cluster_id: &self.cluster_id,
            data_key_version: version,
        };
        let wrap = |server: &Server| -> Result<WrappedDataKey, DataKeyError> {
            let node_id = server.node_id;
            let wrapped = VaultPublicKey::parse(&server.vault_public_key)
                .and_then(|key| key.wrap(&context, data_key, entropy))
                .map_err(|source| DataKeyError::Wrap { node_id, source })?;
            Ok(WrappedDataKey {
                node_id,
                version,
                wrapped,
            })
        };
        self.recipients.iter().map(wrap).collect()
    }
}
