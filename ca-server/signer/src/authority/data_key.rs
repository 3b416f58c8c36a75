//! Rotates the vault's data key after a server has been removed.
//!
//! The new key is generated on this server, and is only ever sent to the remaining servers in wrapped form. Each step
//! (`mintmark_state::DataKeyStep`) is a single command, so a new leader can resume an interrupted rotation.

use mintmark_identity::entropy::Entropy;
use mintmark_proto::mintmark::raft::v1::{
    DropDataKeys, ReplaceDataKey, ResealVaultRecords, WrapDataKey, command,
};
use mintmark_proto::mintmark::state::v1::{Server, WrappedDataKey};
use mintmark_state::{DataKeyStep, State};
use thiserror::Error;

use crate::vault::DataKey;
use crate::vault::keyring::{Keyring, KeyringError, SealedRecord};
use crate::vault::wrap::{VaultPublicKey, WrapError};

/// An error preparing a data key step.
#[derive(Debug, Error)]
pub enum DataKeyError {
    /// This server cannot decrypt the records that it has to re-encrypt.
    #[error("the vault is unavailable")]
    Keyring(#[from] KeyringError),
    /// A server's vault key cannot be used.
    #[error("cannot encrypt the data key for server {node_id}")]
    Wrap {
        /// The server with the unusable vault key.
        node_id: u64,
        source: WrapError,
    },
}

/// The inputs of a step, copied out of the state.
#[derive(Debug)]
pub(super) struct DataKeyStepDraft {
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
        let present = keyring
            .vault
            .data_key(&self.cluster_id, &self.present)
            .map_err(KeyringError::Vault)?;
        Ok(match &self.step {
            DataKeyStep::WrapForServer { .. } => command::Body::WrapDataKey(WrapDataKey {
                key: self.wrapped(&present, entropy)?.pop(),
            }),
            DataKeyStep::ReplaceKey => {
                let version = present.version.saturating_add(1);
                let next = DataKey::generate(&self.cluster_id, version, entropy);
                let keys = self.wrapped(&next, entropy)?;
                command::Body::ReplaceDataKey(ReplaceDataKey { keys })
            }
            DataKeyStep::ResealRecords { .. } => {
                let resealed = self
                    .records
                    .iter()
                    .map(|record| keyring.reseal(record, &present));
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
        data_key: &DataKey,
        entropy: &dyn Entropy,
    ) -> Result<Vec<WrappedDataKey>, DataKeyError> {
        let wrap = |server: &Server| {
            let node_id = server.node_id;
            VaultPublicKey::parse(&server.vault_public_key)
                .and_then(|recipient| data_key.wrap(node_id, &recipient, entropy))
                .map_err(|source| DataKeyError::Wrap { node_id, source })
        };
        self.recipients.iter().map(wrap).collect()
    }
}
