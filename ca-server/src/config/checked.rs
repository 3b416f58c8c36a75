//! Validates the server's configuration.
//!
//! All errors in a [`RawConfig`] are reported together, each with its key, and nothing is corrected silently. Files and
//! ports are checked later, at startup.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use ca_server_api::SignInSettings;
pub use ca_server_api::cluster::settings::check_issuer;
use mintmark_archive::ArchiveConfig;
use mintmark_attestation::registry::AttestationSettings;
use mintmark_attestation::server_pod::ServerPodVerifier;
use mintmark_audit::web::ServedTiles;
use mintmark_backup::age::check_not_mixed;
use mintmark_backup::schedule::BackupConfig;
use mintmark_consensus::RaftTiming;
use mintmark_federation::settings::FederationSettings;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::{RequestedTtls, TtlPolicy};
use mintmark_istio::settings::IstioSettings;
use mintmark_key_services::{KeyConfig, KeyContext};
use mintmark_kubernetes::publication::BundlePublication;
use mintmark_kubernetes::settings::KubernetesSettings;
use mintmark_pages::StatusPageAudience;
use mintmark_proto::header::DEFAULT_API_PORT;
use mintmark_proto::mintmark::state::v1::PqMode;
use mintmark_runtime::config::DurationText;
use mintmark_runtime::environment::Environment;
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use mintmark_runtime::telemetry::LogFormat;
use mintmark_signer::authority::upstream::UpstreamSetting;
use mintmark_signer::kek::{
    KEK_SERVICES_MAX, KekServices, KekSettings, KekSource, PassphraseCost, PassphraseSource,
};
use mintmark_state::BACKUP_RECIPIENTS_MAX;
use mintmark_upstreams::config::UpstreamConfig;

use super::faults::{ConfigErrors, ConfigFaultCollector};
use super::limits::Limits;
use super::openid::OpenIdListener;
use super::sinks::SinkConfig;
use super::{LoadError, RawBackup, RawConfig, RawJoin, RawKek, RawSignIn};

/// Default port for server-to-server traffic.
pub const DEFAULT_PEER_PORT: u16 = 8082;
pub const DEFAULT_SERVER_NAME: &str = "server";
/// Maximum length of a server name, which appears in tables.
const NAME_MAX: usize = 64;
/// Default number of log entries between snapshots.
pub const DEFAULT_SNAPSHOT_ENTRIES: u64 = 10_000;
/// A lower value would trigger a snapshot on nearly every command.
const SNAPSHOT_ENTRIES_MIN: u64 = 20;
/// Default backup interval. Authorities are prepared hours before they become active, so each backup contains every
/// authority that will be active before the next backup.
const BACKUP_EVERY: Duration = Duration::from_secs(3600);
/// A shorter interval would keep the server copying its data continuously.
const BACKUP_EVERY_MIN: Duration = Duration::from_secs(10);
/// Default number of backups to keep.
const BACKUPS_KEPT: usize = 48;

/// A validated server configuration.
#[derive(Debug, Clone)]
pub struct Config {
    pub trust_domain: TrustDomain,
    /// The server's display name.
    pub name: String,
    /// Directory for the replicated state.
    pub data_dir: PathBuf,
    /// Directory for the server's own keys, outside `data_dir`.
    pub keys_dir: PathBuf,
    /// Directory of custom detection rules.
    pub detections_dir: Option<PathBuf>,
    pub listen: ListenConfig,
    pub limits: Limits,
    /// OpenID discovery for external token verifiers.
    pub openid: Option<OpenIdListener>,
    pub kek: KekSource,
    pub kek_durable_files: Vec<PathBuf>,
    /// Named keys, each of which wraps a copy of the KEK.
    pub kek_services: BTreeMap<String, KeyConfig>,
    /// The configured TTLs, checked for consistency.
    pub ttl: RequestedTtls,
    /// The hybrid signature mode, if configured.
    pub pq: Option<PqMode>,
    /// `iss` of JWT-SVIDs, if configured.
    pub jwt_issuer: Option<String>,
    /// Whether a new cluster is marked as a development cluster.
    pub development: bool,
    /// Join an existing cluster instead of creating one.
    pub join: Option<JoinConfig>,
    /// Where the trust bundle is published.
    pub publication: BundlePublication,
    /// Audit log sinks.
    pub sinks: Vec<SinkConfig>,
    pub audit_archive: Option<ArchiveConfig>,
    pub upstream: UpstreamConfig,
    /// Automatic backups.
    pub backup: Option<BackupConfig>,
    /// Node attestation methods other than join tokens.
    pub attestation: AttestationSettings,
    pub sign_in: SignInSettings,
    pub federation: FederationSettings,
    pub kubernetes: Option<KubernetesSettings>,
    pub istio: Option<IstioSettings>,
    /// Log entries between two snapshots.
    pub snapshot_entries: u64,
    /// Failure detection between servers.
    pub raft_timing: RaftTiming,
    /// The log filter.
    pub log_level: String,
    pub log_format: LogFormat,
    /// The configuration file, which is reread during a KEK migration.
    pub file: Option<PathBuf>,
    /// The source of the key services' credentials. Empty unless the configuration was loaded from a file.
    pub environment: Environment,
}

#[derive(Debug, Clone)]
pub struct ListenConfig {
    /// Server API address. Port 0 selects a free port.
    pub api: Address,
    /// Advertised API address, or `None` to use the bind address.
    pub advertise_api: Option<Address>,
    /// Raft address. Port 0 selects a free port.
    pub peer: Address,
    /// Advertised peer address, or `None` to use the bind address.
    pub advertise_peer: Option<Address>,
    pub admin_socket: PathBuf,
    /// Probes, metrics and the status page.
    pub http: Option<Address>,
    /// Who may view the status page.
    pub status_page: StatusPageAudience,
    /// How much of the audit log is public.
    pub audit_tiles: ServedTiles,
}

/// How to join a cluster.
#[derive(Debug, Clone)]
pub struct JoinConfig {
    /// API address of a member.
    pub address: Address,
    pub token: JoinSecret,
    /// Hash of the trust-domain key.
    pub pin: [u8; 32],
}

/// The source of a joining server's token.
#[derive(Debug, Clone)]
pub enum JoinSecret {
    /// The token itself.
    Value(SecretBytes),
    File(PathBuf),
    /// A file containing the token of the server's Kubernetes pod.
    PodToken(PathBuf),
}

impl Config {
    /// Whether the server finds its cluster through Kubernetes.
    pub(crate) fn runs_in_stateful_set(&self) -> bool {
        self.kubernetes
            .as_ref()
            .is_some_and(|one| one.servers.is_some())
    }

    /// Returns the verifier for pods that request to join as servers, if this feature is enabled.
    #[must_use]
    pub fn server_pod_verifier(&self, host: &Host) -> Option<ServerPodVerifier> {
        self.kubernetes.as_ref()?.server_pod_verifier(host)
    }

    #[must_use]
    pub fn upstream(&self, host: &Host) -> UpstreamSetting {
        self.upstream.open(&self.key_context(host))
    }

    #[must_use]
    pub fn key_context(&self, host: &Host) -> KeyContext {
        KeyContext {
            host: host.clone(),
            environment: self.environment.clone(),
            state_dir: self.keys_dir.clone(),
        }
    }

    /// Creates the key service clients without contacting the services.
    ///
    /// # Errors
    /// If a table under `kek.services` is invalid.
    pub fn kek_settings(&self, host: &Host) -> Result<KekSettings, LoadError> {
        let (context, mut faults) = (self.key_context(host), ConfigFaultCollector::default());
        let mut services = KekServices::new();
        for (name, key) in &self.kek_services {
            let opened = key.open(&context);
            let opened = opened.map_err(|error| format!("{name}: {}", error.detail));
            if let Some(service) = faults.ok_or_add("kek.services", opened) {
                services.insert(name.clone(), service);
            }
        }
        if !faults.is_empty() {
            return Err(ConfigErrors::from(faults).into());
        }
        Ok(KekSettings {
            local: self.kek.clone(),
            services,
            durable_files: self.kek_durable_files.clone(),
            tables: self.kek_services.clone(),
            credentials_dir: self
                .environment
                .get("CREDENTIALS_DIRECTORY")
                .map(PathBuf::from),
        })
    }
}

/// Looks up an environment variable.
pub type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

impl RawConfig {
    /// Validates every value.
    ///
    /// # Errors
    /// Returns all errors together.
    pub fn check(&self, environment: EnvLookup<'_>) -> Result<Config, ConfigErrors> {
        let mut faults = ConfigFaultCollector::default();
        let trust_domain = faults.ok_or_add(
            "trust_domain",
            TrustDomain::from_id_or_name(&self.trust_domain),
        );
        if self.data_dir.as_os_str().is_empty() {
            let problem = "is required: the directory of the replicated state";
            faults.add("data_dir", problem);
        }
        let keys_dir = self.check_keys_dir(&mut faults);
        let listen = self.check_listen(&mut faults);
        let limits = self.limits.check(&mut faults);
        let openid = self.openid.check(&mut faults);
        let kek = check_kek(&self.kek, &keys_dir, environment, &mut faults);
        let ttl = self.check_ttl(&mut faults);
        let join = self.join.as_ref();
        let join = join.and_then(|join| check_join(join, &mut faults));
        let (name, jwt_issuer) = self.check_texts(&mut faults);
        let mut publication = self
            .bundle
            .check(&mut |key, problem| faults.add(key, problem));
        let sinks = self.audit.check(&mut faults);
        let audit_archive = self.audit.check_archive(&self.data_dir, &mut faults);
        let upstream = self.upstream.as_ref();
        let upstream = upstream.map(|raw| raw.check(&mut |key, problem| faults.add(key, problem)));
        let pq = self.check_pq(&mut faults);
        let backup = self.backup.as_ref();
        let backup = backup.and_then(|backup| check_backup(backup, &mut faults));
        let mut attestation = self
            .attestation
            .check(&mut |key, problem| faults.add(key, problem));
        let sign_in = check_sign_in(&self.sign_in, &mut faults);
        let federation = self
            .federation
            .check(&mut |key, problem| faults.add(key, problem));
        let kubernetes = self.check_kubernetes(&mut attestation, &mut publication, &mut faults);
        let istio = self.istio.as_ref();
        let istio = istio.map(|raw| raw.check(&mut |key, problem| faults.add(key, problem)));
        let log_format = self.check_log_format(&mut faults);
        let snapshot_entries = self.check_snapshot_entries(&mut faults);
        let raft_timing = super::raft_timing::check(&self.raft, &mut faults);
        match (trust_domain, listen, log_format) {
            (Some(trust_domain), Some(listen), Some(log_format)) if faults.is_empty() => {
                Ok(Config {
                    trust_domain,
                    name,
                    data_dir: self.data_dir.clone(),
                    keys_dir,
                    detections_dir: self.detections_dir.clone(),
                    listen,
                    limits,
                    openid,
                    kek,
                    kek_durable_files: self.kek.durable_files.clone(),
                    kek_services: self.kek.services.clone(),
                    ttl,
                    pq,
                    jwt_issuer,
                    development: self.settings.development,
                    join,
                    publication,
                    sinks,
                    audit_archive,
                    upstream: upstream.unwrap_or_default(),
                    backup,
                    attestation,
                    sign_in,
                    federation,
                    kubernetes,
                    istio,
                    snapshot_entries,
                    raft_timing,
                    log_level: self.log.level.clone().unwrap_or_else(|| "info".to_owned()),
                    log_format,
                    file: None,
                    environment: Environment::default(),
                })
            }
            _ => Err(faults.into()),
        }
    }

    /// Also applies `kubernetes.allow_exec` to the kubeconfigs of the other sections.
    fn check_kubernetes(
        &self,
        attestation: &mut AttestationSettings,
        publication: &mut BundlePublication,
        faults: &mut ConfigFaultCollector,
    ) -> Option<KubernetesSettings> {
        let raw = self.kubernetes.as_ref()?;
        let kubernetes = raw.check(&mut |key, problem| faults.add(key, problem));
        let attested = attestation.k8s_psat.iter_mut().map(|one| &mut one.access);
        let published = publication.config_map.as_mut().map(|one| &mut one.access);
        for access in attested.chain(published) {
            kubernetes.apply_allow_exec(access);
        }
        Some(kubernetes)
    }

    fn check_keys_dir(&self, faults: &mut ConfigFaultCollector) -> PathBuf {
        let beside = || self.data_dir.parent().unwrap_or(Path::new("")).join("keys");
        let keys_dir = self.keys_dir.clone().unwrap_or_else(beside);
        if !self.data_dir.as_os_str().is_empty() && keys_dir.starts_with(&self.data_dir) {
            faults.add(
                "keys_dir",
                "is inside data_dir, so a copy of the data would contain its keys",
            );
        }
        keys_dir
    }

    fn check_listen(&self, faults: &mut ConfigFaultCollector) -> Option<ListenConfig> {
        let raw = &self.listen;
        let mut address = |key, text: &Option<String>| {
            let text = text.as_ref()?;
            faults.ok_or_add(key, Address::parse(text))
        };
        let api = address("listen.api", &raw.api);
        let advertise_api = address("listen.advertise_api", &raw.advertise_api);
        let peer = address("listen.peer", &raw.peer);
        let advertise_peer = address("listen.advertise_peer", &raw.advertise_peer);
        let http = address("listen.http", &raw.http);
        let status_page = raw
            .status_page
            .as_deref()
            .map_or(Ok(StatusPageAudience::default()), str::parse);
        let status_page = faults.ok_or_add("listen.status_page", status_page);
        let audit_tiles = raw
            .audit_tiles
            .as_deref()
            .map_or(Ok(ServedTiles::default()), str::parse);
        let audit_tiles = faults.ok_or_add("listen.audit_tiles", audit_tiles);
        for (key, own, advertised) in [
            ("listen.advertise_api", &raw.api, &raw.advertise_api),
            ("listen.advertise_peer", &raw.peer, &raw.advertise_peer),
        ] {
            // A wildcard address can be bound, but not dialled.
            let is_wildcard =
                |own: &String| own.starts_with("0.0.0.0:") || own.starts_with("[::]:");
            if own.as_ref().is_none_or(is_wildcard) && advertised.is_none() {
                faults.add(
                    key,
                    "is required, because the server listens on every address",
                );
            }
        }
        let or_port =
            |address: Option<Address>, port| address.or_else(|| Address::new("::", port).ok());
        let default_socket = || self.data_dir.join("private").join("admin.sock");
        Some(ListenConfig {
            api: or_port(api, DEFAULT_API_PORT)?,
            advertise_api,
            peer: or_port(peer, DEFAULT_PEER_PORT)?,
            advertise_peer,
            admin_socket: raw.admin_socket.clone().unwrap_or_else(default_socket),
            http,
            status_page: status_page?,
            audit_tiles: audit_tiles?,
        })
    }

    fn check_ttl(&self, faults: &mut ConfigFaultCollector) -> RequestedTtls {
        let mut duration = |key, text: &Option<String>| -> Option<Duration> {
            let text = text.as_deref()?;
            faults
                .ok_or_add(key, DurationText::parse(text))
                .map(|text| text.0)
        };
        let request = RequestedTtls {
            ca: duration("ttl.ca", &self.ttl.ca),
            x509_svid: duration("ttl.x509_svid", &self.ttl.x509_svid),
            jwt_svid: duration("ttl.jwt_svid", &self.ttl.jwt_svid),
            agent_svid: duration("ttl.agent_svid", &self.ttl.agent_svid),
            upstream_remaining_ttl: None,
        };
        let policy = TtlPolicy::resolve(request);
        faults.ok_or_add(
            "ttl",
            policy.map_err(|error| error.message_with_config_keys()),
        );
        request
    }

    fn check_pq(&self, faults: &mut ConfigFaultCollector) -> Option<PqMode> {
        match self.settings.pq.as_deref()? {
            "off" => Some(PqMode::Off),
            "hybrid" => Some(PqMode::Hybrid),
            "full" => Some(PqMode::Full),
            other => {
                faults.add(
                    "settings.pq",
                    format!("is {other:?}, but must be off, hybrid or full"),
                );
                None
            }
        }
    }

    fn check_texts(&self, faults: &mut ConfigFaultCollector) -> (String, Option<String>) {
        let name = self
            .name
            .clone()
            .unwrap_or_else(|| DEFAULT_SERVER_NAME.to_owned());
        if !is_valid_name(&name) {
            faults.add(
                "name",
                format!("is not 1 to {NAME_MAX} letters, digits, '-', '.' or '_'"),
            );
        }
        let issuer = self.settings.jwt_issuer.clone();
        if let Some(issuer) = &issuer {
            faults.ok_or_add("settings.jwt_issuer", check_issuer(issuer));
        }
        (name, issuer)
    }

    fn check_snapshot_entries(&self, faults: &mut ConfigFaultCollector) -> u64 {
        let entries = self.raft.snapshot_entries;
        let entries = entries.unwrap_or(DEFAULT_SNAPSHOT_ENTRIES);
        if entries < SNAPSHOT_ENTRIES_MIN {
            let problem = format!("is {entries}, but must be at least {SNAPSHOT_ENTRIES_MIN}");
            faults.add("raft.snapshot_entries", problem);
        }
        entries
    }

    fn check_log_format(&self, faults: &mut ConfigFaultCollector) -> Option<LogFormat> {
        match self.log.format.as_deref() {
            None | Some("text") => Some(LogFormat::Text),
            Some("json") => Some(LogFormat::Json),
            Some(other) => {
                faults.add(
                    "log.format",
                    format!("is {other:?}, but must be text or json"),
                );
                None
            }
        }
    }
}

fn is_valid_name(name: &str) -> bool {
    let is_printable = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    (1..=NAME_MAX).contains(&name.len()) && name.chars().all(is_printable)
}

fn check_sign_in(raw: &RawSignIn, faults: &mut ConfigFaultCollector) -> SignInSettings {
    let is_scope = |text: &String| text.bytes().all(|byte| byte.is_ascii_graphic());
    let has = |scopes: &[String], scope| scopes.iter().any(|one| one == scope);
    if let Some(scopes) = &raw.scopes
        && (!has(scopes, "openid") || has(scopes, "") || !scopes.iter().all(is_scope))
    {
        let problem =
            r#"is not a list of scopes with "openid", such as ["openid", "profile", "groups"]"#;
        faults.add("sign_in.scopes", problem);
    }
    if raw.callback_port == Some(0) {
        faults.add("sign_in.callback_port", "is 0; omit it to allow any port");
    }
    SignInSettings {
        scopes: raw.scopes.clone(),
        callback_port: raw.callback_port.unwrap_or_default(),
    }
}

fn check_backup(raw: &RawBackup, faults: &mut ConfigFaultCollector) -> Option<BackupConfig> {
    if raw.dir.as_os_str().is_empty() {
        faults.add("backup.dir", "is required: the directory for backups");
    }
    let every = match raw.every.as_deref() {
        Some(text) => {
            faults
                .ok_or_add("backup.every", DurationText::parse(text))?
                .0
        }
        None => BACKUP_EVERY,
    };
    if every < BACKUP_EVERY_MIN {
        let least = BACKUP_EVERY_MIN.as_secs();
        faults.add("backup.every", format!("must be at least {least} s"));
    }
    let keep = raw.keep.unwrap_or(BACKUPS_KEPT);
    if keep == 0 {
        faults.add("backup.keep", "is 0, so no backup would be kept");
    }
    if raw.recipients.is_empty() || raw.recipients.len() > BACKUP_RECIPIENTS_MAX {
        let problem = format!(
            "must list 1 to {BACKUP_RECIPIENTS_MAX} keys; `mintmark backup keygen FILE` generates one"
        );
        faults.add("backup.recipients", problem);
    }
    let recipients = raw.recipients.iter();
    let recipients =
        recipients.filter_map(|text| faults.ok_or_add("backup.recipients", text.parse()));
    let recipients: Vec<_> = recipients.collect();
    faults.ok_or_add("backup.recipients", check_not_mixed(&recipients));
    Some(BackupConfig {
        dir: raw.dir.clone(),
        interval: every,
        keep_count: keep,
        recipients,
    })
}

fn check_join(join: &RawJoin, faults: &mut ConfigFaultCollector) -> Option<JoinConfig> {
    let address = faults.ok_or_add("join.address", Address::parse(&join.address));
    let token = match (&join.token, &join.token_file) {
        (Some(token), None) => Some(JoinSecret::Value(SecretBytes::from(
            token.as_bytes().to_vec(),
        ))),
        (None, Some(path)) => Some(JoinSecret::File(path.clone())),
        _ => {
            faults.add("join", "requires either token or token_file");
            None
        }
    };
    let pin = <[u8; 32] as hex::FromHex>::from_hex(&join.pin).ok();
    if pin.is_none() {
        faults.add(
            "join.pin",
            "is not 64 hexadecimal digits; `mintmark token server` prints it",
        );
    }
    Some(JoinConfig {
        address: address?,
        token: token?,
        pin: pin?,
    })
}

fn check_kek(
    raw: &RawKek,
    keys_dir: &Path,
    environment: EnvLookup<'_>,
    faults: &mut ConfigFaultCollector,
) -> KekSource {
    check_kek_services(&raw.services, faults);
    let credentials = environment("CREDENTIALS_DIRECTORY").map(PathBuf::from);
    // If the server was not started by systemd, the credential is missing and the server stays sealed.
    let credentials = credentials.unwrap_or_else(|| PathBuf::from("/run/credentials"));
    let credential = |name: &String, faults: &mut ConfigFaultCollector| {
        if name.is_empty() || name.contains('/') {
            faults.add("kek", format!("{name:?} is not a valid credential name"));
        }
        credentials.join(name)
    };
    let passphrase = |source| KekSource::Passphrase {
        source,
        cost: PassphraseCost::DEFAULT,
    };
    let mut sources = Vec::new();
    sources.extend(raw.file.clone().map(KekSource::File));
    if let Some(name) = &raw.credential {
        sources.push(KekSource::SystemdCredential(credential(name, faults)));
    }
    if let Some(variable) = &raw.passphrase_env {
        let value = environment(variable).map(|text| SecretBytes::from(text.into_bytes()));
        sources.push(passphrase(PassphraseSource::InMemory(value)));
    }
    if let Some(path) = &raw.passphrase_file {
        sources.push(passphrase(PassphraseSource::File(path.clone())));
    }
    if let Some(name) = &raw.passphrase_credential {
        sources.push(passphrase(PassphraseSource::SystemdCredential(credential(
            name, faults,
        ))));
    }
    if sources.len() > 1 {
        faults.add("kek", "specifies more than one source");
    }
    sources
        .pop()
        .unwrap_or_else(|| KekSource::File(keys_dir.join("kek")))
}

fn check_kek_services(services: &BTreeMap<String, KeyConfig>, faults: &mut ConfigFaultCollector) {
    if services.len() > KEK_SERVICES_MAX {
        let problem = format!("has more than {KEK_SERVICES_MAX} tables");
        faults.add("kek.services", problem);
    }
    for (name, key) in services {
        if !is_valid_name(name) {
            let problem =
                format!("{name:?} is not 1 to {NAME_MAX} letters, digits, '-', '.' or '_'");
            faults.add("kek.services", problem);
        }
        let mut earlier = services.iter().take_while(|(other, _)| *other != name);
        if let Some((other, _)) = earlier.find(|(_, other)| *other == key) {
            let problem =
                format!("{other} and {name} are the same key, so losing it loses both copies");
            faults.add("kek.services", problem);
        }
    }
}

#[cfg(test)]
mod tests;
