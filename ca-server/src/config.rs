//! The server's configuration as it is written: TOML or YAML, unknown keys refused.
//!
//! Always: nothing here is trusted or completed; [`RawConfig::check`] (in `checked`) turns it into a
//! [`Config`] or into the list of everything that is wrong with it.
//!
//! Not here: the meaning of a value.

pub mod audience;
pub mod checked;
mod faults;
pub mod limits;
pub mod openid;
mod raft_timing;
pub mod sinks;
pub mod web_certificate_files;

use std::path::{Path, PathBuf};

use mintmark_attestation::registry::RawAttestation;
use mintmark_runtime::disk::Disk;
use serde::Deserialize;
use thiserror::Error;

use self::checked::EnvLookup;
use self::limits::RawLimits;
use self::openid::RawOpenId;
use crate::federation::settings::RawFederation;
use crate::kubernetes::settings::RawKubernetes;
use crate::publication::RawPublication;

pub use self::checked::{BackupConfig, Config, JoinConfig, ListenConfig};
pub use self::faults::ConfigErrors;
pub use self::sinks::{RawAudit, RawSinkFile};

/// Why a configuration file cannot be used.
#[derive(Debug, Error)]
pub enum LoadError {
    /// It cannot be read, or has an unknown key.
    #[error(transparent)]
    File(#[from] mintmark_runtime::config::ConfigError),
    /// Its values cannot be used.
    #[error(transparent)]
    Values(#[from] ConfigErrors),
}

/// Reads and checks a configuration file.
///
/// # Errors
/// [`LoadError`], with every fault that there is.
// The parsers are generic and large. With `inline` they are compiled in the CLI, which is not optimised and so builds faster.
#[inline]
pub fn load(disk: &dyn Disk, path: &Path, environment: EnvLookup<'_>) -> Result<Config, LoadError> {
    let raw: RawConfig = mintmark_runtime::config::load(disk, path)?;
    Ok(raw.check(environment)?)
}

/// Checks the content of a configuration file that was read already.
///
/// # Errors
/// As [`load`].
#[inline]
pub fn parse(content: &[u8], path: &Path, environment: EnvLookup<'_>) -> Result<Config, LoadError> {
    let raw: RawConfig = mintmark_runtime::config::parse_file_content(content, path)?;
    Ok(raw.check(environment)?)
}

/// The file, field by field.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawConfig {
    /// Name of the trust domain, such as `example.org`.
    pub trust_domain: String,
    /// Where replicated state lives.
    pub data_dir: PathBuf,
    /// Where the server's own keys live; default: `keys` beside `data_dir`.
    pub keys_dir: Option<PathBuf>,
    /// Where detection rules of the site are, beside ours.
    pub detections_dir: Option<PathBuf>,
    /// What operators call this server; default: `server`.
    pub name: Option<String>,
    pub listen: RawListen,
    pub limits: RawLimits,
    /// Where services outside read how to verify tokens.
    pub openid: RawOpenId,
    /// Where the key-encryption key comes from; default: a file in `keys_dir`.
    pub kek: RawKek,
    /// Lifetimes that a new cluster begins with.
    pub ttl: RawTtl,
    /// Other settings that a new cluster begins with.
    pub settings: RawSettings,
    /// How to join a cluster instead of making one.
    pub join: Option<RawJoin>,
    /// Where the trust bundle is published.
    pub bundle: RawPublication,
    /// Where the audit log is copied to.
    pub audit: RawAudit,
    /// The authority above the cluster's own.
    pub upstream: Option<RawUpstream>,
    /// Backups that the server makes by itself.
    pub backup: Option<RawBackup>,
    /// How nodes attest, besides join tokens.
    pub attestation: RawAttestation,
    /// How people sign in.
    pub sign_in: RawSignIn,
    /// Other trust domains that workloads here and there can trust.
    pub federation: RawFederation,
    /// What the servers do in a Kubernetes cluster.
    pub kubernetes: Option<RawKubernetes>,
    pub raft: RawRaft,
    pub log: RawLog,
}

/// `[listen]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawListen {
    /// Server API, `host:port`; default `0.0.0.0:8081`.
    pub api: Option<String>,
    /// How agents and other servers reach the API; default: `api`.
    pub advertise_api: Option<String>,
    /// Raft, `host:port`; default `0.0.0.0:8082`.
    pub peer: Option<String>,
    /// How other servers reach it; default: `peer`.
    pub advertise_peer: Option<String>,
    /// Private Unix socket; default: `private/admin.sock` in `data_dir`.
    pub admin_socket: Option<PathBuf>,
    /// Probes, metrics and the status page, `host:port`; default: off.
    pub http: Option<String>,
    /// Who sees the status page: `off`, `loopback` or `everyone`; default `loopback`.
    pub status_page: Option<String>,
    /// How much of the audit log `http` shows to everybody: `off`, `hashes` or `everything`; default `hashes`.
    pub audit_tiles: Option<String>,
}

/// `[kek]`, one of the fields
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
    /// Agents' SVIDs; default: as `x509_svid`.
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
    /// Marks authorities as made for development.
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
    /// What the identity provider is asked for; default: what it offers of that which is needed.
    pub scopes: Option<Vec<String>>,
    /// Where browsers come back to on people's machines; default: any port that is free.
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
    /// Time without a heartbeat before an election, to which measured latency is added; default 600ms.
    pub election_timeout: Option<String>,
    /// How long a log write may take before the leader is replaced; default 3s.
    pub disk_stall_timeout: Option<String>,
}

/// `[upstream]`, one of the fields
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawUpstream {
    /// Files of the authority.
    pub disk: Option<RawDiskUpstream>,
    /// The cluster had one, and has none from now on.
    pub none: bool,
}

/// `[upstream.disk]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawDiskUpstream {
    /// PEM: its certificate, then those above it, the root last.
    pub certificate: PathBuf,
    /// PEM: its private key.
    pub key: PathBuf,
}

/// `[backup]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawBackup {
    /// Where the files go.
    pub dir: PathBuf,
    /// Time between two of them; default 1h.
    pub every: Option<String>,
    /// How many stay; default 48.
    pub keep: Option<usize>,
    /// Whom they are encrypted for: public keys of age.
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
