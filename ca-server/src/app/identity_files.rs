//! The server's identity on disk: its cluster membership and its peer key.
//!
//! The data directory belongs to one server and one trust domain. The peer key is stored outside it, in the keys
//! directory, readable only by its owner. A directory that belongs to another server is never modified.
//!
//! Each renewed peer key has its own file, which is never overwritten. The saved certificate selects the key, so a single
//! write switches both, and an older copy of the data directory still finds its key.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_identity::entropy::{Entropy, draw_bytes};
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey, spki_sha256};
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_identity::svid::x509::peer_certificate::peer_key_generation;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::csr::signing_request;
use mintmark_runtime::disk::{Disk, DiskLock, MODE_DIRECTORY, MODE_SECRET};
use serde::{Deserialize, Serialize};

use super::error::StartError;
use super::peer_key_retention::{self, KEY_LIST_FILE, RENEWED_KEY_PREFIX};
use super::peer_tls::PeerCredentials;
use crate::config::Config;

const FORMAT: u32 = 1;
const LOCK_FILE: &str = "server.lock";
const IDENTITY_FILE: &str = "server.json";
const PEER_KEY_FILE: &str = "peer.key";
const VAULT_FILE: &str = "vault.key";
const RAFT_FOLDER: &str = "raft";

/// This server's cluster and node IDs. Written when the server creates or is admitted to a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterMembership {
    pub node_id: u64,
    /// The 16-byte cluster ID, in hex.
    pub cluster_id: String,
    /// The trust-domain key's certificate, as base64-encoded DER.
    pub trust_domain_key_certificate: String,
    /// This server's peer certificate, as base64-encoded DER.
    pub peer_certificate: String,
    /// Whether this server created the cluster, and so may have to finish initializing it.
    pub founder: bool,
    /// Base64-encoded DER certificate of the other trust-domain key, which is also trusted during a key replacement.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_keys: Vec<String>,
}

impl ClusterMembership {
    #[must_use]
    pub fn new(
        node_id: u64,
        cluster_id: [u8; 16],
        key_certificate: &[u8],
        peer_certificate: &[u8],
        founder: bool,
    ) -> Self {
        Self {
            node_id,
            cluster_id: hex::encode(cluster_id),
            trust_domain_key_certificate: STANDARD.encode(key_certificate),
            peer_certificate: STANDARD.encode(peer_certificate),
            founder,
            other_keys: Vec::new(),
        }
    }

    #[must_use]
    pub fn cluster_id(&self) -> Option<[u8; 16]> {
        hex::decode(&self.cluster_id).ok()?.try_into().ok()
    }

    /// Certificates of the trust-domain key and of this server.
    #[must_use]
    pub fn key_and_peer_certificates(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        let key = STANDARD.decode(&self.trust_domain_key_certificate).ok()?;
        let own = STANDARD.decode(&self.peer_certificate).ok()?;
        Some((key, own))
    }

    /// Returns the certificate that this server presents to its peers, and the keys it uses to verify their
    /// certificates.
    #[must_use]
    pub fn peer_credentials(&self) -> Option<PeerCredentials> {
        let (key, certificate) = self.key_and_peer_certificates()?;
        let others = self.other_keys.iter().map(|key| STANDARD.decode(key).ok());
        let keys: Option<Vec<_>> = std::iter::once(Some(key)).chain(others).collect();
        Some(PeerCredentials {
            certificate,
            trust_domain_certificates: keys?,
        })
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    format: u32,
    trust_domain: String,
    /// 16 random bytes, hex-encoded. Generated once so that a repeated admission request can be recognized.
    incarnation: String,
    membership: Option<ClusterMembership>,
    /// CRC-32C of this file without this field, in hex. A corrupted certificate would otherwise go unnoticed and lock
    /// this server out of its cluster.
    #[serde(default)]
    checksum: String,
}

impl IdentityFile {
    fn computed_checksum(&self) -> Option<String> {
        let unsealed = Self {
            checksum: String::new(),
            ..self.clone()
        };
        let bytes = serde_json::to_vec(&unsealed).ok()?;
        Some(format!("{:08x}", crc32c::crc32c(&bytes)))
    }
}

/// Whether the server that owns this data directory is or was a cluster member.
#[must_use]
pub fn was_admitted(disk: &dyn Disk, data_dir: &Path) -> bool {
    let file = data_dir.join(IDENTITY_FILE);
    let identity = disk
        .read(&file)
        .ok()
        .and_then(|bytes| parse(&file, &bytes).ok());
    identity.is_some_and(|identity| identity.membership.is_some())
}

/// Whether this data directory certainly belongs to no cluster. An unreadable identity file may record a membership.
pub(super) fn has_no_membership(disk: &dyn Disk, data_dir: &Path) -> bool {
    let file = data_dir.join(IDENTITY_FILE);
    read_optional(disk, &file).is_ok_and(|bytes| {
        bytes.is_none_or(|bytes| {
            parse(&file, &bytes).is_ok_and(|identity| identity.membership.is_none())
        })
    })
}

/// Returns the path of the sealed vault key pair.
#[must_use]
pub fn vault_file(keys_dir: &Path) -> PathBuf {
    keys_dir.join(VAULT_FILE)
}

/// Deletes a removed server's data and obsolete keys, but keeps the key-encryption key. Safe to retry if interrupted.
///
/// # Errors
/// Fails if a file cannot be deleted.
pub fn delete_former_membership(
    disk: &dyn Disk,
    data_dir: &Path,
    keys_dir: &Path,
) -> io::Result<()> {
    delete_content(disk, data_dir, IDENTITY_FILE)?;
    let identity = data_dir.join(IDENTITY_FILE);
    let mut renewed = disk.list(keys_dir).unwrap_or_default();
    renewed.retain(|name| name.starts_with(RENEWED_KEY_PREFIX));
    let keys = [
        PEER_KEY_FILE,
        KEY_LIST_FILE,
        VAULT_FILE,
        "vault.key.staged",
        "vault.key.migrated",
    ]
    .into_iter()
    .chain(renewed.iter().map(String::as_str));
    for file in std::iter::once(identity).chain(keys.map(|name| keys_dir.join(name))) {
        match disk.remove_file(&file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn delete_content(disk: &dyn Disk, folder: &Path, kept: &str) -> io::Result<()> {
    for name in disk.list(folder)?.iter().filter(|name| *name != kept) {
        let path = folder.join(name);
        if disk.remove_file(&path).is_err() {
            delete_content(disk, &path, "")?;
            // A leftover empty directory is harmless.
            let _ = disk.remove_folder(&path);
        }
    }
    Ok(())
}

/// The directories of this server, locked.
#[derive(Debug)]
pub struct IdentityFiles {
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
    keys: PathBuf,
    identity: IdentityFile,
    incarnation: [u8; 16],
    _lock: Box<dyn DiskLock>,
}

impl IdentityFiles {
    /// Creates and locks the directories, and loads the server's identity.
    ///
    /// # Errors
    /// Fails if a directory is unusable, in use, or belongs to another server.
    pub fn open(
        disk: Arc<dyn Disk>,
        config: &Config,
        entropy: &dyn Entropy,
    ) -> Result<Self, StartError> {
        let (data, keys) = (config.data_dir.clone(), config.keys_dir.clone());
        for path in [&data, &keys] {
            disk.create_dir_all(path, MODE_DIRECTORY)
                .map_err(|source| StartError::Directory {
                    path: path.clone(),
                    source,
                })?;
        }
        let lock = disk
            .lock_exclusive(&data.join(LOCK_FILE))
            .map_err(|source| {
                if source.kind() == io::ErrorKind::WouldBlock {
                    StartError::DataDirLocked { path: data.clone() }
                } else {
                    StartError::Directory {
                        path: data.clone(),
                        source,
                    }
                }
            })?;
        let file = data.join(IDENTITY_FILE);
        let identity = match read_optional(&*disk, &file)? {
            Some(bytes) => parse(&file, &bytes)?,
            None => IdentityFile {
                format: FORMAT,
                trust_domain: config.trust_domain.to_string(),
                incarnation: hex::encode(draw_bytes::<16>(entropy)),
                membership: None,
                checksum: String::new(),
            },
        };
        check_owner(&identity, &config.trust_domain, &data)?;
        // The first write follows, and would fail on a full disk.
        mintmark_audit::search::remove_index_if_disk_is_full(&*disk, &data);
        let incarnation = <[u8; 16] as hex::FromHex>::from_hex(&identity.incarnation).ok();
        let damaged = || damaged(&file, "its incarnation is not 16 bytes");
        let incarnation = incarnation.ok_or_else(damaged)?;
        let place = Self {
            disk,
            data_dir: data,
            keys,
            identity,
            incarnation,
            _lock: lock,
        };
        // Persist the incarnation before requesting admission, so that the request can be repeated.
        place.write_identity()?;
        Ok(place)
    }

    /// The cluster and node IDs, if this server has become a member.
    #[must_use]
    pub fn membership(&self) -> Option<&ClusterMembership> {
        self.identity.membership.as_ref()
    }

    /// Saves this server's membership.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save_membership(&mut self, membership: ClusterMembership) -> Result<(), StartError> {
        self.identity.membership = Some(membership);
        self.write_identity()
    }

    /// Saves the certificate that this server presents and the keys it uses to verify its peers.
    ///
    /// # Errors
    /// Fails if the file cannot be written, in which case nothing changes.
    pub fn save_peer_credentials(
        &mut self,
        peer_credentials: &PeerCredentials,
    ) -> Result<(), StartError> {
        let Some(before) = self.identity.membership.clone() else {
            return Ok(());
        };
        let mut keys = peer_credentials
            .trust_domain_certificates
            .iter()
            .map(|key| STANDARD.encode(key));
        self.identity.membership = Some(ClusterMembership {
            trust_domain_key_certificate: keys.next().unwrap_or_default(),
            other_keys: keys.collect(),
            peer_certificate: STANDARD.encode(&peer_credentials.certificate),
            ..before.clone()
        });
        self.write_identity()
            .inspect_err(|_| self.identity.membership = Some(before))
    }

    fn write_identity(&self) -> Result<(), StartError> {
        let path = self.data_dir.join(IDENTITY_FILE);
        let sealed = IdentityFile {
            checksum: self.identity.computed_checksum().unwrap_or_default(),
            ..self.identity.clone()
        };
        let text = serde_json::to_vec_pretty(&sealed)
            .map_err(|error| damaged(&path, &error.to_string()))?;
        self.disk
            .write_atomic(&path, &text, MODE_SECRET)
            .map_err(|source| StartError::Directory {
                path: self.data_dir.clone(),
                source,
            })
    }

    /// Distinguishes this server's stores from those of a server whose disk was wiped.
    #[must_use]
    pub fn incarnation(&self) -> [u8; 16] {
        self.incarnation
    }

    /// Returns the directory of the replicated log.
    #[must_use]
    pub fn raft_folder(&self) -> PathBuf {
        self.raft_folder_of(self.membership().map_or(0, |member| member.node_id))
    }

    /// Returns the log directory for `node_id`. Each epoch has its own directory, so that a new epoch can start
    /// alongside the previous epoch's data.
    #[must_use]
    pub fn raft_folder_of(&self, node_id: u64) -> PathBuf {
        // The upper half of a node ID holds the number of preceding epochs.
        match node_id >> 32 {
            0 => self.data_dir.join(RAFT_FOLDER),
            before => self
                .data_dir
                .join(format!("{RAFT_FOLDER}-{}", before.saturating_add(1))),
        }
    }

    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.disk)
    }

    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    #[must_use]
    pub fn vault_file(&self) -> PathBuf {
        vault_file(&self.keys)
    }

    /// Checks that the keys directory belongs to the same member as the data directory. Call it before creating
    /// anything there.
    ///
    /// # Errors
    /// Fails if the directory contains another server's keys, or if it has no keys even though this server is a member.
    pub fn check_keys(&self) -> Result<(), StartError> {
        let Some(member) = self.membership() else {
            return Ok(());
        };
        for path in [self.keys.join(PEER_KEY_FILE), self.vault_file()] {
            if read_optional(&*self.disk, &path)?.is_none() {
                let problem = "it is missing, although this server is a member; restore it, or remove the server \
                     from the cluster and join it again";
                return Err(damaged(&path, problem));
            }
        }
        let own = self.own_certificate();
        // There is no peer certificate yet if the first start was interrupted.
        if own.is_empty() {
            return Ok(());
        }
        let certificate = Certificate::parse(&own)
            .map_err(|error| damaged(&self.data_dir.join(IDENTITY_FILE), &error.to_string()))?;
        let key = self.peer_key()?;
        if certificate.parts.tbs.spki == key.verified_csr().public_key_spki() {
            return Ok(());
        }
        Err(StartError::KeysOfAnotherServer {
            keys_dir: self.keys.clone(),
            data_dir: self.data_dir.clone(),
            owner: format!("node {} of cluster {}", member.node_id, member.cluster_id),
        })
    }

    fn own_certificate(&self) -> Vec<u8> {
        let both = self
            .membership()
            .and_then(ClusterMembership::key_and_peer_certificates);
        both.unwrap_or_default().1
    }

    /// Loads or generates the key that identifies this server to its peers.
    ///
    /// # Errors
    /// Fails if the key cannot be read or written, is invalid, or is readable by others.
    pub fn peer_key(&self) -> Result<PeerKey, StartError> {
        self.peer_key_for(&self.own_certificate())
    }

    /// Returns the renewed key that belongs to `certificate`, or else the server's first key.
    pub(super) fn peer_key_for(&self, certificate: &[u8]) -> Result<PeerKey, StartError> {
        if let Ok(certificate) = Certificate::parse(certificate) {
            let path = self.renewed_key_file(certificate.parts.tbs.spki);
            if let Some(key) = self.read_key(&path)? {
                return Ok(key);
            }
            if peer_key_generation(&certificate) > 0 {
                let problem = "it is missing: the keys directory is older than the data directory, or belongs to \
                     another server; restore the file, or remove the server from the cluster and join it again";
                return Err(damaged(&path, problem));
            }
        }
        let path = self.keys.join(PEER_KEY_FILE);
        if let Some(key) = self.read_key(&path)? {
            return Ok(key);
        }
        let key = self.generate_key(KeyAlgorithm::EcP256)?;
        self.write_key(&path, key)
    }

    /// Generates and saves a key for a renewal.
    pub(super) fn add_peer_key(&self, algorithm: KeyAlgorithm) -> Result<PeerKey, StartError> {
        let key = self.generate_key(algorithm)?;
        self.write_key(
            &self.renewed_key_file(key.verified_csr().public_key_spki()),
            key,
        )
    }

    /// A failure is only logged, because the next renewal deletes the same keys.
    pub(super) fn prune_peer_keys(&self, current: &PeerKey) {
        let current = self.renewed_key_file(current.verified_csr().public_key_spki());
        if let Err(error) = peer_key_retention::prune(&*self.disk, &self.keys, &current) {
            tracing::warn!(%error, "cannot delete old peer keys");
        }
    }

    fn renewed_key_file(&self, spki: &[u8]) -> PathBuf {
        let hash = hex::encode(spki_sha256(spki));
        self.keys.join(format!("{RENEWED_KEY_PREFIX}{hash}"))
    }

    fn generate_key(&self, algorithm: KeyAlgorithm) -> Result<PeerKey, StartError> {
        PeerKey::generate(algorithm).ok_or_else(|| damaged(&self.keys, "cannot generate a key"))
    }

    fn read_key(&self, path: &Path) -> Result<Option<PeerKey>, StartError> {
        let Some(pkcs8) = read_optional(&*self.disk, path)? else {
            return Ok(None);
        };
        let exposed = self.disk.mode_if_exposed(path);
        if let Some(mode) = exposed.map_err(|error| damaged(path, &error.to_string()))? {
            let problem = format!("its mode is {mode:o}; it must be 0600");
            return Err(damaged(path, &problem));
        }
        let key = PeerKey::new(SecretBytes::from(pkcs8));
        key.map(Some)
            .ok_or_else(|| damaged(path, "it is not a P-256 or ML-DSA-65 key"))
    }

    fn write_key(&self, path: &Path, key: PeerKey) -> Result<PeerKey, StartError> {
        self.disk
            .write_atomic(path, key.pkcs8.expose(), MODE_SECRET)
            .map_err(|source| StartError::Directory {
                path: self.keys.clone(),
                source,
            })?;
        Ok(key)
    }
}

fn parse(path: &Path, bytes: &[u8]) -> Result<IdentityFile, StartError> {
    let file: IdentityFile =
        serde_json::from_slice(bytes).map_err(|error| damaged(path, &error.to_string()))?;
    if file.format != FORMAT {
        return Err(damaged(path, "it has a newer format"));
    }
    if file.computed_checksum().as_ref() != Some(&file.checksum) {
        return Err(damaged(path, "its checksum does not match"));
    }
    Ok(file)
}

fn check_owner(
    file: &IdentityFile,
    trust_domain: &TrustDomain,
    data: &Path,
) -> Result<(), StartError> {
    if file.trust_domain == trust_domain.as_str() {
        return Ok(());
    }
    Err(StartError::TrustDomainMismatch {
        path: data.to_owned(),
        found: format!("trust domain {}", file.trust_domain),
        expected: format!("trust domain {trust_domain}"),
    })
}

fn damaged(path: &Path, problem: &str) -> StartError {
    StartError::File {
        path: path.to_owned(),
        problem: problem.to_owned(),
    }
}

fn read_optional(disk: &dyn Disk, path: &Path) -> Result<Option<Vec<u8>>, StartError> {
    match disk.read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(damaged(path, &error.to_string())),
    }
}

/// This server's peer key, with a CSR as proof of possession.
#[derive(Debug)]
pub struct PeerKey {
    pkcs8: SecretBytes,
    csr: Vec<u8>,
    verified_csr: VerifiedCsr,
}

impl PeerKey {
    /// Parses a key. Returns `None` if it cannot sign a CSR.
    #[must_use]
    pub fn new(pkcs8: SecretBytes) -> Option<Self> {
        let key = SigningKey::from_any_pkcs8(pkcs8.expose()).ok()?;
        let csr = signing_request(&key, None, Vec::new()).ok()?;
        let verified = VerifiedCsr::verify(&csr).ok()?;
        Some(Self {
            pkcs8,
            csr,
            verified_csr: verified,
        })
    }

    /// Generates a key. Returns `None` on a cryptographic library error.
    #[must_use]
    pub fn generate(algorithm: KeyAlgorithm) -> Option<Self> {
        let key = SigningKey::generate(algorithm).ok()?;
        Self::new(SecretBytes::from(key.to_pkcs8().ok()?))
    }

    /// Returns the private key as PKCS#8.
    #[must_use]
    pub fn pkcs8(&self) -> &SecretBytes {
        &self.pkcs8
    }

    /// Returns the CSR as DER.
    #[must_use]
    pub fn csr(&self) -> &[u8] {
        &self.csr
    }

    #[must_use]
    pub fn verified_csr(&self) -> &VerifiedCsr {
        &self.verified_csr
    }

    #[must_use]
    pub fn into_parts(self) -> (SecretBytes, VerifiedCsr) {
        (self.pkcs8, self.verified_csr)
    }
}
