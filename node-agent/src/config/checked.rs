//! Validates the agent's configuration, reporting all errors at once.
//!
//! A [`Config`] is always valid, and never prints its secrets.

use std::{
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};

use mintmark_identity::{
    secret::SecretBytes, statement::TrustDomainKeyPin, trust_domain::TrustDomain,
};
use mintmark_k8s::KubernetesEndpoint;
use mintmark_runtime::{network::Address, rate::Rate, telemetry::LogFormat};

use super::RawConfig;
use crate::{
    attestation::registry::{AttestationMethod, RawAttestation},
    broker_api::permissions::BrokerOptions,
    code,
    csi::{CsiOptions, DEFAULT_DRIVER, DEFAULT_KUBELET_DIR},
    sds::secrets::SdsResourceNames,
    workload::registry::WorkloadOptions,
};

/// The evidence that an agent uses for node attestation.
#[derive(Clone, PartialEq, Eq)]
pub enum AttestationEvidence {
    /// No attestation evidence is configured, so the agent must already have an identity.
    None,
    JoinToken(String),
    /// A file that holds a join token, read when it is needed.
    JoinTokenFile(PathBuf),
    /// A method that supports re-attestation.
    Method(AttestationMethod),
}

impl fmt::Debug for AttestationEvidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "None",
            Self::JoinToken(_) => "JoinToken(..)",
            Self::JoinTokenFile(_) => "JoinTokenFile(..)",
            Self::Method(method) => return method.fmt(f),
        })
    }
}

/// The location of the sealed cache's key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CacheKeyLocation {
    /// No disk cache. SVIDs are issued again after a restart.
    Off,
    Directory(PathBuf),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum open streams per pod or user.
    pub streams_per_uid: usize,
    /// Connections to the public socket.
    pub connections: usize,
    /// Maximum connections per pod or user.
    pub connections_per_uid: usize,
    /// X.509-SVIDs cached without an open stream.
    pub x509_svids: usize,
    /// Cached JWT-SVIDs.
    pub jwt_svids: usize,
    /// New JWT-SVIDs per second, per pod or user.
    pub jwt_svids_per_second_per_uid: u32,
    /// Maximum open streams per broker.
    pub streams_per_broker: usize,
    /// Requests per second, per broker.
    pub requests_per_second_per_broker: u32,
}

/// Maximum length of a CSI driver name.
const DRIVER_NAME_MAX: usize = 63;
/// Burst size for new tokens, expressed in seconds' worth of the sustained rate.
const NEW_TOKENS_BURST: u32 = 100;
/// Burst size for broker requests, expressed in seconds' worth of the sustained rate. At startup, a broker makes
/// requests for every workload on the node.
const BROKER_REQUESTS_BURST: u32 = 20;

impl Limits {
    /// Returns the per-user rate limit for new tokens.
    #[must_use]
    pub fn jwt_svid_issuance_rate(&self) -> Rate {
        let per_second = self.jwt_svids_per_second_per_uid;
        Rate {
            burst: per_second.saturating_mul(NEW_TOKENS_BURST).max(1),
            per_second,
        }
    }

    /// Returns the per-broker request rate limit.
    #[must_use]
    pub fn broker_request_rate(&self) -> Rate {
        let per_second = self.requests_per_second_per_broker;
        Rate {
            burst: per_second.saturating_mul(BROKER_REQUESTS_BURST).max(1),
            per_second,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            streams_per_uid: 1_024,
            connections: 16_384,
            connections_per_uid: 1_024,
            x509_svids: 1_000,
            jwt_svids: 1_000,
            jwt_svids_per_second_per_uid: 5,
            streams_per_broker: 4_096,
            requests_per_second_per_broker: 50,
        }
    }
}

/// A validated agent configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    pub trust_domain: TrustDomain,
    /// The servers' API.
    pub server_addresses: Vec<Address>,
    /// Directory for all persistent data except keys.
    pub data_dir: PathBuf,
    /// Directory for the agent's own key.
    pub keys_dir: PathBuf,
    pub cache_key: CacheKeyLocation,
    /// The Workload API's socket.
    pub socket_path: PathBuf,
    pub admin_socket_path: PathBuf,
    pub evidence: AttestationEvidence,
    /// The bootstrap trust bundle.
    pub trust_bundle_path: Option<PathBuf>,
    /// The pin of the trust-domain key.
    pub trust_domain_key: Option<TrustDomainKeyPin>,
    /// Where `/live`, `/ready` and `/metrics` are served.
    pub probes_address: Option<Address>,
    /// Time window for staggering pushes that do not contain a new SVID.
    pub push_splay: Duration,
    /// Grace period for in-flight requests at shutdown.
    pub drain_grace: Duration,
    /// Claims of foreign tokens that `ValidateJWTSVID` passes on.
    pub allowed_foreign_jwt_claims: Vec<String>,
    /// The socket for brokers.
    pub broker: Option<BrokerOptions>,
    pub limits: Limits,
    pub workload: WorkloadOptions,
    /// The CSI driver that mounts sockets into pods.
    pub csi: Option<CsiOptions>,
    pub sds: SdsResourceNames,
    pub log_format: LogFormat,
    pub log_filter: String,
}

impl Config {
    /// Creates a default configuration with data, keys and sockets under `dir`, for applications that embed an agent.
    #[must_use]
    pub fn in_dir(trust_domain: TrustDomain, server_addresses: Vec<Address>, dir: &Path) -> Self {
        Self {
            trust_domain,
            server_addresses,
            data_dir: dir.join("data"),
            keys_dir: dir.join("keys"),
            cache_key: CacheKeyLocation::Directory(dir.join("keys")),
            socket_path: dir.join("public").join("api.sock"),
            admin_socket_path: dir.join("private").join("admin.sock"),
            evidence: AttestationEvidence::None,
            trust_bundle_path: None,
            trust_domain_key: None,
            probes_address: None,
            push_splay: Duration::from_millis(50),
            drain_grace: Duration::from_secs(5),
            allowed_foreign_jwt_claims: Vec::new(),
            broker: None,
            limits: Limits::default(),
            workload: WorkloadOptions::default(),
            csi: None,
            sds: SdsResourceNames::default(),
            log_format: LogFormat::default(),
            log_filter: "info".to_owned(),
        }
    }

    /// Validates a configuration. `runtime_dir` is `XDG_RUNTIME_DIR`, which is the default location for the cache key
    /// because it is cleared on reboot.
    ///
    /// # Errors
    /// Returns all validation errors.
    pub fn check(raw: RawConfig, runtime_dir: Option<&Path>) -> Result<Self, ConfigFaults> {
        let mut faults = FaultCollector::default();
        let trust_domain = match raw
            .trust_domain
            .as_deref()
            .map(TrustDomain::from_id_or_name)
        {
            Some(Ok(domain)) => Some(domain),
            Some(Err(error)) => faults.none("trust_domain", &error.to_string()),
            None => faults.none("trust_domain", "must be set"),
        };
        let servers = faults.addresses("server_addresses", &raw.server_addresses);
        if servers.is_empty() {
            faults.add("server_addresses", "at least one server is required");
        }
        let data_dir = faults.path("data_dir", raw.data_dir.as_ref());
        let keys_dir = faults.path("keys_dir", raw.keys_dir.as_ref());
        if keys_dir.starts_with(&data_dir) && !data_dir.as_os_str().is_empty() {
            faults.add(
                "keys_dir",
                "must not be inside data_dir, so that a copy of the data contains no keys",
            );
        }
        let socket_path = faults.path("socket_path", raw.socket_path.as_ref());
        let admin_socket_path = faults.path("admin_socket_path", raw.admin_socket_path.as_ref());
        if socket_path == admin_socket_path && !socket_path.as_os_str().is_empty() {
            faults.add("admin_socket_path", "must differ from socket_path");
        }
        let evidence = faults.evidence(raw.join_token, raw.join_token_file, raw.attestation);
        let trust_domain_key = raw
            .trust_domain_key
            .as_deref()
            .and_then(|text| faults.pin(text));
        let probes = raw.probes_address.into_iter().collect::<Vec<_>>();
        let probes_address = faults
            .addresses("probes_address", &probes)
            .into_iter()
            .next();
        let workload = raw.workload.check(&mut faults);
        let broker = raw
            .broker
            .map(|broker| broker.check(trust_domain.as_ref(), &mut faults));
        if let Some(broker) = &broker
            && broker.socket_path.parent() == socket_path.parent()
        {
            faults.add(
                "broker.socket_path",
                "must not be in the same directory as socket_path, which all users can access",
            );
        }
        let csi = raw
            .csi
            .and_then(|csi| faults.csi(csi, workload.k8s.as_ref()));
        let Some(trust_domain) = trust_domain.filter(|_| faults.0.is_empty()) else {
            return Err(ConfigFaults(faults.0));
        };
        let defaults = Self::in_dir(trust_domain, servers, Path::new("/"));
        Ok(Self {
            cache_key: cache_key(raw.cache_key_dir, runtime_dir),
            data_dir,
            keys_dir,
            socket_path,
            admin_socket_path,
            evidence,
            trust_bundle_path: raw.trust_bundle_path,
            trust_domain_key,
            probes_address,
            push_splay: raw.push_splay.map_or(defaults.push_splay, |text| text.0),
            drain_grace: raw.drain_grace.map_or(defaults.drain_grace, |text| text.0),
            allowed_foreign_jwt_claims: raw.allowed_foreign_jwt_claims,
            broker,
            limits: limits(&raw.limits),
            workload,
            csi,
            sds: names(raw.sds),
            log_format: raw.log.format.unwrap_or_default(),
            log_filter: raw.log.filter.unwrap_or(defaults.log_filter),
            trust_domain: defaults.trust_domain,
            server_addresses: defaults.server_addresses,
        })
    }
}

fn cache_key(given: Option<PathBuf>, runtime_dir: Option<&Path>) -> CacheKeyLocation {
    match given {
        Some(off) if off.as_os_str() == "off" => CacheKeyLocation::Off,
        Some(path) => CacheKeyLocation::Directory(path),
        None => CacheKeyLocation::Directory(
            runtime_dir
                .unwrap_or(Path::new("/run"))
                .join("mintmark-agent"),
        ),
    }
}

fn limits(raw: &super::RawLimits) -> Limits {
    let defaults = Limits::default();
    Limits {
        streams_per_uid: raw.streams_per_uid.unwrap_or(defaults.streams_per_uid),
        connections: raw.connections.unwrap_or(defaults.connections),
        connections_per_uid: raw
            .connections_per_uid
            .unwrap_or(defaults.connections_per_uid),
        x509_svids: raw.x509_svids.unwrap_or(defaults.x509_svids),
        jwt_svids: raw.jwt_svids.unwrap_or(defaults.jwt_svids),
        jwt_svids_per_second_per_uid: raw
            .jwt_svids_per_second_per_uid
            .unwrap_or(defaults.jwt_svids_per_second_per_uid),
        streams_per_broker: raw
            .streams_per_broker
            .unwrap_or(defaults.streams_per_broker),
        requests_per_second_per_broker: raw
            .requests_per_second_per_broker
            .unwrap_or(defaults.requests_per_second_per_broker),
    }
}

fn names(raw: super::RawSds) -> SdsResourceNames {
    let defaults = SdsResourceNames::default();
    SdsResourceNames {
        svid: raw.default_svid_name.unwrap_or(defaults.svid),
        bundle: raw.default_bundle_name.unwrap_or(defaults.bundle),
        all_bundles: raw.default_all_bundles_name.unwrap_or(defaults.all_bundles),
        disable_spiffe_validator: raw.disable_spiffe_cert_validation.unwrap_or(false),
    }
}

/// A validation error for one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigFault {
    pub key: &'static str,
    pub problem: String,
}

/// All validation errors of a configuration.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct ConfigFaults(pub Vec<ConfigFault>);

impl fmt::Display for ConfigFaults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: invalid configuration", code::AGENT_CONFIG_INVALID)?;
        for fault in &self.0 {
            write!(f, "\n  {}: {}", fault.key, fault.problem)?;
        }
        Ok(())
    }
}

#[derive(Default)]
pub(super) struct FaultCollector(pub(super) Vec<ConfigFault>);

impl FaultCollector {
    pub(super) fn add(&mut self, key: &'static str, problem: &str) {
        self.0.push(ConfigFault {
            key,
            problem: problem.to_owned(),
        });
    }

    fn none<T>(&mut self, key: &'static str, problem: &str) -> Option<T> {
        self.add(key, problem);
        None
    }

    pub(super) fn path(&mut self, key: &'static str, configured_path: Option<&PathBuf>) -> PathBuf {
        match configured_path {
            Some(path) if !path.as_os_str().is_empty() => return path.clone(),
            Some(_) => self.add(key, "must not be empty"),
            None => self.add(key, "must be set"),
        }
        PathBuf::new()
    }

    pub(super) fn addresses(
        &mut self,
        key: &'static str,
        configured_addresses: &[String],
    ) -> Vec<Address> {
        let mut addresses = Vec::new();
        for text in configured_addresses {
            match Address::parse(text) {
                Ok(address) => addresses.push(address),
                Err(error) => self.add(key, &format!("{text:?}: {error}")),
            }
        }
        addresses
    }

    fn csi(
        &mut self,
        raw: super::RawCsi,
        kubelet: Option<&KubernetesEndpoint>,
    ) -> Option<CsiOptions> {
        let Some(kubelet) = kubelet else {
            return self.none("csi", "requires workload.k8s to identify pods");
        };
        let driver = raw.driver.unwrap_or_else(|| DEFAULT_DRIVER.to_owned());
        let is_inner = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.');
        let ends = |c: char| c.is_ascii_alphanumeric();
        let is_name = driver.len() <= DRIVER_NAME_MAX && driver.bytes().all(is_inner);
        if !(is_name && driver.starts_with(ends) && driver.ends_with(ends)) {
            self.add("csi.driver", "must be the name of a CSIDriver object");
        }
        let kubelet_dir = raw.kubelet_dir;
        let kubelet_dir = kubelet_dir.unwrap_or_else(|| DEFAULT_KUBELET_DIR.into());
        if !kubelet_dir.is_absolute() {
            self.add("csi.kubelet_dir", "must be an absolute path");
        }
        Some(CsiOptions {
            driver,
            node: kubelet.address.host().to_owned(),
            kubelet_dir,
        })
    }

    fn evidence(
        &mut self,
        token: Option<String>,
        file: Option<PathBuf>,
        attestation: RawAttestation,
    ) -> AttestationEvidence {
        match attestation.check() {
            Ok(None) => {}
            Ok(Some(method)) if token.is_none() && file.is_none() => {
                return AttestationEvidence::Method(method);
            }
            Ok(Some(_)) => self.add("attestation", "cannot be combined with a join token"),
            Err((key, problem)) => self.add(key, problem),
        }
        match (token, file) {
            (Some(_), Some(_)) => {
                self.add(
                    "join_token",
                    "set either join_token or join_token_file, not both",
                );
                AttestationEvidence::None
            }
            (Some(token), None) if token.trim().is_empty() => {
                self.add("join_token", "must not be empty");
                AttestationEvidence::None
            }
            (Some(token), None) => AttestationEvidence::JoinToken(token.trim().to_owned()),
            (None, Some(file)) => AttestationEvidence::JoinTokenFile(file),
            (None, None) => AttestationEvidence::None,
        }
    }

    fn pin(&mut self, text: &str) -> Option<TrustDomainKeyPin> {
        let text = text.strip_prefix("sha256:").unwrap_or(text);
        match hex::decode(text)
            .ok()
            .and_then(|bytes| TrustDomainKeyPin::try_from(bytes).ok())
        {
            Some(pin) => Some(pin),
            None => self.none("trust_domain_key", "must be 64 hexadecimal digits"),
        }
    }
}

impl AttestationEvidence {
    /// Returns the configuration key of this evidence.
    #[must_use]
    pub const fn key(&self) -> &'static str {
        match self {
            Self::Method(_) => "attestation",
            Self::None | Self::JoinToken(_) | Self::JoinTokenFile(_) => "join_token",
        }
    }

    /// Returns the join token, if there is one.
    ///
    /// # Errors
    /// Fails if the token file cannot be read.
    pub fn token(
        &self,
        disk: &dyn mintmark_runtime::disk::Disk,
    ) -> std::io::Result<Option<SecretBytes>> {
        let trimmed = |bytes: &[u8]| {
            let token = bytes.trim_ascii().to_vec();
            (!token.is_empty()).then(|| SecretBytes::new(token))
        };
        match self {
            Self::None | Self::Method(_) => Ok(None),
            Self::JoinToken(token) => Ok(trimmed(token.as_bytes())),
            Self::JoinTokenFile(path) => {
                let token = SecretBytes::new(disk.read(path)?);
                disk.warn_if_exposed(path);
                Ok(trimmed(token.expose()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use mintmark_runtime::config::{ConfigFormat, parse};

    fn read(text: &str) -> RawConfig {
        parse(text, ConfigFormat::Toml, Path::new("agent.toml")).unwrap()
    }

    const GOOD: &str = r#"
        trust_domain = "example.org"
        server_addresses = ["127.0.0.1:8081"]
        data_dir = "/d/data"
        keys_dir = "/d/keys"
        socket_path = "/d/api.sock"
        admin_socket_path = "/d/admin.sock"
    "#;

    #[test]
    fn the_smallest_file_gets_defaults() {
        let config = Config::check(read(GOOD), Some(Path::new("/run/user/7"))).unwrap();
        assert_eq!(
            config.cache_key,
            CacheKeyLocation::Directory("/run/user/7/mintmark-agent".into())
        );
        assert_eq!(config.evidence, AttestationEvidence::None);
        assert_eq!(config.limits, Limits::default());
        let without = Config::check(read(GOOD), None).unwrap();
        assert_eq!(
            without.cache_key,
            CacheKeyLocation::Directory("/run/mintmark-agent".into())
        );
        let off = Config::check(read(&format!("cache_key_dir = \"off\"\n{GOOD}")), None).unwrap();
        assert_eq!(off.cache_key, CacheKeyLocation::Off);
        assert_eq!(config.workload, WorkloadOptions::default());
    }

    #[test]
    fn all_faults_are_reported_at_once_with_their_keys() {
        let text = r#"
            trust_domain = "Example.org"
            server_addresses = ["nowhere"]
            data_dir = "/d"
            keys_dir = "/d/keys"
            socket_path = "/s"
            admin_socket_path = "/s"
            join_token = "a"
            join_token_file = "/b"
            trust_domain_key = "12"
            probes_address = "x"
        "#;
        let faults = Config::check(read(text), None).unwrap_err();
        let keys: Vec<&str> = faults.0.iter().map(|fault| fault.key).collect();
        let expected = [
            "trust_domain",
            "server_addresses",
            "server_addresses",
            "keys_dir",
            "admin_socket_path",
            "join_token",
            "trust_domain_key",
            "probes_address",
        ];
        assert_eq!(keys, expected);
        assert!(faults.to_string().starts_with("MM-2020: "));
        let empty = Config::check(RawConfig::default(), None).unwrap_err();
        assert_eq!(empty.0.len(), 6);
    }

    const BROKER: &str = r#"
        [broker]
        socket_path = "/d/broker/broker.sock"
        [[broker.clients]]
        spiffe_id = "spiffe://example.org/ztunnel"
        workloads = ["/ns/shop"]
        references = ["pod"]
    "#;

    #[test]
    fn bre_n2_bra_n5_there_is_no_broker_without_its_section_and_none_that_may_do_nothing() {
        let check = |text: &str| Config::check(read(text), None);
        assert_eq!(check(GOOD).unwrap().broker, None);
        let config = format!("{GOOD}{BROKER}");
        let brokers = check(&config).unwrap().broker.unwrap().brokers;
        assert_eq!(brokers.len(), 1);
        let (head, _) = config.split_once("[[").unwrap();
        let cases = [
            (head.to_owned(), "at least one broker"),
            (config.replace("[\"/ns/shop\"]", "[]"), "workloads"),
            (config.replace("[\"pod\"]", "[]"), "references"),
            (config.replace("/ns/shop", "/spire/agent"), "/spire"),
            (
                config.replace("example.org/z", "partner.test/z"),
                "own trust domain",
            ),
            (
                config.replace("/broker/broker.sock", "/broker.sock"),
                "same directory",
            ),
        ];
        for (text, expected) in cases {
            let faults = check(&text).unwrap_err().to_string();
            assert!(faults.contains(expected), "{faults}");
        }
        let twice = config
            .split_once("[[")
            .map(|(_, client)| format!("{config}[[{client}"));
        let faults = check(&twice.unwrap()).unwrap_err().to_string();
        assert!(faults.contains("listed twice"), "{faults}");
    }

    #[test]
    fn a_section_for_volumes_is_enough_if_pods_are_known() {
        let check = |more: &str| Config::check(read(&format!("{GOOD}{more}")), None);
        assert_eq!(check("").unwrap().csi, None);
        let csi = check("workload.k8s = {}\ncsi = {}").unwrap().csi.unwrap();
        let socket = "/var/lib/kubelet/plugins_registry/csi.spiffe.io-reg.sock";
        assert_eq!(csi.socket_path(), Path::new(socket));
        for (wrong, key) in [
            ("csi = {}", "csi"),
            ("workload.k8s = {}\ncsi.driver = \"../x\"", "csi.driver"),
            ("workload.k8s = {}\ncsi.driver = \"\"", "csi.driver"),
            (
                "workload.k8s = {}\ncsi.kubelet_dir = \"x\"",
                "csi.kubelet_dir",
            ),
        ] {
            assert_eq!(check(wrong).unwrap_err().0[0].key, key, "{wrong}");
        }
    }

    #[test]
    fn tokens_are_not_printed() {
        let mut config = Config::check(read(GOOD), None).unwrap();
        config.evidence = AttestationEvidence::JoinToken("secret-token".to_owned());
        assert!(!format!("{config:?}").contains("secret-token"));
        let raw = RawConfig {
            join_token: Some("secret-token".to_owned()),
            ..read(GOOD)
        };
        assert!(!format!("{raw:?}").contains("secret-token"));
    }

    #[test]
    fn a_pin_may_name_its_hash() {
        let pin = "ab".repeat(32);
        let text = format!("trust_domain_key = \"sha256:{pin}\"\n{GOOD}");
        let config = Config::check(read(&text), None).unwrap();
        assert_eq!(config.trust_domain_key, Some([0xab; 32]));
    }
}
