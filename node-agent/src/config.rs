//! The schema of the agent's configuration file.
//!
//! Unknown keys are errors. Only types are checked here; `checked` validates the values.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use mintmark_runtime::{
    config::{ConfigError, DurationText},
    disk::Disk,
    telemetry::LogFormat,
};
use serde::Deserialize;

use crate::attestation::registry::RawAttestation;

pub mod broker;
pub mod checked;
pub mod workload;

pub use self::checked::{
    AttestationEvidence, CacheKeyLocation, Config, ConfigFault, ConfigFaults, Limits,
};
use self::{
    broker::RawBroker,
    workload::{RawWorkload, present},
};

/// A failure to load the configuration.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file is unreadable or malformed.
    #[error("{}: cannot read the configuration", crate::code::AGENT_CONFIG_INVALID)]
    File(#[from] ConfigError),
    /// The file contains invalid values.
    #[error(transparent)]
    Faults(#[from] ConfigFaults),
}

/// Reads and checks a configuration file (TOML, or YAML by its extension).
///
/// # Errors
/// See [`LoadError`].
pub fn load(disk: &dyn Disk, path: &Path) -> Result<Config, LoadError> {
    completed(mintmark_runtime::config::load(disk, path)?)
}

/// Like [`load`], for content that was already read, for example from a pipe.
///
/// # Errors
/// See [`LoadError`].
pub fn parse(content: &[u8], path: &Path) -> Result<Config, LoadError> {
    completed(mintmark_runtime::config::parse_file_content(content, path)?)
}

fn completed(mut raw: RawConfig) -> Result<Config, LoadError> {
    raw.workload.read_environment(&environment);
    Ok(Config::check(raw, runtime_dir().as_deref())?)
}

/// The user's own tmpfs, if there is one.
#[must_use]
pub fn runtime_dir() -> Option<PathBuf> {
    environment("XDG_RUNTIME_DIR").map(PathBuf::from)
}

/// Returns an environment variable, unless it is unset or empty.
#[expect(
    clippy::disallowed_methods,
    reason = "the environment is read by config"
)]
fn environment(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// The configuration file of an agent.
#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawConfig {
    /// Name of the trust domain.
    pub trust_domain: Option<String>,
    /// `host:port` of the servers' API.
    pub server_addresses: Vec<String>,
    /// Directory for all persistent data except keys.
    pub data_dir: Option<PathBuf>,
    /// Directory for the agent's own key. Must be outside `data_dir`.
    pub keys_dir: Option<PathBuf>,
    /// Directory for the cache key, on tmpfs by default. `"off"` disables the disk cache.
    pub cache_key_dir: Option<PathBuf>,
    /// The Workload API's socket.
    pub socket_path: Option<PathBuf>,
    pub admin_socket_path: Option<PathBuf>,
    /// A join token. Prefer `join_token_file`.
    pub join_token: Option<String>,
    /// A file with a join token.
    pub join_token_file: Option<PathBuf>,
    /// How to attest without a join token.
    pub attestation: RawAttestation,
    /// The bootstrap trust bundle: a SPIFFE bundle document or PEM.
    pub trust_bundle_path: Option<PathBuf>,
    /// The pin of the trust-domain key, in hex, as in the join command.
    pub trust_domain_key: Option<String>,
    /// Address for `/live`, `/ready` and `/metrics`. Disabled if unset.
    pub probes_address: Option<String>,
    /// Time window for staggering pushes that do not contain a new SVID.
    pub push_splay: Option<DurationText>,
    /// Grace period for in-flight requests at shutdown.
    pub drain_grace: Option<DurationText>,
    /// Claims of foreign tokens that `ValidateJWTSVID` passes on.
    pub allowed_foreign_jwt_claims: Vec<String>,
    /// The Broker API. Disabled if unset.
    pub broker: Option<RawBroker>,
    pub limits: RawLimits,
    pub workload: RawWorkload,
    /// The CSI driver, which requires `workload.k8s`.
    #[serde(deserialize_with = "present")]
    pub csi: Option<RawCsi>,
    pub sds: RawSds,
    pub log: RawLog,
}

impl std::fmt::Debug for RawConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RawConfig")
            .field("trust_domain", &self.trust_domain)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawLimits {
    /// Maximum open streams per pod or user.
    pub streams_per_uid: Option<usize>,
    /// Connections to the public socket.
    pub connections: Option<usize>,
    /// Maximum connections per pod or user.
    pub connections_per_uid: Option<usize>,
    /// X.509-SVIDs cached without an open stream.
    pub x509_svids: Option<usize>,
    /// Cached JWT-SVIDs.
    pub jwt_svids: Option<usize>,
    /// New JWT-SVIDs per second, per pod or user.
    pub jwt_svids_per_second_per_uid: Option<u32>,
    /// Maximum open streams per broker.
    pub streams_per_broker: Option<usize>,
    /// Requests per second, per broker.
    pub requests_per_second_per_broker: Option<u32>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawCsi {
    /// The driver name that pods reference.
    pub driver: Option<String>,
    /// The kubelet's `--root-dir`.
    pub kubelet_dir: Option<PathBuf>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSds {
    /// Name of the first identity.
    pub default_svid_name: Option<String>,
    /// Resource name for the local trust domain's bundle.
    pub default_bundle_name: Option<String>,
    /// Resource name for the combination of all bundles.
    pub default_all_bundles_name: Option<String>,
    /// Never use Envoy's SPIFFE validator.
    pub disable_spiffe_cert_validation: Option<bool>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawLog {
    /// `text` or `json`.
    pub format: Option<LogFormat>,
    /// `info`, or `info,node_agent=debug`.
    pub filter: Option<String>,
}
