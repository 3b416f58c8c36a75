//! A server's vault. Its key pair unwraps the cluster's data keys, and the data keys decrypt vault records.
//!
//! A server without its KEK is *sealed*. It continues to replicate data but cannot decrypt anything. It reports that it
//! is sealed, and can be unsealed later without a restart. Unwrapped data keys are kept only in memory, and decrypted
//! signing keys are kept in the [`keyring`]. The sealed records are stored in the replicated state.

pub mod kek;
pub(crate) mod kek_keeper;
mod kek_migration;
pub(crate) mod keyring;
mod next_start;
pub(crate) mod seal;
pub(crate) mod trust_domain_key;
pub(crate) mod wrap;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use mintmark_identity::entropy::Entropy;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::mintmark::cluster::v1::KekHealth;
use mintmark_proto::mintmark::state::v1::{VaultRecord, WrappedDataKey};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::time::Instant;

use self::kek::{KekError, KekSettings, SealedKeyPair};
#[cfg(any(test, feature = "testing"))]
use self::kek::{KekServices, KekSource};
use self::seal::{SealContext, SealError, SealKey};
use self::wrap::{VaultKeyPair, VaultPublicKey, WrapContext, WrapError};
use crate::credentials::CredentialChecks;

/// An error using the vault.
#[derive(Debug, Error)]
pub enum VaultError {
    #[error("this server is sealed: its key-encryption key is missing")]
    Sealed,
    /// The state does not contain a data key wrapped for this server.
    #[error("data key {version} was not wrapped for this server")]
    NoWrappedDataKey {
        /// The version of the missing data key.
        version: u32,
    },
    /// A data key in a backup has the wrong length.
    #[error("data key {version} is malformed")]
    MalformedDataKey { version: u32 },
    #[error("cannot decrypt the cluster's data key")]
    UndecryptableDataKey(#[source] WrapError),
    #[error("cannot decrypt vault record {name}")]
    UndecryptableRecord { name: String, source: SealError },
}

/// The vault of this server.
pub struct Vault {
    file: PathBuf,
    public_key: VaultPublicKey,
    state: Mutex<VaultState>,
    pub(crate) credentials: CredentialChecks,
}

struct VaultState {
    protection: Arc<Protection>,
    pair: Option<Arc<VaultKeyPair>>,
    /// Keyed by cluster ID and version. A server only ever belongs to one cluster.
    data_keys: BTreeMap<(Vec<u8>, u32), DataKey>,
    health: KekHealth,
    /// When the server started, if the current staged file unsealed it then.
    staged_opened_at: Option<Instant>,
}

/// The sealed file and the settings needed to decrypt it. A migration replaces both.
struct Protection {
    sealed: SealedKeyPair,
    settings: KekSettings,
}

impl Vault {
    /// Opens or creates the vault on disk. An existing vault protected by key services stays sealed, so that a key
    /// service outage cannot delay replication. It is unsealed later by a [`crate::KekKeeper`] or by
    /// [`Self::unseal_with_services`].
    ///
    /// # Errors
    /// Fails if the file cannot be read, written or decrypted, or if a key service fails while a new vault is being
    /// created.
    pub fn open<'a>(
        host: &'a Host,
        file: &'a Path,
        settings: KekSettings,
    ) -> BoxFuture<'a, Result<Self, OpenVaultError>> {
        Box::pin(async move {
            let (disk, entropy) = (&*host.disk, &*host.entropy);
            if settings.services.is_empty() || SealedKeyPair::read(disk, file)?.is_some() {
                return Self::open_locally(disk, file, settings, entropy);
            }
            let pair = VaultKeyPair::generate().map_err(|_| KekError::Crypto)?;
            let sealed =
                SealedKeyPair::seal_wrapped(file, &pair, &settings.services, entropy).await?;
            sealed.write(disk)?;
            let vault = Self::new(file, settings, sealed, Some(pair));
            vault
                .lock()
                .reset_copy_health(host.clock.now().unix_millis());
            Ok(vault)
        })
    }

    /// Opens the vault on disk with a local KEK, or creates one.
    ///
    /// # Errors
    /// If the KEK is wrong, the file is corrupt, or there is no KEK to seal a new vault under.
    #[cfg(any(test, feature = "testing"))]
    pub fn open_or_create(
        disk: &dyn Disk,
        file: &Path,
        local: KekSource,
        entropy: &dyn Entropy,
    ) -> Result<Self, OpenVaultError> {
        let services = KekServices::new();
        Self::open_locally(disk, file, KekSettings::new(local, services), entropy)
    }

    fn open_locally(
        disk: &dyn Disk,
        file: &Path,
        settings: KekSettings,
        entropy: &dyn Entropy,
    ) -> Result<Self, OpenVaultError> {
        let source = &settings.local;
        if let Some(sealed) = SealedKeyPair::read(disk, file)? {
            let (pair, staged_opened_at) = match sealed.open_staged(disk, source) {
                Some(pair) => (Some(pair), Some(Instant::now())),
                None => (sealed.open(disk, source)?, None),
            };
            let migration_at_ms = kek_migration::last_completed(disk, file, &sealed);
            let mut vault = Self::new(file, settings, sealed, pair);
            let state = vault.state.get_mut();
            state.health.migration_at_ms = migration_at_ms;
            state.staged_opened_at = staged_opened_at;
            return Ok(vault);
        }
        source.create_if_absent(disk, entropy)?;
        let made = SealedKeyPair::create(disk, file, source, entropy)?;
        let (sealed, pair) = made.ok_or(OpenVaultError::NoKek)?;
        Ok(Self::new(file, settings, sealed, Some(pair)))
    }

    fn new(
        file: &Path,
        settings: KekSettings,
        sealed: SealedKeyPair,
        pair: Option<VaultKeyPair>,
    ) -> Self {
        let public_key = sealed.public_key().clone();
        let mut state = VaultState {
            protection: Arc::new(Protection { sealed, settings }),
            pair: pair.map(Arc::new),
            data_keys: BTreeMap::new(),
            health: KekHealth::default(),
            staged_opened_at: None,
        };
        state.reset_copy_health(0);
        Self {
            file: file.to_owned(),
            public_key,
            credentials: CredentialChecks::default(),
            state: Mutex::new(state),
        }
    }

    /// Tries each wrapped copy of the KEK once, for commands that cannot wait for retries. Does nothing if there are no
    /// wrapped copies.
    ///
    /// # Errors
    /// [`OpenVaultError::NoUsableCopy`], with the failure of each copy.
    pub async fn unseal_with_services(&self) -> Result<(), OpenVaultError> {
        let protection = self.protection();
        let Protection { sealed, settings } = &*protection;
        if !sealed.is_wrapped() || !self.is_sealed() {
            return Ok(());
        }
        let mut failures = Vec::new();
        for name in sealed.service_names() {
            match sealed.open_copy(&name, &settings.services).await {
                Ok(pair) => {
                    self.lock().pair = Some(Arc::new(pair));
                    return Ok(());
                }
                Err(error) => failures.push(format!("kek.services.{name}: {error}")),
            }
        }
        Err(OpenVaultError::NoUsableCopy(failures))
    }

    /// Returns true if the KEK is missing.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.lock().pair.is_none()
    }

    /// Tries to load the local KEK again, and returns true if the vault is now unsealed.
    ///
    /// # Errors
    /// If a KEK is now present but wrong.
    pub fn try_unseal(&self, disk: &dyn Disk) -> Result<bool, KekError> {
        if !self.is_sealed() {
            return Ok(true);
        }
        let protection = self.protection();
        let (sealed, source) = (&protection.sealed, &protection.settings.local);
        let pair = match sealed.open_staged(disk, source) {
            None => sealed.open(disk, source)?,
            staged => staged,
        };
        let Some(pair) = pair else {
            return Ok(false);
        };
        self.lock().pair = Some(Arc::new(pair));
        Ok(true)
    }

    /// Returns the public key that other servers wrap data keys to.
    #[must_use]
    pub fn public_key(&self) -> &VaultPublicKey {
        &self.public_key
    }

    /// Unwraps and caches a data key that was wrapped to this server.
    ///
    /// # Errors
    /// Returns [`VaultError::Sealed`] if the KEK is not available. Any other error means that the key was not wrapped
    /// for this server.
    pub(crate) fn data_key(
        &self,
        cluster_id: &[u8],
        wrapped: &WrappedDataKey,
    ) -> Result<DataKey, VaultError> {
        let cached = (cluster_id.to_vec(), wrapped.version);
        let mut opened = self.lock();
        if let Some(key) = opened.data_keys.get(&cached) {
            return Ok(key.clone());
        }
        let pair = opened.pair.clone().ok_or(VaultError::Sealed)?;
        let context = WrapContext {
            cluster_id,
            data_key_version: wrapped.version,
        };
        let key = DataKey {
            cluster_id: cluster_id.to_vec(),
            version: wrapped.version,
            key: pair
                .unwrap(&context, &wrapped.wrapped)
                .map_err(VaultError::UndecryptableDataKey)?,
        };
        opened.data_keys.insert(cached, key.clone());
        Ok(key)
    }

    /// Drops cached data keys older than `version`, once no record is sealed under them.
    pub(crate) fn forget_data_keys_before(&self, version: u32) {
        self.lock().data_keys.retain(|(_, own), _| *own >= version);
    }

    pub(crate) fn kek_health(&self) -> KekHealth {
        self.lock().health.clone()
    }

    fn protection(&self) -> Arc<Protection> {
        Arc::clone(&self.lock().protection)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, VaultState> {
        self.state.lock()
    }
}

impl fmt::Debug for Vault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Vault")
            .field("file", &self.file)
            .field("sealed", &self.is_sealed())
            .finish_non_exhaustive()
    }
}

/// An error opening or creating the vault.
#[derive(Debug, Error)]
pub enum OpenVaultError {
    /// The KEK or the sealed file cannot be used.
    #[error("cannot open the vault")]
    Kek(#[from] KekError),
    /// The vault does not exist yet, and no KEK is available to seal a new vault.
    #[error("a new vault requires a key-encryption key, but the configured key is missing")]
    NoKek,
    #[error("no key service could unwrap the key-encryption key: {}", .0.join("; "))]
    NoUsableCopy(Vec<String>),
}

/// One version of a cluster's data key, in plaintext.
#[derive(Debug, Clone)]
pub(crate) struct DataKey {
    pub cluster_id: Vec<u8>,
    pub version: u32,
    pub key: SealKey,
}

impl DataKey {
    pub fn generate(cluster_id: &[u8], version: u32, entropy: &dyn Entropy) -> Self {
        Self {
            cluster_id: cluster_id.to_vec(),
            version,
            key: SealKey::generate(entropy),
        }
    }

    /// Seals `plaintext` as the vault record `name`.
    pub fn seal(
        &self,
        name: &str,
        plaintext: &[u8],
        entropy: &dyn Entropy,
    ) -> Result<VaultRecord, VaultError> {
        let sealed = self.key.seal(&self.context(name), plaintext, entropy);
        Ok(VaultRecord {
            name: name.to_owned(),
            data_key_version: self.version,
            sealed: sealed.map_err(|source| VaultError::UndecryptableRecord {
                name: name.to_owned(),
                source,
            })?,
        })
    }

    /// Decrypts a vault record. Fails if it was modified, or was sealed under another key, cluster or name.
    fn open(&self, record: &VaultRecord) -> Result<SecretBytes, VaultError> {
        let opened = self.key.open(&self.context(&record.name), &record.sealed);
        opened.map_err(|source| VaultError::UndecryptableRecord {
            name: record.name.clone(),
            source,
        })
    }

    /// Encrypts this key for server `node_id`, whose vault key is `recipient`.
    pub fn wrap(
        &self,
        node_id: u64,
        recipient: &VaultPublicKey,
        entropy: &dyn Entropy,
    ) -> Result<WrappedDataKey, WrapError> {
        let context = WrapContext {
            cluster_id: &self.cluster_id,
            data_key_version: self.version,
        };
        Ok(WrappedDataKey {
            node_id,
            version: self.version,
            wrapped: recipient.wrap(&context, &self.key, entropy)?,
        })
    }

    fn context<'a>(&'a self, name: &'a str) -> SealContext<'a> {
        SealContext {
            cluster_id: &self.cluster_id,
            version: self.version,
            name,
        }
    }
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::state::v1::AuthorityState;
    use mintmark_state::FORMAT_NEWEST;

    use crate::tests::deadlines::{COMPROMISE, Fleet};

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_most_agents_restarts_after_an_outage() {
        let fleet = Fleet::start(FORMAT_NEWEST, COMPROMISE).await;
        assert_eq!(fleet.outgoing_after(5).await, AuthorityState::Active);
        let vault = &fleet.server.signer.secrets.0.vault;
        let pair = vault.lock().pair.take();
        assert_eq!(fleet.outgoing_after(160).await, AuthorityState::Active);
        vault.lock().pair = pair;
        assert_eq!(fleet.outgoing_after(145).await, AuthorityState::Active);
        assert_eq!(fleet.outgoing_after(10).await, AuthorityState::Old);
    }

    #[tokio::test(start_paused = true)]
    async fn a_sealed_server_skips_no_agent() {
        let fleet = Fleet::start(FORMAT_NEWEST, COMPROMISE).await;
        assert_eq!(fleet.outgoing_after(5).await, AuthorityState::Active);
        fleet.acknowledge("a").await;
        let vault = &fleet.server.signer.secrets.0.vault;
        let pair = vault.lock().pair.take();
        assert_eq!(fleet.outgoing_after(90).await, AuthorityState::Active);
        vault.lock().pair = pair;
        assert_eq!(fleet.outgoing_after(25).await, AuthorityState::Active);
        assert_eq!(fleet.outgoing_after(10).await, AuthorityState::Old);
    }
}
