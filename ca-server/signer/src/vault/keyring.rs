//! Decrypts and encrypts the vault records of a running server.
//!
//! Every record is opened as a specific [`RecordKind`], and its name must match that kind. The name is authenticated
//! together with the ciphertext, so a CA key cannot be relabelled as a secret. An authority's key is cached while in
//! use and is dropped when the authority is removed. A sealed server has no keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_consensus::Consensus;
use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::key_manager::KeyError;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::mintmark::state::v1::{Authority, VaultRecord, WrappedDataKey};
use mintmark_runtime::host::Host;
use mintmark_state::State;
use mintmark_tlog::note::SignError;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;

use super::trust_domain_key::{TRUST_DOMAIN_KEY_RECORD, TrustDomainKey, TrustDomainKeyError};
use super::wrap::WrapError;
use super::{DataKey, Vault, VaultError};

/// Name of the vault record that holds the audit log's key.
pub(crate) const LOG_KEY_RECORD: &str = "log-key";
const AUTHORITY_RECORD_PREFIX: &str = "authority-";

/// An error loading or using a key.
#[derive(Debug, Error)]
pub enum KeyringError {
    #[error("cannot read the key from the vault")]
    Vault(#[from] VaultError),
    #[error("vault record {name} does not exist")]
    NoRecord { name: String },
    /// The record belongs to another feature.
    #[error("vault record {name} is of the wrong kind")]
    WrongKind { name: String },
    /// The state does not contain a data key wrapped for this server.
    #[error("this server was not admitted to the vault")]
    NoWrappedDataKey,
    /// Credentials were requested for a server that is not a member.
    #[error("server {node_id} is not admitted with this key, or is being removed")]
    NotAdmitted { node_id: u64 },
    /// The recipient's vault key is invalid.
    #[error(transparent)]
    Wrap(#[from] WrapError),
    /// The decrypted record is not a valid key.
    #[error("vault record {name} does not contain a valid key")]
    UnusableKey { name: String, source: KeyError },
    /// The decrypted record is not a valid log key.
    #[error("cannot use the log key")]
    LogKey(#[source] SignError),
    /// The trust-domain key or its certificate is invalid.
    #[error("cannot use the trust-domain key")]
    TrustDomainKey(#[from] TrustDomainKeyError),
    #[error("the cluster is not initialized")]
    NotInitialized,
}

impl KeyringError {
    /// Returns true if the cause is a missing KEK.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        matches!(self, Self::Vault(VaultError::Sealed))
    }
}

/// The content of a vault record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordKind {
    Authority,
    TrustDomainKey,
    LogKey,
    Secret,
    OperatorName,
}

impl RecordKind {
    /// Fails unless `name` is a valid name for this kind of record. The prefixes of the different kinds do not overlap.
    fn check(self, name: &str) -> Result<(), KeyringError> {
        let prefix = match self {
            Self::Authority => AUTHORITY_RECORD_PREFIX,
            Self::TrustDomainKey => TRUST_DOMAIN_KEY_RECORD,
            Self::LogKey => LOG_KEY_RECORD,
            Self::Secret => "secret/",
            Self::OperatorName => "operator/",
        };
        if name.starts_with(prefix) {
            return Ok(());
        }
        Err(KeyringError::WrongKind {
            name: name.to_owned(),
        })
    }
}

/// A sealed record and the wrapped data key needed to decrypt it. Both are copied out of the state, so that no lock is
/// held during decryption.
#[derive(Debug)]
pub(crate) struct SealedRecord {
    cluster_id: Vec<u8>,
    wrapped: WrappedDataKey,
    record: VaultRecord,
}

impl SealedRecord {
    /// Copies record `name` out of the state for the server `node_id`.
    pub fn find(state: &State, node_id: u64, name: &str) -> Result<Self, KeyringError> {
        let record = find_record(state, name)?;
        // Two data keys exist while records are being resealed.
        let wrapped = state
            .wrapped_data_keys(node_id)
            .find(|key| key.version == record.data_key_version)
            .ok_or(KeyringError::NoWrappedDataKey)?;
        Ok(Self {
            cluster_id: state.cluster_id().map(Vec::from).unwrap_or_default(),
            wrapped: wrapped.clone(),
            record: record.clone(),
        })
    }

    fn open(&self, vault: &Vault) -> Result<SecretBytes, VaultError> {
        let data_key = vault.data_key(&self.cluster_id, &self.wrapped)?;
        data_key.open(&self.record)
    }
}

/// The certificate and the sealed record of the current trust-domain key.
#[derive(Debug)]
pub(crate) struct SealedTrustDomainKey {
    pub certificate: Vec<u8>,
    record: SealedRecord,
}

impl SealedTrustDomainKey {
    pub fn find(state: &State, node_id: u64) -> Result<Self, KeyringError> {
        let key = state
            .trust_domain_key()
            .ok_or(KeyringError::NotInitialized)?;
        Ok(Self {
            certificate: key.certificate.clone(),
            record: SealedRecord::find(state, node_id, &key.vault_record)?,
        })
    }
}

/// The keys available to this server and the state in which they are stored. All handles share a single keyring.
#[derive(Debug)]
pub(crate) struct Keyring {
    pub host: Host,
    pub consensus: Consensus,
    pub vault: Arc<Vault>,
    authorities: Mutex<BTreeMap<String, Arc<AuthorityKey>>>,
}

impl Keyring {
    pub fn new(host: Host, consensus: Consensus, vault: Arc<Vault>) -> Self {
        Self {
            host,
            consensus,
            vault,
            authorities: Mutex::new(BTreeMap::new()),
        }
    }

    pub fn node_id(&self) -> u64 {
        self.consensus.node_id()
    }

    /// Decrypts a record after checking that it is of the given kind.
    pub fn open(
        &self,
        kind: RecordKind,
        sealed: &SealedRecord,
    ) -> Result<SecretBytes, KeyringError> {
        kind.check(&sealed.record.name)?;
        Ok(sealed.open(&self.vault)?)
    }

    /// Encrypts a record of this kind under the newest data key.
    pub fn seal(
        &self,
        kind: RecordKind,
        name: &str,
        plaintext: &[u8],
    ) -> Result<VaultRecord, KeyringError> {
        kind.check(name)?;
        let data_key = self.newest_data_key()?;
        Ok(data_key.seal(name, plaintext, &*self.host.entropy)?)
    }

    /// Re-encrypts a record of any kind under `data_key`.
    pub fn reseal(
        &self,
        sealed: &SealedRecord,
        data_key: &DataKey,
    ) -> Result<VaultRecord, KeyringError> {
        let plaintext = sealed.open(&self.vault)?;
        Ok(data_key.seal(&sealed.record.name, plaintext.expose(), &*self.host.entropy)?)
    }

    /// Returns the newest data key that was wrapped to this server.
    pub fn newest_data_key(&self) -> Result<DataKey, KeyringError> {
        let node_id = self.node_id();
        let found = self.consensus.read(|state| {
            let wrapped = state.wrapped_data_key(node_id)?.clone();
            Some((state.cluster_id()?, wrapped))
        });
        let (cluster_id, wrapped) = found.ok_or(KeyringError::NoWrappedDataKey)?;
        Ok(self.vault.data_key(&cluster_id, &wrapped)?)
    }

    /// Decrypts and caches an authority's key.
    pub fn authority_key(
        &self,
        authority_id: &str,
        sealed: &SealedRecord,
    ) -> Result<Arc<AuthorityKey>, KeyringError> {
        if let Some(key) = self.lock().get(authority_id) {
            return Ok(Arc::clone(key));
        }
        let bytes = self.open(RecordKind::Authority, sealed)?;
        let key = Arc::new(parse_key(&sealed.record, &bytes)?);
        self.lock()
            .insert(authority_id.to_owned(), Arc::clone(&key));
        Ok(key)
    }

    /// Drops the cached keys of all authorities except these.
    pub fn retain_authority_keys(&self, authority_ids: &BTreeSet<String>) {
        self.lock().retain(|id, _| authority_ids.contains(id));
    }

    /// Decrypts the trust-domain key. It is rarely used, so it is not cached.
    pub fn trust_domain_key(
        &self,
        sealed: &SealedTrustDomainKey,
    ) -> Result<TrustDomainKey, KeyringError> {
        let bytes = self.open(RecordKind::TrustDomainKey, &sealed.record)?;
        let key = parse_key(&sealed.record.record, &bytes)?;
        Ok(TrustDomainKey::new(&sealed.certificate, key)?)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<AuthorityKey>>> {
        self.authorities.lock()
    }
}

/// Decrypts the trust-domain key of an offline state.
pub(crate) fn restored_trust_domain_key(
    state: &State,
    data_keys: &[DataKey],
) -> Result<TrustDomainKey, KeyringError> {
    let public = state
        .trust_domain_key()
        .ok_or(KeyringError::NotInitialized)?;
    let record = find_record(state, &public.vault_record)?;
    RecordKind::TrustDomainKey.check(&record.name)?;
    let version = record.data_key_version;
    let data_key = data_keys.iter().find(|key| key.version == version);
    let data_key = data_key.ok_or(VaultError::NoWrappedDataKey { version })?;
    let key = parse_key(record, &data_key.open(record)?)?;
    Ok(TrustDomainKey::new(&public.certificate, key)?)
}

fn find_record<'a>(state: &'a State, name: &str) -> Result<&'a VaultRecord, KeyringError> {
    state
        .vault_record(name)
        .ok_or_else(|| KeyringError::NoRecord {
            name: name.to_owned(),
        })
}

fn parse_key(record: &VaultRecord, plaintext: &SecretBytes) -> Result<AuthorityKey, KeyringError> {
    AuthorityKey::from_bytes(plaintext.expose()).map_err(|source| KeyringError::UnusableKey {
        name: record.name.clone(),
        source,
    })
}

/// Returns the name of the vault record that holds an authority's key.
pub(crate) fn authority_record_name(authority: &Authority) -> String {
    if authority.vault_record.is_empty() {
        format!("{AUTHORITY_RECORD_PREFIX}{}", authority.id)
    } else {
        authority.vault_record.clone()
    }
}
