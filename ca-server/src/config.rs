//! The schema of the server's configuration file, in TOML or YAML. Unknown keys are errors.
//!
//! Values are not validated and defaults are not applied until [`RawConfig::check`] is called, which returns either a
//! [`Config`] or a list of all errors.

pub mod archive;
pub mod checked;
mod faults;
pub mod kubeconfigs;
pub mod limits;
pub mod openid;
mod raft_timing;
pub mod sinks;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mintmark_attestation::registry::RawAttestation;
use mintmark_federation::settings::RawFederation;
use mintmark_istio::settings::RawIstio;
use mintmark_key_services::KeyConfig;
use mintmark_kubernetes::publication::RawPublication;
use mintmark_kubernetes::settings::RawKubernetes;
use mintmark_runtime::disk::Disk;
use mintmark_upstreams::config::RawUpstream;
use serde::Deserialize;
use thiserror::Error;

use self::checked::EnvLookup;
pub use self::checked::{Config, JoinConfig, ListenConfig};
pub use self::faults::ConfigErrors;
use self::limits::RawLimits;
use self::openid::RawOpenId;
pub use self::sinks::{RawAudit, RawSinkFile};

/// A failure to load the configuration.
#[derive(Debug, Error)]
pub enum LoadError {
    /// The file is unreadable or has an unknown key.
    #[error(transparent)]
    File(#[from] mintmark_runtime::config::ConfigError),
    /// The file contains invalid values.
    #[error(transparent)]
    Values(#[from] ConfigErrors),
}

/// Reads and validates a configuration file.
///
/// # Errors
/// Returns a [`LoadError`] that lists all validation errors.
pub fn load(disk: &dyn Disk, path: &Path, environment: EnvLookup<'_>) -> Result<Config, LoadError> {
    Ok(load_raw(disk, path)?.check(environment)?)
}

/// Reads a configuration file without validating it. Other crates call this so that they do not compile the parser again.
///
/// # Errors
/// Fails if the file cannot be read or parsed.
pub fn load_raw(disk: &dyn Disk, path: &Path) -> Result<RawConfig, LoadError> {
    Ok(mintmark_runtime::config::load(disk, path)?)
}

/// Parses and validates the content of a configuration file that has already been read.
///
/// # Errors
/// As [`load`].
pub fn parse(content: &[u8], path: &Path, environment: EnvLookup<'_>) -> Result<Config, LoadError> {
    let raw: RawConfig = mintmark_runtime::config::parse_file_content(content, path)?;
    Ok(raw.check(environment)?)
}

/// The configuration file as written.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawConfig {
    /// Name of the trust domain, such as `example.org`.
    pub trust_domain: String,
    /// Directory for the replicated state.
    pub data_dir: PathBuf,
    /// Directory for the server's own keys; default: `keys` beside `data_dir`.
    pub keys_dir: Option<PathBuf>,
    /// Directory of custom detection rules, used in addition to the built-in ones.
    pub detections_dir: Option<PathBuf>,
    /// The server's display name; default: `server`.
    pub name: Option<String>,
    pub listen: RawListen,
    pub limits: RawLimits,
    /// OpenID discovery for external token verifiers.
    pub openid: RawOpenId,
    /// Source of the key-encryption key; default: a file in `keys_dir`.
    pub kek: RawKek,
    /// Initial TTLs of a new cluster.
    pub ttl: RawTtl,
    /// Other initial settings of a new cluster.
    pub settings: RawSettings,
    /// Join an existing cluster instead of creating one.
    pub join: Option<RawJoin>,
    /// Where the trust bundle is published.
    pub bundle: RawPublication,
    /// Audit log sinks.
    pub audit: RawAudit,
    /// The upstream authority.
    pub upstream: Option<RawUpstream>,
    /// Automatic backups.
    pub backup: Option<RawBackup>,
    /// Node attestation methods other than join tokens.
    pub attestation: RawAttestation,
    /// Operator sign-in.
    pub sign_in: RawSignIn,
    /// Federation with other trust domains.
    pub federation: RawFederation,
    /// Kubernetes integration.
    pub kubernetes: Option<RawKubernetes>,
    /// Istio's CA API.
    pub istio: Option<RawIstio>,
    pub raft: RawRaft,
    pub log: RawLog,
}

/// `[listen]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawListen {
    /// Server API, `host:port`; default `[::]:8081`.
    pub api: Option<String>,
    /// Address at which agents and other servers reach the API; default: `api`.
    pub advertise_api: Option<String>,
    /// Raft, `host:port`; default `[::]:8082`.
    pub peer: Option<String>,
    /// Address advertised to other servers; default: `peer`.
    pub advertise_peer: Option<String>,
    /// Admin socket; default: `private/admin.sock` in `data_dir`.
    pub admin_socket: Option<PathBuf>,
    /// Probes, metrics and the status page, `host:port`; default: off.
    pub http: Option<String>,
    /// Who may view the status page: `off`, `loopback` or `everyone`; default `loopback`.
    pub status_page: Option<String>,
    /// How much of the audit log `http` serves publicly: `off`, `hashes` or `everything`; default `hashes`.
    pub audit_tiles: Option<String>,
}

/// `[kek]`: at most one local source, and any number of key services
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawKek {
    /// File of 32 bytes, raw or hexadecimal.
    pub file: Option<PathBuf>,
    /// Name of a systemd credential with the same content.
    pub credential: Option<String>,
    /// Environment variable that holds a passphrase.
    pub passphrase_env: Option<String>,
    /// File that holds a passphrase.
    pub passphrase_file: Option<PathBuf>,
    /// Name of a systemd credential that holds a passphrase.
    pub passphrase_credential: Option<String>,
    /// Key or passphrase files that the operator confirms to be on persistent storage.
    pub durable_files: Vec<PathBuf>,
    /// Named keys, each of which wraps a copy of the KEK.
    pub services: BTreeMap<String, KeyConfig>,
}

/// `[ttl]`, durations such as `1h30m`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawTtl {
    /// Authorities; default 24h.
    pub ca: Option<String>,
    /// X.509-SVIDs; default 1h.
    pub x509_svid: Option<String>,
    /// JWT-SVIDs; default 5m.
    pub jwt_svid: Option<String>,
    /// TTL of agent SVIDs; default: same as `x509_svid`.
    pub agent_svid: Option<String>,
}

/// `[settings]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSettings {
    /// `off` or `hybrid`.
    pub pq: Option<String>,
    /// `iss` of JWT-SVIDs; default: none.
    pub jwt_issuer: Option<String>,
    /// Marks authorities as intended for development.
    pub development: bool,
}

/// `[join]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawJoin {
    /// API address of a member.
    pub address: String,
    pub token: Option<String>,
    /// File that holds the token.
    pub token_file: Option<PathBuf>,
    /// Hash of the trust-domain key, 64 hexadecimal digits.
    pub pin: String,
}

/// `[sign_in]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSignIn {
    /// Scopes requested from the identity provider; default: the required scopes that the provider supports.
    pub scopes: Option<Vec<String>>,
    /// Local port for the browser redirect; default: any free port.
    pub callback_port: Option<u16>,
}

/// `[raft]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawRaft {
    /// Log entries between two snapshots; default 10000.
    pub snapshot_entries: Option<u64>,
    /// Interval between the leader's heartbeats; default 100ms.
    pub heartbeat_interval: Option<String>,
    /// How long to wait without a heartbeat before starting an election, plus measured latency; default 600ms.
    pub election_timeout: Option<String>,
    /// How long a log write may take before the leader is replaced; default 3s.
    pub disk_stall_timeout: Option<String>,
}

/// `[backup]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawBackup {
    /// Directory for the backup files.
    pub dir: PathBuf,
    /// Interval between backups; default 1h.
    pub every: Option<String>,
    /// Number of backups to keep; default 48.
    pub keep: Option<usize>,
    /// The age public keys to encrypt for.
    pub recipients: Vec<String>,
}

/// `[log]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawLog {
    /// `error`, `warn`, `info`, `debug` or `trace`, or a filter; default `info`.
    pub level: Option<String>,
    /// `text` or `json`; default `text`.
    pub format: Option<String>,
}
