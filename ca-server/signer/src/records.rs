//! Handles for the two kinds of vault record whose plaintext leaves this crate: secrets and operator names.
//!
//! Callers pass a typed name rather than a raw record name. They are responsible for authorizing access and for
//! auditing the release of secrets.

use std::sync::Arc;

use mintmark_governance::operator::OperatorId;
use mintmark_governance::workload_secret::{SecretName, secret_vault_record_name};
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::mintmark::state::v1::VaultRecord;
use mintmark_state::{State, operator_name_vault_record};

use crate::vault::keyring::{Keyring, KeyringError, RecordKind, SealedRecord};

/// Encrypts and decrypts the values of workload secrets.
#[derive(Debug, Clone)]
pub struct SecretVault(pub(crate) Arc<Keyring>);

/// The encrypted value of one version of a secret.
#[derive(Debug)]
pub struct SealedSecret(pub(crate) SealedRecord);

impl SecretVault {
    /// Encrypts a value, for the command that stores it.
    ///
    /// # Errors
    /// If this server is sealed or has no data key.
    pub fn seal(
        &self,
        name: &SecretName,
        version: u64,
        value: &SecretBytes,
    ) -> Result<VaultRecord, KeyringError> {
        let name = secret_vault_record_name(name, version);
        self.0.seal(RecordKind::Secret, &name, value.expose())
    }

    /// Copies an encrypted value out of the state, so that it can be decrypted without holding the state lock.
    ///
    /// # Errors
    /// If this version does not exist, or this server has no data key for it.
    pub fn find(
        &self,
        state: &State,
        name: &SecretName,
        version: u64,
    ) -> Result<SealedSecret, KeyringError> {
        let name = secret_vault_record_name(name, version);
        SealedRecord::find(state, self.0.node_id(), &name).map(SealedSecret)
    }

    /// Decrypts a value.
    ///
    /// # Errors
    /// If this server is sealed, or the record was modified.
    pub fn open(&self, secret: &SealedSecret) -> Result<SecretBytes, KeyringError> {
        self.0.open(RecordKind::Secret, &secret.0)
    }
}

/// Encrypts and decrypts the display names of operators.
#[derive(Debug, Clone)]
pub struct OperatorNames(pub(crate) Arc<Keyring>);

impl OperatorNames {
    /// Encrypts a name, for the command that stores it.
    ///
    /// # Errors
    /// If this server is sealed or has no data key.
    pub fn seal(&self, id: &OperatorId, name: &str) -> Result<VaultRecord, KeyringError> {
        let record = operator_name_vault_record(id);
        self.0
            .seal(RecordKind::OperatorName, &record, name.as_bytes())
    }

    /// Returns an operator's name, if one is stored and this server can decrypt it.
    #[must_use]
    pub fn get(&self, id: &OperatorId) -> Option<String> {
        let sealed = self.0.consensus.read(|state| self.find(state, id))?;
        self.open(&sealed).ok()
    }

    /// Returns all stored names.
    ///
    /// # Errors
    /// If this server is sealed.
    pub fn all(&self) -> Result<Vec<(OperatorId, String)>, KeyringError> {
        let sealed: Vec<_> = self.0.consensus.read(|state| {
            let find = |id| Some((id, self.find(state, &id)?));
            state.operators().filter_map(|one| find(one.id)).collect()
        });
        let open = |(id, sealed)| Ok((id, self.open(&sealed)?));
        sealed.into_iter().map(open).collect()
    }

    fn find(&self, state: &State, id: &OperatorId) -> Option<SealedRecord> {
        SealedRecord::find(state, self.0.node_id(), &operator_name_vault_record(id)).ok()
    }

    fn open(&self, sealed: &SealedRecord) -> Result<String, KeyringError> {
        let name = self.0.open(RecordKind::OperatorName, sealed)?;
        Ok(String::from_utf8_lossy(name.expose()).into_owned())
    }
}
