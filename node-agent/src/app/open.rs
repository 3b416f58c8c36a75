//! Opens the agent's on-disk state: the directory lock, identity, trust bundle, pin and sealed cache.
//!
//! A directory that belongs to another agent is never modified, unless its state [is disposable](is_disposable).

use std::{io, path::Path, sync::Arc};

use mintmark_identity::clock::Timestamp;
use mintmark_runtime::{
    Host,
    disk::{DiskLock, MODE_DIRECTORY},
};
use sha2::{Digest, Sha256};

use super::StartError;
use crate::{
    agent_svid::store::{IdentityStore, IdentityStoreError, StoredIdentity},
    attestation::{NodeAttestor, join_token::JoinTokenAttestor, registry::AttestationMethod},
    cache::{
        cache_file::{CacheFile, CacheFileWriter, load_or_create_cache_key},
        state::AgentState,
    },
    code,
    config::{AttestationEvidence, CacheKeyLocation, Config},
    connection::address_book::{ADDRESSES_FILE, AddressBook},
    pinning::{PINNING_FILES, PinnedTrustDomainKey},
    storage_health::{CACHE_FILE, StorageHealth},
    trust::ServerTrust,
};

const BUNDLE_FILE: &str = "bundle.json";

/// Resources opened before any task starts.
pub(super) struct StartupResources {
    pub lock: Box<dyn DiskLock>,
    pub storage: StorageHealth,
    pub store: IdentityStore,
    pub identity: Option<StoredIdentity>,
    pub addresses: AddressBook,
    pub trust: ServerTrust,
    pub pinned_trust_domain_key: PinnedTrustDomainKey,
    pub attestor: Option<Box<dyn NodeAttestor>>,
    pub cache_writer: CacheFileWriter,
    pub state: AgentState,
}

pub(super) fn open_files(
    host: &Host,
    config: &Config,
    storage: StorageHealth,
) -> Result<StartupResources, StartError> {
    let now = host.clock.now();
    let lock = lock(host, &storage, &config.data_dir)?;
    let domain = config.trust_domain.clone();
    let disk = Arc::clone(&host.disk);
    let store = IdentityStore::open(disk, domain.clone(), &config.data_dir, &config.keys_dir)
        .map_err(StartError::Identity)?;
    store.preload();
    let own = match store.load() {
        Ok(own) => own,
        Err(error @ IdentityStoreError::TrustDomainMismatch { .. }) if is_disposable(config) => {
            tracing::warn!(%error, "discarding the other trust domain's state, and attesting again");
            discard_state(host, &config.data_dir, &store)?;
            None
        }
        Err(error @ IdentityStoreError::TrustDomainMismatch { .. }) => {
            return Err(StartError::TrustDomainMismatch(error));
        }
        Err(error @ IdentityStoreError::Disk { .. }) => return Err(StartError::Identity(error)),
        Err(error @ IdentityStoreError::Damaged { .. })
            if config.evidence == AttestationEvidence::None =>
        {
            return Err(StartError::Identity(error));
        }
        Err(error) => {
            tracing::error!(code = %code::DISK, %error, "attesting again");
            None
        }
    };
    let configured = config.trust_domain_key;
    let pinning =
        PinnedTrustDomainKey::open(host.clone(), domain.clone(), &config.data_dir, configured);
    let trust = ServerTrust::open(
        Arc::clone(&host.disk),
        domain,
        config.data_dir.join(BUNDLE_FILE),
        config.trust_bundle_path.as_deref(),
        pinning.pins.clone(),
        now,
    )?;
    let attestor = attestor(host, config, own.is_some())?;
    let (cache_writer, state) = cache_writer(host, config, own.as_ref(), now);
    let state = pinning.retain_vouched(state);
    trust.update_from_cache(&state);
    let addresses = AddressBook::open(host, &config.data_dir, config.server_addresses.clone());
    addresses.set_advertised(&state.defaults.servers);
    Ok(StartupResources {
        lock,
        store,
        identity: own,
        addresses,
        trust,
        pinned_trust_domain_key: pinning,
        attestor,
        cache_writer: cache_writer.with_checks(storage.watch_checks()),
        storage,
        state,
    })
}

/// Returns true if a mistyped trust domain would destroy nothing of value. A Kubernetes node outlives the installation,
/// and can always attest again. Other evidence may be accepted only once, and only the state records that a configured
/// pin has been revoked.
fn is_disposable(config: &Config) -> bool {
    config.trust_domain_key.is_none()
        && matches!(
            config.evidence,
            AttestationEvidence::Method(AttestationMethod::K8sPsat(_))
        )
}

/// Deletes the identity last, so that the next start completes an interrupted attempt.
fn discard_state(host: &Host, data_dir: &Path, store: &IdentityStore) -> Result<(), StartError> {
    for name in [CACHE_FILE, BUNDLE_FILE, ADDRESSES_FILE]
        .into_iter()
        .chain(PINNING_FILES)
    {
        let path = data_dir.join(name);
        if let Err(source) = host.disk.remove_file(&path)
            && source.kind() != io::ErrorKind::NotFound
        {
            return Err(StartError::Disk { path, source });
        }
    }
    store.delete(None).map_err(StartError::Identity)
}

fn lock(
    host: &Host,
    storage: &StorageHealth,
    data_dir: &Path,
) -> Result<Box<dyn DiskLock>, StartError> {
    let failed = |source| StartError::Disk {
        path: data_dir.to_owned(),
        source,
    };
    host.disk
        .create_dir_all(data_dir, MODE_DIRECTORY)
        .map_err(failed)?;
    storage.lock().map_err(|error| {
        if error.kind() == io::ErrorKind::WouldBlock {
            StartError::DataDirInUse {
                path: data_dir.to_owned(),
            }
        } else {
            failed(error)
        }
    })
}

/// Builds the configured attestor. It is optional if the agent already has an identity, because the token file may have
/// been deleted.
fn attestor(
    host: &Host,
    config: &Config,
    has_identity: bool,
) -> Result<Option<Box<dyn NodeAttestor>>, StartError> {
    if let AttestationEvidence::Method(method) = &config.evidence {
        return Ok(Some(method.attestor(host)));
    }
    let token = match config.evidence.token(host.disk.as_ref()) {
        Ok(token) => token,
        Err(_) if has_identity => None,
        Err(source) => {
            let path = match &config.evidence {
                AttestationEvidence::JoinTokenFile(path) => path.clone(),
                _ => config.data_dir.clone(),
            };
            return Err(StartError::Disk { path, source });
        }
    };
    Ok(token.map(|token| Box::new(JoinTokenAttestor::new(token)) as Box<dyn NodeAttestor>))
}

/// Opens the sealed cache, loading it only if the agent has an identity. Without a key directory there is no disk
/// cache, because SVIDs must not be stored next to their encryption key.
fn cache_writer(
    host: &Host,
    config: &Config,
    identity: Option<&StoredIdentity>,
    now: Timestamp,
) -> (CacheFileWriter, AgentState) {
    let empty = AgentState::new(config.trust_domain.clone());
    let file = config.data_dir.join(CACHE_FILE);
    let without = |empty: AgentState| {
        // Remove the old file. Otherwise it could restore withdrawn SVIDs if the key is configured again.
        match host.disk.remove_file(&file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::error!(code = %code::DISK, %error, "failed to remove the old cache");
            }
            _ => {}
        }
        (
            CacheFileWriter::without_file(host.clone(), empty.clone()),
            empty,
        )
    };
    let CacheKeyLocation::Directory(dir) = &config.cache_key else {
        return without(empty);
    };
    let name = Sha256::digest(config.data_dir.as_os_str().as_encoded_bytes());
    let name: String = hex::encode(name).chars().take(16).collect();
    let key_file = dir.join(format!("cache-{name}.key"));
    let key = match load_or_create_cache_key(host, &key_file) {
        Ok(key) => key,
        Err(error) => {
            tracing::warn!(
                code = %code::DISK, %error, path = %key_file.display(),
                "cannot store the cache key; keeping SVIDs in memory only"
            );
            return without(empty);
        }
    };
    let place = CacheFile {
        file: config.data_dir.join(CACHE_FILE),
        key,
    };
    let agent = identity.map(|own| own.svid.spiffe_id().to_string());
    CacheFileWriter::open(host.clone(), place, agent, empty, now)
}
