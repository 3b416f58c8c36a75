//! Replacing the vault's data key after a server has left.
//!
//! Always: a new data key is drawn here, and leaves this server only wrapped to the servers that stay; each step
//! is one command, so whoever leads next goes on where this server stopped.
//!
//! Not here: which step is due, and what it may change (`mintmark_state::DataKeyStep`).

use mintmark_identity::entropy::Entropy;
use mintmark_proto::mintmark::raft::v1::{
    DropDataKeys, ReplaceDataKey, ResealVaultRecords, WrapDataKey, command,
};
use mintmark_proto::mintmark::state::v1::{Server, WrappedDataKey};
use mintmark_vault::keyring::{Keyring, KeyringError, SealedRecord};
use mintmark_vault::seal::SealKey;
use mintmark_vault::wrap::{VaultPublicKey, WrapContext, WrapError};
use thiserror::Error;

use crate::state::{DataKeyStep, State};

/// Why a step could not be prepared.
#[derive(Debug, Error)]
pub enum DataKeyError {
    /// This server cannot open the records that it has to encrypt again.
    #[error("the vault is not usable")]
    Keyring(#[from] KeyringError),
    /// A server's vault key cannot be used.
    #[error("the data key cannot be encrypted for server {node_id}")]
    Wrap {
        /// Server whose vault key cannot be used.
        node_id: u64,
        source: WrapError,
    },
}

/// What a step is made from; copied out of the state.
#[derive(Debug)]
pub struct DataKeyStepDraft {
    step: DataKeyStep,
    cluster_id: Vec<u8>,
    present: WrappedDataKey,
    recipients: Vec<Server>,
    records: Vec<SealedRecord>,
}

impl DataKeyStepDraft {
    /// Reads the state.
    ///
    /// # Errors
    /// When this server has no part in the vault.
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

    /// Makes the command of the step.
    ///
    /// # Errors
    /// When this server is sealed, or a key cannot be used.
    pub fn into_command(
        self,
        keyring: &Keyring,
        entropy: &dyn Entropy,
    ) -> Result<command::Body, DataKeyError> {
        // A sealed server finds out before it draws a key in vain.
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
