//! The decrypted signing keys of this server.
//!
//! An authority's key is decrypted from its sealed record in the replicated state, cached while in use, and dropped
//! with its authority. A sealed server has no keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::entropy::Entropy;
use mintmark_identity::key_manager::KeyError;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::mintmark::state::v1::{Authority, VaultRecord, WrappedDataKey};
use mintmark_state::State;
use mintmark_tlog::note::{NoteSigner, SignError};
use thiserror::Error;

use super::trust_domain_key::{TrustDomainKey, TrustDomainKeyError};
use crate::seal::SealKey;
use crate::{Vault, VaultError, open_record, seal_record};

/// An error loading a key.
#[derive(Debug, Error)]
pub enum KeyringError {
    #[error("the key cannot be read from the vault")]
    Vault(#[from] VaultError),
    #[error("vault record {name} does not exist")]
    NoRecord { name: String },
    /// The state holds no data key wrapped to this server.
    #[error("this server was not admitted to the vault")]
    NoWrappedDataKey,
    /// The decrypted record is not a valid key.
    #[error("vault record {name} holds no usable key")]
    UnusableKey {
        /// Name of the vault record.
        name: String,
        source: KeyError,
    },
    /// The decrypted record is not a valid log key.
    #[error("the log key cannot be used")]
    LogKey(#[source] SignError),
    /// The trust-domain key or its certificate is invalid.
    #[error("the trust-domain key cannot be used")]
    TrustDomainKey(#[from] TrustDomainKeyError),
    #[error("the cluster is not initialised")]
    NotInitialized,
}

impl KeyringError {
    /// Returns true if the cause is a missing KEK.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        matches!(self, Self::Vault(VaultError::Sealed))
    }
}

/// A sealed record and the wrapped data key that opens it. Both are copied out of the state, so that no lock is held
/// during decryption.
#[derive(Debug)]
pub struct SealedRecord {
    cluster_id: Vec<u8>,
    wrapped: WrappedDataKey,
    record: VaultRecord,
}

impl SealedRecord {
    /// Copies record `name` out of the state for the server `node_id`.
    ///
    /// # Errors
    /// If the record does not exist, or this server has no data key for it.
    pub fn find(state: &State, node_id: u64, name: &str) -> Result<Self, KeyringError> {
        let record = state
            .vault_record(name)
            .ok_or_else(|| KeyringError::NoRecord {
                name: name.to_owned(),
            })?;
        // Two data keys exist while records are being resealed.
        let wrapped = state
            .wrapped_data_keys(node_id)
            .find(|key| key.version == record.data_key_version)
            .ok_or(KeyringError::NoWrappedDataKey)?;
        Ok(Self {
            cluster_id: state.cluster_id().map(|id| id.to_vec()).unwrap_or_default(),
            wrapped: wrapped.clone(),
            record: record.clone(),
        })
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.record.name
    }

    fn open(&self, vault: &Vault) -> Result<SecretBytes, KeyringError> {
        let data_key = vault.data_key(&self.cluster_id, &self.wrapped)?;
        Ok(open_record(&data_key, &self.cluster_id, &self.record)?)
    }
}

/// The signing keys that are available to this server.
#[derive(Debug)]
pub struct Keyring {
    vault: Arc<Vault>,
    node_id: u64,
    authorities: Mutex<BTreeMap<String, Arc<AuthorityKey>>>,
}

impl Keyring {
    #[must_use]
    pub fn new(vault: Arc<Vault>, node_id: u64) -> Self {
        Self {
            vault,
            node_id,
            authorities: Mutex::new(BTreeMap::new()),
        }
    }

    #[must_use]
    pub fn vault(&self) -> &Vault {
        &self.vault
    }

    #[must_use]
    pub fn node_id(&self) -> u64 {
        self.node_id
    }

    /// Returns an authority's key if it has already been decrypted.
    #[must_use]
    pub fn cached_authority_key(&self, authority_id: &str) -> Option<Arc<AuthorityKey>> {
        self.lock().get(authority_id).cloned()
    }

    /// Decrypts and caches an authority's key.
    ///
    /// # Errors
    /// If the server is sealed or the record is invalid.
    pub fn authority_key(
        &self,
        authority_id: &str,
        sealed: &SealedRecord,
    ) -> Result<Arc<AuthorityKey>, KeyringError> {
        if let Some(key) = self.cached_authority_key(authority_id) {
            return Ok(key);
        }
        let bytes = sealed.open(&self.vault)?;
        let key = AuthorityKey::from_bytes(bytes.expose()).map_err(|source| {
            KeyringError::UnusableKey {
                name: sealed.record.name.clone(),
                source,
            }
        })?;
        let key = Arc::new(key);
        self.lock()
            .insert(authority_id.to_owned(), Arc::clone(&key));
        Ok(key)
    }

    /// Drops the cached keys of all authorities except these.
    pub fn retain_authority_keys(&self, authority_ids: &BTreeSet<String>) {
        self.lock().retain(|id, _| authority_ids.contains(id));
    }

    /// Decrypts a record for resealing.
    ///
    /// # Errors
    /// If the server is sealed or the record is invalid.
    pub fn open_record(&self, sealed: &SealedRecord) -> Result<SecretBytes, KeyringError> {
        sealed.open(&self.vault)
    }

    /// Decrypts the trust-domain key. It is rarely used, so it is not cached.
    ///
    /// # Errors
    /// If the server is sealed or the record is invalid.
    pub fn trust_domain_key(
        &self,
        certificate: &[u8],
        sealed: &SealedRecord,
    ) -> Result<TrustDomainKey, KeyringError> {
        let bytes = sealed.open(&self.vault)?;
        let key = AuthorityKey::from_bytes(bytes.expose()).map_err(|source| {
            KeyringError::UnusableKey {
                name: sealed.record.name.clone(),
                source,
            }
        })?;
        Ok(TrustDomainKey::new(certificate, key)?)
    }

    /// Decrypts the audit log's signing key.
    ///
    /// # Errors
    /// If the server is sealed or the record is invalid.
    pub fn log_signer(
        &self,
        origin: &str,
        sealed: &SealedRecord,
    ) -> Result<NoteSigner, KeyringError> {
        let bytes = sealed.open(&self.vault)?;
        let seed: &[u8; 32] = bytes
            .expose()
            .try_into()
            .map_err(|_| KeyringError::UnusableKey {
                name: sealed.record.name.clone(),
                source: KeyError::Malformed,
            })?;
        NoteSigner::from_seed(origin, seed).map_err(KeyringError::LogKey)
    }

    /// Seals a record, such as a new authority's key, under the data key that this server holds.
    ///
    /// # Errors
    /// If the server is sealed.
    pub fn seal_record(
        &self,
        cluster_id: &[u8],
        wrapped: &WrappedDataKey,
        name: &str,
        plaintext: &[u8],
        entropy: &dyn Entropy,
    ) -> Result<VaultRecord, KeyringError> {
        let data_key = self.data_key(cluster_id, wrapped)?;
        Ok(seal_record(
            &data_key,
            wrapped.version,
            cluster_id,
            name,
            plaintext,
            entropy,
        )?)
    }

    /// Returns the cluster's data key, so that it can be wrapped to a joining server.
    ///
    /// # Errors
    /// If the server is sealed.
    pub fn data_key(
        &self,
        cluster_id: &[u8],
        wrapped: &WrappedDataKey,
    ) -> Result<SealKey, KeyringError> {
        Ok(self.vault.data_key(cluster_id, wrapped)?)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<AuthorityKey>>> {
        // Poisoning is harmless: every critical section leaves the map consistent.
        self.authorities
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the name of the vault record that holds an authority's key.
#[must_use]
pub fn authority_record_name(authority: &Authority) -> String {
    if authority.vault_record.is_empty() {
        format!("authority-{}", authority.id)
    } else {
        authority.vault_record.clone()
    }
}
