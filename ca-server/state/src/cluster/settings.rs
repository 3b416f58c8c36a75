//! Initialises the cluster and changes its settings.
//!
//! A cluster is initialised only once, and its TTLs are always consistent with each other.

mod commands;

use std::time::Duration;

use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::{RequestedTtls, TtlPolicy};
use mintmark_proto::mintmark::raft::v1::{
    Actor, ChangeSettings, CommandResult, InitializeCluster, Refusal,
};
use mintmark_proto::mintmark::state::v1::{
    JwtKey, LogKey, PqMode, Provider, Settings, Snapshot, TrustDomainKey,
};
use mintmark_tlog::note::NoteVerifier;

use crate::State;
use crate::authorities::Authorities;
use crate::authorities::authority_lifetime::JWT_KEY_LIFETIME_RANGE;
use crate::authorities::bundles::TrustDomainBundle;
use crate::cluster::servers::check_first_server;
use crate::core::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use crate::core::event::Event;
use crate::core::format::{
    FORMAT_AUDIT_ERASURE, FORMAT_FIRST, FORMAT_GRANTS, FORMAT_GUARDS, FORMAT_RELEASE_0_3,
};
use crate::core::refusals::{
    CommandRefusal, Decision, expand_refusal_reasons, not_initialized_refusal,
};
use crate::core::snapshot::SnapshotError;
use crate::governance::approvals::is_remote;
pub use mintmark_records::settings::{
    RETENTION_FOREVER, SettingChange, diff_settings, to_key_values,
};

/// Maximum length of a token issuer URL.
const ISSUER_MAX: usize = 2_048;

/// Minimum retention of audit leaves, so that the previous day can always be investigated.
const AUDIT_RETENTION_MIN_SECONDS: u64 = 24 * 60 * 60;

/// Maximum number of `acr` or `amr` values that indicate a second factor.
const FACTORS_MAX: usize = 32;

/// Maximum epoch. The epoch must fit in the bits above the counter in a bundle's sequence number.
pub(crate) const EPOCH_MAX: u64 = (1 << 23) - 1;

/// Maximum size of the trust-domain key's certificate.
const CERTIFICATE_MAX: usize = 32 * 1024;

/// The identity, settings and keys of an initialised cluster.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ClusterRecord {
    trust_domain: TrustDomain,
    cluster_id: [u8; 16],
    epoch: u64,
    settings: Settings,
    ttls: TtlPolicy,
    trust_domain_key: TrustDomainKey,
    log_key: LogKey,
    log_verifier: NoteVerifier,
    bundle: TrustDomainBundle,
    /// The state format that all servers use.
    format: u32,
}

impl ClusterRecord {
    pub(crate) fn decode(
        snapshot: &Snapshot,
        authorities: &Authorities,
    ) -> Result<Option<Self>, SnapshotError> {
        if snapshot.trust_domain.is_empty() {
            return Ok(None);
        }
        let wrong = |what| move |_| SnapshotError::InvalidRecord(what);
        let trust_domain = TrustDomain::parse(&snapshot.trust_domain)
            .map_err(|_| SnapshotError::InvalidRecord("trust domain"))?;
        let cluster_id = <[u8; 16]>::try_from(&*snapshot.cluster_id)
            .map_err(|_| SnapshotError::InvalidRecord("cluster id"))?;
        let settings = snapshot.settings.clone().unwrap_or_default();
        let ttls = check_settings(&settings).map_err(wrong("settings record"))?;
        let log_key = snapshot.log_key.clone().unwrap_or_default();
        let log_verifier = check_log_key(&log_key, &trust_domain).map_err(wrong("log key"))?;
        let bundle = TrustDomainBundle::from_authorities(
            &trust_domain,
            authorities,
            &settings,
            snapshot.epoch,
            snapshot.bundle_counter,
        );
        Ok(Some(Self {
            trust_domain,
            cluster_id,
            epoch: snapshot.epoch,
            settings,
            ttls,
            trust_domain_key: snapshot.trust_domain_key.clone().unwrap_or_default(),
            log_key,
            log_verifier,
            bundle,
            format: snapshot.version,
        }))
    }

    pub(crate) fn encode_into(&self, snapshot: &mut Snapshot) {
        snapshot.trust_domain = self.trust_domain.as_str().to_owned();
        snapshot.cluster_id = self.cluster_id.to_vec();
        snapshot.epoch = self.epoch;
        snapshot.settings = Some(self.settings.clone());
        snapshot.trust_domain_key = Some(self.trust_domain_key.clone());
        snapshot.log_key = Some(self.log_key.clone());
        snapshot.bundle_counter = self.bundle.change_count();
    }

    pub(crate) fn format(&self) -> u32 {
        self.format
    }

    /// Moves to a newer format, and returns the previous one.
    pub(crate) fn raise_format(&mut self, format: u32) -> Decision<u32> {
        if format <= self.format {
            return Err(CommandRefusal::has_format(self.format));
        }
        Ok(std::mem::replace(&mut self.format, format))
    }

    pub(crate) fn bundle(&self) -> &TrustDomainBundle {
        &self.bundle
    }

    /// Builds the successor of the current bundle.
    pub(crate) fn next_bundle(&self, authorities: &Authorities) -> TrustDomainBundle {
        TrustDomainBundle::from_authorities(
            &self.trust_domain,
            authorities,
            &self.settings,
            self.epoch,
            self.bundle.change_count().saturating_add(1),
        )
    }

    pub(crate) fn publish_bundle(&mut self, bundle: TrustDomainBundle) {
        self.bundle = bundle;
    }

    pub(super) fn begin_epoch(&mut self, epoch: u64, log_key: LogKey, log_verifier: NoteVerifier) {
        self.epoch = epoch;
        self.log_key = log_key;
        self.log_verifier = log_verifier;
    }

    pub(super) fn swap_trust_domain_key(&mut self, other: &mut TrustDomainKey) {
        std::mem::swap(&mut self.trust_domain_key, other);
    }
}

/// Returns true if the change removes or replaces the provider, so that its users' identifiers no longer apply.
fn is_other_provider(old: &Provider, new: Option<&Provider>) -> bool {
    new.is_none_or(|new| (&old.issuer, &old.client_id) != (&new.issuer, &new.client_id))
}

impl State {
    fn initialize_cluster(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &InitializeCluster,
    ) -> Decision<CommandResult> {
        if self.cluster.is_some() {
            return Err(CommandRefusal::cluster_exists());
        }
        let cluster = new_cluster(body)?;
        let server = check_first_server(body.first_server.as_ref(), context.now)?;
        for record in &body.vault_records {
            self.check_vault_record(record)?;
        }
        for key in &body.wrapped_data_keys {
            crate::cluster::vault::check_wrapped_key(key)?;
            if key.node_id != server.node_id {
                return Err(CommandRefusal::invalid(
                    "a data key is wrapped for an unknown server",
                ));
            }
        }
        let subject = cluster.trust_domain.as_str().to_owned();
        self.cluster = Some(cluster);
        self.servers.add_founder(server);
        for record in &body.vault_records {
            self.vault.put_record(record.clone());
        }
        for key in &body.wrapped_data_keys {
            self.vault.put_wrapped_key(key.clone());
        }
        self.append_leaf(
            context,
            leaf_with_subject(context, "cluster.initialize", subject),
        );
        context.emit(Event::Initialized);
        Ok(CommandResult::default())
    }

    fn change_settings(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ChangeSettings,
    ) -> Decision<CommandResult> {
        let mut settings = body.settings.clone().unwrap_or_default();
        let revision = self.require_settings()?.revision;
        if body.expected_revision != 0 && body.expected_revision != revision {
            let detail = format!(
                "the settings are at revision {revision}, not {}",
                body.expected_revision
            );
            return Err(CommandRefusal::new(Refusal::Stale, detail));
        }
        let ttls = check_settings(&settings)?;
        self.storage.check_settings(&settings)?;
        self.check_post_quantum_mode(&settings)?;
        if keeps_for_a_time(&settings) {
            self.check_format(FORMAT_AUDIT_ERASURE)?;
        }
        if let Some(provider) = &settings.provider {
            self.check_format(FORMAT_GRANTS)?;
            self.token_exchanges
                .check_provider_is_not_token_issuer(provider)?;
        }
        if settings.jwt_key() != JwtKey::ShortLived {
            self.check_format(FORMAT_RELEASE_0_3)?;
        }
        if self.format_version() >= FORMAT_GUARDS {
            self.check_emergencies_confirmed(context.actor, &settings)?;
        }
        settings.revision = revision.saturating_add(1);
        let subject = format!("settings/{}", settings.revision);
        let old = self.settings().and_then(|old| old.provider.as_ref());
        if self.format_version() >= FORMAT_RELEASE_0_3
            && old.is_some_and(|old| is_other_provider(old, settings.provider.as_ref()))
        {
            // The new provider uses different subjects for the same users, so end existing sessions to prevent one user
            // from acting as two operators.
            self.operators.end_sso_sessions(context.now);
            self.approvals.void_all_requests(context.now);
        }
        let starts_refusing = settings.require_post_quantum && !self.requires_post_quantum();
        if let Some(cluster) = &mut self.cluster {
            cluster.settings = settings;
            cluster.ttls = ttls;
        }
        self.refresh_bundle(context);
        if starts_refusing {
            // An idle stream authorizes its agent again only when there is something to send.
            self.announce_cluster_trust(context);
        }
        self.append_leaf(
            context,
            leaf_with_subject(context, "settings.change", subject),
        );
        self.accept_losses_if_allowed(context);
        context.emit(Event::SettingsChanged);
        Ok(CommandResult::default())
    }

    /// With a different provider, users are assigned new operator IDs and could confirm their own emergency actions.
    /// The admin socket is exempt, because confirmation is impossible once the old provider is unavailable.
    fn check_emergencies_confirmed(&self, actor: &Actor, new: &Settings) -> Decision<()> {
        let old = self.settings().and_then(|old| old.provider.as_ref());
        let is_replaced = old.is_some_and(|old| is_other_provider(old, new.provider.as_ref()));
        match self.unconfirmed_and_overdue_emergencies() {
            (count @ 1.., _) if is_replaced && is_remote(actor) => {
                Err(CommandRefusal::emergencies_unconfirmed(count))
            }
            _ => Ok(()),
        }
    }

    /// Predicts whether a change of provider, audit storage or `pq` would be rejected. Servers call this before
    /// proposing the change or requesting approval for it, regardless of the cluster format.
    #[must_use]
    pub fn precheck_settings(&self, actor: &Actor, new: &Settings) -> CommandResult {
        let refused = self.storage.check_settings(new).err();
        let refused = refused.or_else(|| self.check_post_quantum_mode(new).err());
        let refused = refused.or_else(|| self.check_emergencies_confirmed(actor, new).err());
        let mut result = refused
            .map(CommandRefusal::into_command_result)
            .unwrap_or_default();
        expand_refusal_reasons(&mut result, self.format_version());
        result
    }

    pub(crate) fn require_trust_domain(&self) -> Decision<&TrustDomain> {
        self.trust_domain().ok_or_else(not_initialized_refusal)
    }

    pub(crate) fn require_settings(&self) -> Decision<&Settings> {
        self.settings().ok_or_else(not_initialized_refusal)
    }

    pub(crate) fn require_ttl_policy(&self) -> Decision<&TtlPolicy> {
        self.ttl_policy().ok_or_else(not_initialized_refusal)
    }

    pub(super) fn renumber_bundle(&mut self, context: &mut ApplyContext<'_>) {
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        cluster.bundle = TrustDomainBundle::from_authorities(
            &cluster.trust_domain,
            &self.authorities,
            &cluster.settings,
            cluster.epoch,
            1,
        );
        context.emit(Event::BundleChanged);
    }
}

fn new_cluster(body: &InitializeCluster) -> Decision<ClusterRecord> {
    let trust_domain = TrustDomain::parse(&body.trust_domain)
        .map_err(|error| CommandRefusal::invalid(error.to_string()))?;
    let Ok(cluster_id) = <[u8; 16]>::try_from(&*body.cluster_id) else {
        return Err(CommandRefusal::invalid("cluster_id must have 16 bytes"));
    };
    if body.epoch == 0 || body.epoch > EPOCH_MAX {
        return Err(CommandRefusal::invalid("the epoch is 0 or too large"));
    }
    let mut settings = body.settings.clone().unwrap_or_default();
    let ttls = check_settings(&settings)?;
    settings.revision = 1;
    let trust_domain_key = body.trust_domain_key.clone().unwrap_or_default();
    check_trust_domain_key(&trust_domain_key)?;
    let log_key = body.log_key.clone().unwrap_or_default();
    let log_verifier = check_log_key(&log_key, &trust_domain)?;
    let bundle = TrustDomainBundle::from_authorities(
        &trust_domain,
        &Authorities::default(),
        &settings,
        body.epoch,
        0,
    );
    Ok(ClusterRecord {
        trust_domain,
        cluster_id,
        epoch: body.epoch,
        settings,
        ttls,
        trust_domain_key,
        log_key,
        log_verifier,
        bundle,
        format: FORMAT_FIRST,
    })
}

pub(crate) fn check_trust_domain_key(key: &TrustDomainKey) -> Decision<()> {
    parse_sha256("trust_domain_key.spki_sha256", &key.spki_sha256)?;
    let length = key.certificate.len();
    if length == 0 || length > CERTIFICATE_MAX {
        return Err(CommandRefusal::invalid(
            "the trust-domain key has no certificate, or too long a one",
        ));
    }
    Ok(())
}

/// Checks that the log's origin belongs to the trust domain, and returns a verifier for that origin.
pub(crate) fn check_log_key(key: &LogKey, trust_domain: &TrustDomain) -> Decision<NoteVerifier> {
    let public_key = parse_sha256("log_key.public_key", &key.public_key)?;
    if !key.origin.starts_with(&format!("{trust_domain}/audit/")) {
        return Err(CommandRefusal::invalid(
            "the log's origin is not <trust domain>/audit/<epoch>",
        ));
    }
    NoteVerifier::new(&key.origin, public_key)
        .map_err(|error| CommandRefusal::invalid(error.to_string()))
}

/// Validates settings. All fields must be set, because replicas would diverge if a default changed in a later release.
pub(crate) fn check_settings(settings: &Settings) -> Decision<TtlPolicy> {
    let ttl = |name: &str, seconds: u64| match seconds {
        0 => Err(CommandRefusal::invalid(format!("{name} is not set"))),
        _ => Ok(Some(Duration::from_secs(seconds))),
    };
    let request = RequestedTtls {
        ca: ttl("ca_ttl_seconds", settings.ca_ttl_seconds)?,
        x509_svid: ttl("x509_svid_ttl_seconds", settings.x509_svid_ttl_seconds)?,
        jwt_svid: ttl("jwt_svid_ttl_seconds", settings.jwt_svid_ttl_seconds)?,
        agent_svid: ttl("agent_svid_ttl_seconds", settings.agent_svid_ttl_seconds)?,
        upstream_remaining_ttl: None,
    };
    if PqMode::try_from(settings.pq).is_err() {
        return Err(CommandRefusal::invalid("the post-quantum mode is unknown"));
    }
    let issuer = &settings.jwt_issuer;
    if issuer.len() > ISSUER_MAX || issuer.contains(char::is_control) {
        return Err(CommandRefusal::invalid(
            "the issuer of tokens is too long or not text",
        ));
    }
    if kept(settings)
        .into_iter()
        .any(|kept| (1..AUDIT_RETENTION_MIN_SECONDS).contains(&kept))
    {
        return Err(CommandRefusal::invalid(
            "audit leaves are kept for a day at least",
        ));
    }
    if let Some(provider) = &settings.provider {
        check_provider(provider)?;
    }
    check_jwt_key(settings)?;
    TtlPolicy::resolve(request).map_err(|error| CommandRefusal::invalid(error.to_string()))
}

fn check_jwt_key(settings: &Settings) -> Decision<()> {
    let life = Duration::from_secs(settings.jwt_key_life_seconds);
    let is_good = match JwtKey::try_from(settings.jwt_key) {
        Ok(JwtKey::ShortLived) => life.is_zero(),
        Ok(JwtKey::Es256 | JwtKey::Rs256) => JWT_KEY_LIFETIME_RANGE.contains(&life),
        Err(_) => false,
    };
    if is_good {
        Ok(())
    } else {
        Err(CommandRefusal::invalid(
            "keys for services outside are es256 or rs256, and last for 7 to 366 days",
        ))
    }
}

/// Returns the retention of each class of audit leaves, in seconds.
fn kept(settings: &Settings) -> [u64; 3] {
    [
        settings.keep_issuances_seconds,
        settings.keep_denials_seconds,
        settings.keep_changes_seconds,
    ]
}

/// Returns true if any class of leaves has a limited retention.
#[must_use]
pub fn keeps_for_a_time(settings: &Settings) -> bool {
    kept(settings) != [0; 3]
}

fn check_provider(provider: &Provider) -> Decision<()> {
    let is_text = |text: &String| {
        !text.is_empty() && text.len() <= ISSUER_MAX && !text.contains(char::is_control)
    };
    let texts = [
        &provider.issuer,
        &provider.client_id,
        &provider.groups_claim,
    ];
    if !texts.into_iter().all(is_text) {
        return Err(CommandRefusal::invalid(
            "an identity provider has an issuer, a client id and a claim for groups",
        ));
    }
    for values in [&provider.second_factor_acr, &provider.second_factor_amr] {
        let ascends = values.is_sorted_by(|one, next| one < next);
        if values.len() > FACTORS_MAX || !ascends || !values.iter().all(is_text) {
            return Err(CommandRefusal::invalid(
                "values that tell of a second factor are a short, sorted list",
            ));
        }
    }
    Ok(())
}

/// Accessors for cluster-level properties. Each returns `None` before initialisation.
impl State {
    /// The trust domain.
    #[must_use]
    pub fn trust_domain(&self) -> Option<&TrustDomain> {
        self.cluster.as_ref().map(|cluster| &cluster.trust_domain)
    }

    /// The random ID generated when the cluster was created.
    #[must_use]
    pub fn cluster_id(&self) -> Option<[u8; 16]> {
        self.cluster.as_ref().map(|cluster| cluster.cluster_id)
    }

    /// The settings of the whole cluster.
    #[must_use]
    pub fn settings(&self) -> Option<&Settings> {
        self.cluster.as_ref().map(|cluster| &cluster.settings)
    }

    /// The TTL policy derived from the settings.
    #[must_use]
    pub fn ttl_policy(&self) -> Option<&TtlPolicy> {
        self.cluster.as_ref().map(|cluster| &cluster.ttls)
    }

    /// The certificate and pin of the trust-domain key. The private key is in the vault.
    #[must_use]
    pub fn trust_domain_key(&self) -> Option<&TrustDomainKey> {
        self.cluster
            .as_ref()
            .map(|cluster| &cluster.trust_domain_key)
    }

    /// The key of the audit log, and the log's origin.
    #[must_use]
    pub fn log_key(&self) -> Option<&LogKey> {
        self.cluster.as_ref().map(|cluster| &cluster.log_key)
    }

    /// The verifier for checkpoints of the audit log.
    #[must_use]
    pub fn log_verifier(&self) -> Option<&NoteVerifier> {
        self.cluster.as_ref().map(|cluster| &cluster.log_verifier)
    }

    /// The epoch; 0 before initialisation.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.epoch)
    }
}
