//! A server's key-encryption key (KEK) and the file sealed with it.
//!
//! The KEK is derived in memory and never leaves the process. The file contains the vault key pair sealed with the KEK,
//! the key derivation salt and cost parameters, and a check value that distinguishes a wrong KEK from a corrupt file. A
//! missing KEK is not treated as an error here, but leaves the server sealed (see `crate::Vault`).
//!
//! If the KEK is protected by key services, its wrapped copies are stored in the same file, so that the copies and the
//! sealed key pair are updated in one atomic write.

mod copies;
pub(super) mod durability;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use argon2::{Algorithm, Argon2, Params, Version};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mintmark_identity::entropy::{Entropy, draw_bytes};
use mintmark_identity::secret::SecretBytes;
use mintmark_key_services::{KeyConfig, KeyServiceError};
use mintmark_runtime::disk::Disk;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use zeroize::Zeroizing;

use self::copies::KekCopy;
pub use self::copies::{KEK_SERVICES_MAX, KekServices};
use super::seal::{KEY_BYTES, SealContext, SealKey};
use super::wrap::{VaultKeyPair, VaultPublicKey};

/// Version of the sealed file's format.
const FORMAT: u32 = 1;
/// The format version of a file with wrapped copies. Release 0.3 reports that such a file is from a newer release and
/// leaves it unchanged.
const FORMAT_WRAPPED: u32 = 2;
const FILE_BYTES_MAX: usize = 256 * 1024;
const SALT_BYTES: usize = 16;
const KEK_INFO: &[u8] = b"mintmark-kek-v1";
const CHECK_INFO: &[u8] = b"mintmark-kek-check-v1";
const RECORD_NAME: &str = "vault-key-pair";

/// The local and key service settings for protecting a server's KEK. The sealed file records which method is in use.
#[derive(Debug, Clone)]
pub struct KekSettings {
    pub local: KekSource,
    /// If any key services are configured, a new vault uses them instead of the local source.
    pub services: KekServices,
    /// The configuration of `services`.
    pub tables: BTreeMap<String, KeyConfig>,
    /// The files that the operator has confirmed.
    pub durable_files: Vec<PathBuf>,
    /// The value of `$CREDENTIALS_DIRECTORY`.
    pub credentials_dir: Option<PathBuf>,
}

impl KekSettings {
    /// Takes over the clients of unchanged tables, because repeated logins can exhaust or lock a credential.
    pub(super) fn reuse_clients(&mut self, earlier: &Self) {
        for (name, table) in &self.tables {
            if earlier.tables.get(name) == Some(table)
                && let Some(client) = earlier.services.get(name)
            {
                self.services.insert(name.clone(), client.clone());
            }
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn new(local: KekSource, services: KekServices) -> Self {
        Self {
            local,
            services,
            tables: BTreeMap::new(),
            durable_files: Vec::new(),
            credentials_dir: None,
        }
    }
}

/// The local source of the key-encryption key.
#[derive(Debug, Clone)]
pub enum KekSource {
    /// A file of 32 bytes, raw or as 64 hexadecimal digits, readable by its owner only.
    File(PathBuf),
    /// A key file provided by the service manager.
    SystemdCredential(PathBuf),
    /// Key bytes that a command has already read from the service manager's location.
    InMemory {
        secret: SecretBytes,
        /// File that the bytes were read from, for error messages.
        source_path: PathBuf,
    },
    /// A passphrase, stretched by Argon2id.
    Passphrase {
        source: PassphraseSource,
        /// The Argon2id cost for a newly created file.
        cost: PassphraseCost,
    },
}

/// The source of a passphrase.
#[derive(Debug, Clone)]
pub enum PassphraseSource {
    /// Read from the environment; `None` if it was not set.
    InMemory(Option<SecretBytes>),
    /// A file that only its owner can read. Trailing line endings are ignored.
    File(PathBuf),
    /// A passphrase file provided by the service manager.
    SystemdCredential(PathBuf),
}

/// Parameters of Argon2id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassphraseCost {
    /// Memory in KiB.
    pub memory_kib: u32,
    /// Passes over the memory.
    pub passes: u32,
    /// Degree of parallelism.
    pub lanes: u32,
}

impl PassphraseCost {
    /// 256 MiB and three passes, which takes about a second on 2026 hardware.
    pub const DEFAULT: Self = Self {
        memory_kib: 256 * 1024,
        passes: 3,
        lanes: 4,
    };

    /// Caps the cost that a file can specify, so that a tampered file cannot exhaust the host's resources.
    const MAX_MEMORY_KIB: u32 = 4 * 1024 * 1024;
    const MAX_PASSES: u32 = 64;
    const MAX_LANES: u32 = 64;

    fn is_sane(&self) -> bool {
        self.memory_kib <= Self::MAX_MEMORY_KIB
            && self.passes <= Self::MAX_PASSES
            && self.lanes <= Self::MAX_LANES
    }
}

/// An error while loading a KEK or the sealed file.
#[derive(Debug, Error)]
pub enum KekError {
    /// The file exists but cannot be read.
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: io::Error },
    /// The key file does not hold 32 bytes.
    #[error("{} must contain 32 bytes or 64 hexadecimal digits", path.display())]
    WrongKeyLength { path: PathBuf },
    /// The key file is readable by users other than its owner.
    #[error("{} has mode {mode:o}; a secret must be readable by its owner only: chmod 600 it", path.display())]
    InsecurePermissions {
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    #[error("the passphrase is empty")]
    EmptyPassphrase,
    /// The sealed file is corrupt or has an unknown format.
    #[error("the sealed vault key {} is damaged or of a newer format", path.display())]
    DamagedKeyFile { path: PathBuf },
    /// The file was sealed with a different KEK.
    #[error("the key-encryption key is not the one that sealed {}", path.display())]
    WrongKey { path: PathBuf },
    /// The file was sealed with a key file but a passphrase is configured, or vice versa.
    #[error("{} was sealed under a {sealed_kek_kind}, but a {configured_kek_kind} is configured", path.display())]
    SourceKindMismatch {
        path: PathBuf,
        /// Kind of KEK that sealed the file.
        sealed_kek_kind: &'static str,
        /// Kind of KEK that is configured.
        configured_kek_kind: &'static str,
    },
    #[error("kek.services.{name}")]
    Service {
        name: String,
        source: KeyServiceError,
    },
    #[error("the configuration has no table under `kek.services`")]
    NoServices,
    #[error("the local key or passphrase configured in `kek` is missing")]
    NoLocalKey,
    #[error("the cryptographic library failed")]
    Crypto,
}

/// Secret input from which a KEK is derived.
struct KekMaterial {
    secret: SecretBytes,
    passphrase: Option<PassphraseCost>,
}

impl KekMaterial {
    fn kind(&self) -> &'static str {
        if self.passphrase.is_some() {
            "passphrase"
        } else {
            "key file"
        }
    }
}

impl fmt::Display for KekSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.path() {
            Some(path) => write!(f, "{}", path.display()),
            None => f.write_str("the passphrase in `kek.passphrase_env`"),
        }
    }
}

impl KekSource {
    fn path(&self) -> Option<&Path> {
        match self {
            Self::File(path)
            | Self::SystemdCredential(path)
            | Self::InMemory {
                source_path: path, ..
            }
            | Self::Passphrase {
                source: PassphraseSource::File(path) | PassphraseSource::SystemdCredential(path),
                ..
            } => Some(path),
            Self::Passphrase { .. } => None,
        }
    }

    /// Returns the name of the systemd credential, if the secret is one.
    #[must_use]
    pub fn credential_name(&self) -> Option<&str> {
        match self {
            Self::SystemdCredential(path)
            | Self::Passphrase {
                source: PassphraseSource::SystemdCredential(path),
                ..
            } => path.file_name()?.to_str(),
            _ => None,
        }
    }

    /// Reads the secret. Returns `None` if it is missing, which leaves the server sealed.
    fn load(&self, disk: &dyn Disk) -> Result<Option<KekMaterial>, KekError> {
        let (secret, passphrase) = match self {
            Self::File(path) => (read_key(disk, path, true)?, None),
            Self::SystemdCredential(path) => (read_key(disk, path, false)?, None),
            Self::InMemory {
                secret,
                source_path,
            } => {
                let key = parse_key(secret.expose());
                let key = key.ok_or_else(|| KekError::WrongKeyLength {
                    path: source_path.clone(),
                })?;
                (Some(key), None)
            }
            Self::Passphrase { source, cost } => match read_passphrase(disk, source)? {
                Some(secret) if secret.expose().is_empty() => {
                    return Err(KekError::EmptyPassphrase);
                }
                secret => (secret, Some(*cost)),
            },
        };
        Ok(secret.map(|secret| KekMaterial { secret, passphrase }))
    }

    /// Generates the configured key file if it does not exist.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(super) fn create_if_absent(
        &self,
        disk: &dyn Disk,
        entropy: &dyn Entropy,
    ) -> Result<(), KekError> {
        let Self::File(path) = self else {
            return Ok(());
        };
        let present = disk.exists(path).map_err(|source| KekError::Read {
            path: path.clone(),
            source,
        })?;
        if present {
            return Ok(());
        }
        let mut text = Zeroizing::new(hex::encode(SealKey::generate(entropy).expose()));
        text.push('\n');
        // Servers that share the path migrate at the same moment, and must not overwrite each other's key.
        match disk.create_atomic(path, text.as_bytes(), 0o600) {
            Err(source) if source.kind() != io::ErrorKind::AlreadyExists => Err(KekError::Write {
                path: path.clone(),
                source,
            }),
            _ => Ok(()),
        }
    }
}

fn read_optional(disk: &dyn Disk, path: &Path) -> Result<Option<Zeroizing<Vec<u8>>>, KekError> {
    match disk.read(path) {
        Ok(bytes) => Ok(Some(Zeroizing::new(bytes))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(KekError::Read {
            path: path.to_owned(),
            source,
        }),
    }
}

/// The default that lets a unit start without the file of a credential that has a path. systemd rejects an empty one.
const MISSING_CREDENTIAL: &[u8] = b"\n";

fn read_key(
    disk: &dyn Disk,
    path: &Path,
    is_plain_file: bool,
) -> Result<Option<SecretBytes>, KekError> {
    let Some(bytes) = read_optional(disk, path)? else {
        return Ok(None);
    };
    if is_plain_file {
        check_private(disk, path)?;
    } else if bytes.as_slice() == MISSING_CREDENTIAL {
        return Ok(None);
    }
    let key = parse_key(&bytes).ok_or_else(|| KekError::WrongKeyLength {
        path: path.to_owned(),
    });
    key.map(Some)
}

/// Parses a raw or hex-encoded key.
fn parse_key(bytes: &[u8]) -> Option<SecretBytes> {
    if bytes.len() == KEY_BYTES {
        return Some(SecretBytes::from(bytes.to_vec()));
    }
    let key = hex::decode(bytes.trim_ascii()).ok();
    let key = key.filter(|key| key.len() == KEY_BYTES);
    key.map(SecretBytes::from)
}

/// Rejects a file that other users can read, because its contents may have leaked.
fn check_private(disk: &dyn Disk, path: &Path) -> Result<(), KekError> {
    let path = path.to_owned();
    match disk.mode_if_exposed(&path) {
        Ok(None) => Ok(()),
        Ok(Some(mode)) => Err(KekError::InsecurePermissions { path, mode }),
        Err(source) => Err(KekError::Read { path, source }),
    }
}

fn read_passphrase(
    disk: &dyn Disk,
    source: &PassphraseSource,
) -> Result<Option<SecretBytes>, KekError> {
    let path = match source {
        PassphraseSource::InMemory(value) => return Ok(value.clone()),
        PassphraseSource::File(path) | PassphraseSource::SystemdCredential(path) => path,
    };
    let Some(bytes) = read_optional(disk, path)? else {
        return Ok(None);
    };
    if matches!(source, PassphraseSource::File(_)) {
        check_private(disk, path)?;
    } else if bytes.as_slice() == MISSING_CREDENTIAL {
        return Ok(None);
    }
    Ok(Some(trim_passphrase(&bytes)))
}

/// Strips trailing line endings from the contents of a passphrase file.
#[must_use]
pub fn trim_passphrase(bytes: &[u8]) -> SecretBytes {
    let end = bytes
        .iter()
        .rposition(|byte| !matches!(byte, b'\r' | b'\n'));
    let text = bytes.get(..end.map_or(0, |index| index.saturating_add(1)));
    SecretBytes::from(text.unwrap_or_default().to_vec())
}

/// The on-disk format.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SealedFile {
    format: u32,
    /// `None` if the file was sealed with a key file.
    argon2id: Option<PassphraseCost>,
    salt: String,
    check: String,
    public: String,
    sealed: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    copies: Vec<KekCopy>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    migration_at_ms: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    staged_in: Option<String>,
}

/// Returns the path of the staged vault file, whose key is neither proved nor confirmed yet.
pub(super) fn staged_file(vault_file: &Path) -> PathBuf {
    vault_file.with_added_extension("staged")
}

/// Checks the KEK against a server's vault file. Succeeds if either the KEK or the file is missing.
///
/// # Errors
/// [`KekError::WrongKey`] if the KEK does not decrypt the file, or another error if either cannot be used.
pub fn check_kek(disk: &dyn Disk, vault_file: &Path, source: &KekSource) -> Result<(), KekError> {
    match SealedKeyPair::read(disk, vault_file)? {
        Some(sealed) if sealed.open_staged(disk, source).is_some() => Ok(()),
        Some(sealed) => sealed.open(disk, source).map(drop),
        None => Ok(()),
    }
}

/// Returns the names of the key services that wrap the KEK in a vault file. Returns an empty list if the file is sealed
/// with a local key, and `None` if it is malformed.
#[must_use]
pub fn parse_wrapping_services(content: &[u8]) -> Option<Vec<String>> {
    let sealed = SealedKeyPair::parse(Path::new(""), content).ok()?;
    Some(sealed.service_names())
}

/// The vault key pair as stored on disk.
#[derive(Clone)]
pub(crate) struct SealedKeyPair {
    path: PathBuf,
    cost: Option<PassphraseCost>,
    salt: Vec<u8>,
    check: Vec<u8>,
    public: VaultPublicKey,
    sealed: Vec<u8>,
    /// Empty if a local key seals the pair.
    copies: Vec<KekCopy>,
    /// The request time of the migration that wrote the copies or the staged file. A vault file with a local key does
    /// not store this field.
    pub migration_at_ms: Option<i64>,
    /// For a staged file, the version of the credential that the server last saw.
    pub staged_in: Option<String>,
}

impl SealedKeyPair {
    /// Reads the sealed file, or returns `None` if it does not exist yet.
    ///
    /// # Errors
    /// If the file cannot be read or is malformed.
    pub fn read(disk: &dyn Disk, path: &Path) -> Result<Option<Self>, KekError> {
        let bytes = read_optional(disk, path)?;
        bytes.map(|bytes| Self::parse(path, &bytes)).transpose()
    }

    fn parse(path: &Path, bytes: &[u8]) -> Result<Self, KekError> {
        let damaged = || KekError::DamagedKeyFile {
            path: path.to_owned(),
        };
        if bytes.len() > FILE_BYTES_MAX {
            return Err(damaged());
        }
        let file: SealedFile = serde_json::from_slice(bytes).map_err(|_| damaged())?;
        if file.format != format_with(&file.copies)
            || file.copies.len() > KEK_SERVICES_MAX
            || file.argon2id.is_some_and(|cost| !cost.is_sane())
        {
            return Err(damaged());
        }
        let public = STANDARD.decode(&file.public).map_err(|_| damaged())?;
        Ok(Self {
            path: path.to_owned(),
            cost: file.argon2id,
            salt: hex::decode(&file.salt).map_err(|_| damaged())?,
            check: hex::decode(&file.check).map_err(|_| damaged())?,
            public: VaultPublicKey::parse(&public).map_err(|_| damaged())?,
            sealed: STANDARD.decode(&file.sealed).map_err(|_| damaged())?,
            copies: file.copies,
            migration_at_ms: file.migration_at_ms,
            staged_in: file.staged_in,
        })
    }

    /// Generates a key pair, seals it under the KEK and writes it. Returns `None` if the KEK is missing.
    ///
    /// # Errors
    /// If the KEK is malformed or the file cannot be written.
    pub fn create(
        disk: &dyn Disk,
        path: &Path,
        source: &KekSource,
        entropy: &dyn Entropy,
    ) -> Result<Option<(Self, VaultKeyPair)>, KekError> {
        let pair = VaultKeyPair::generate().map_err(|_| KekError::Crypto)?;
        let Some(sealed) = Self::seal_locally(disk, path, &pair, source, entropy)? else {
            return Ok(None);
        };
        sealed.write(disk)?;
        Ok(Some((sealed, pair)))
    }

    /// Seals a key pair under a local KEK, in memory. Returns `None` if the KEK is missing.
    pub fn seal_locally(
        disk: &dyn Disk,
        path: &Path,
        pair: &VaultKeyPair,
        source: &KekSource,
        entropy: &dyn Entropy,
    ) -> Result<Option<Self>, KekError> {
        let material = source.load(disk)?;
        let sealed = material.map(|material| Self::seal(path, pair, &material, entropy));
        sealed.transpose()
    }

    fn seal(
        path: &Path,
        pair: &VaultKeyPair,
        material: &KekMaterial,
        entropy: &dyn Entropy,
    ) -> Result<Self, KekError> {
        let salt = draw_bytes::<SALT_BYTES>(entropy);
        let (kek, check) = derive(material, material.passphrase, &salt)?;
        let sealed = kek.seal(&context(), pair.to_bytes().expose(), entropy);
        Ok(Self {
            path: path.to_owned(),
            cost: material.passphrase,
            salt: salt.to_vec(),
            check: check.to_vec(),
            public: pair.public_key().clone(),
            sealed: sealed.map_err(|_| KekError::Crypto)?,
            copies: Vec::new(),
            migration_at_ms: None,
            staged_in: None,
        })
    }

    /// Replaces the file atomically.
    pub fn write(&self, disk: &dyn Disk) -> Result<(), KekError> {
        let file = SealedFile {
            format: format_with(&self.copies),
            argon2id: self.cost,
            salt: hex::encode(&self.salt),
            check: hex::encode(&self.check),
            public: STANDARD.encode(self.public.as_bytes()),
            sealed: STANDARD.encode(&self.sealed),
            copies: self.copies.clone(),
            migration_at_ms: self.migration_at_ms,
            staged_in: self.staged_in.clone(),
        };
        let text = serde_json::to_vec_pretty(&file).map_err(|_| KekError::Crypto)?;
        disk.write_atomic(&self.path, &text, 0o600)
            .map_err(|source| KekError::Write {
                path: self.path.clone(),
                source,
            })
    }

    /// Returns the public key, which is available without the KEK.
    #[must_use]
    pub fn public_key(&self) -> &VaultPublicKey {
        &self.public
    }

    /// Decrypts the key pair with a local KEK. Returns `None` if the local KEK is missing or the KEK is protected by
    /// key services.
    ///
    /// # Errors
    /// [`KekError::WrongKey`] if the KEK is wrong, or [`KekError::DamagedKeyFile`] if the KEK is right but the file is
    /// corrupt.
    pub fn open(
        &self,
        disk: &dyn Disk,
        source: &KekSource,
    ) -> Result<Option<VaultKeyPair>, KekError> {
        if self.is_wrapped() {
            return Ok(None);
        }
        let material = source.load(disk)?;
        let pair = material.map(|material| self.open_with(&material));
        pair.transpose()
    }

    /// Decrypts the staged successor of this file, if there is one and `source` is its key.
    pub fn open_staged(&self, disk: &dyn Disk, source: &KekSource) -> Option<VaultKeyPair> {
        self.read_staged(disk)?.open(disk, source).ok()?
    }

    /// Ignores a staged file that is damaged, or left over from another vault.
    pub fn read_staged(&self, disk: &dyn Disk) -> Option<Self> {
        let staged = Self::read(disk, &staged_file(&self.path)).ok()?;
        staged.filter(|staged| staged.public == self.public)
    }

    /// Turns a staged file into the vault file, in memory.
    pub fn promote(self, vault_file: &Path) -> Self {
        Self {
            path: vault_file.to_owned(),
            migration_at_ms: None,
            staged_in: None,
            ..self
        }
    }

    pub fn has_same_kek(&self, other: &Self) -> bool {
        self.check == other.check
    }

    fn open_with(&self, material: &KekMaterial) -> Result<VaultKeyPair, KekError> {
        if material.passphrase.is_some() != self.cost.is_some() {
            return Err(KekError::SourceKindMismatch {
                path: self.path.clone(),
                sealed_kek_kind: if self.cost.is_some() {
                    "passphrase"
                } else {
                    "key file"
                },
                configured_kek_kind: material.kind(),
            });
        }
        let (kek, check) = derive(material, self.cost, &self.salt)?;
        if !SecretBytes::from(check.to_vec()).ct_eq(&self.check) {
            return Err(KekError::WrongKey {
                path: self.path.clone(),
            });
        }
        let damaged = || KekError::DamagedKeyFile {
            path: self.path.clone(),
        };
        let bytes = kek.open(&context(), &self.sealed).map_err(|_| damaged())?;
        let pair = VaultKeyPair::from_bytes(bytes.expose()).map_err(|_| damaged())?;
        if pair.public_key() != &self.public {
            return Err(damaged());
        }
        Ok(pair)
    }
}

impl fmt::Debug for SealedKeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SealedKeyPair")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

const fn format_with(copies: &[KekCopy]) -> u32 {
    if copies.is_empty() {
        FORMAT
    } else {
        FORMAT_WRAPPED
    }
}

fn context() -> SealContext<'static> {
    SealContext {
        cluster_id: &[],
        version: FORMAT,
        name: RECORD_NAME,
    }
}

/// Derives the KEK and a check value that identifies it without revealing it.
fn derive(
    material: &KekMaterial,
    cost: Option<PassphraseCost>,
    salt: &[u8],
) -> Result<(SealKey, [u8; KEY_BYTES]), KekError> {
    let mut stretched = Zeroizing::new([0; KEY_BYTES]);
    let secret = match cost {
        None => material.secret.expose(),
        Some(cost) => {
            let params = Params::new(cost.memory_kib, cost.passes, cost.lanes, Some(KEY_BYTES))
                .map_err(|_| KekError::Crypto)?;
            Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
                .hash_password_into(material.secret.expose(), salt, stretched.as_mut_slice())
                .map_err(|_| KekError::Crypto)?;
            stretched.as_slice()
        }
    };
    let prk = Salt::new(HKDF_SHA256, salt).extract(secret);
    let expand = |info: &[u8]| -> Result<Zeroizing<[u8; KEY_BYTES]>, KekError> {
        let mut out = Zeroizing::new([0; KEY_BYTES]);
        prk.expand(&[info], HKDF_SHA256)
            .and_then(|okm| okm.fill(out.as_mut_slice()))
            .map_err(|_| KekError::Crypto)?;
        Ok(out)
    };
    Ok((SealKey::new(*expand(KEK_INFO)?), *expand(CHECK_INFO)?))
}

#[cfg(test)]
mod tests;
