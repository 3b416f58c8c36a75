//! Updates the cluster-wide settings, and compares them with a server's configuration file.
//!
//! An update changes only the settings that it specifies, and inconsistent TTLs are rejected. The configuration file
//! only provides the initial settings (`app::create_cluster`) and has no effect on them afterwards. The effects of a
//! change are implemented in `mintmark_state::settings`.

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_access::proposer::Proposer;
use mintmark_identity::validity::{RequestedTtls, TtlError, TtlPolicy};
use mintmark_proto::mintmark::cluster::v1::{ChangeSettingsRequest, TextList};
use mintmark_proto::mintmark::raft::v1::{ChangeSettings, Refusal, command};
use mintmark_proto::mintmark::state::v1::{JwtKey, PqMode, Provider, Settings};
use mintmark_runtime::http::address::WebAddress;
use mintmark_state::{SettingChange, State, diff_settings};

use crate::config::Config;
use crate::config::checked::check_issuer;
use crate::request::error::ApiError;
use crate::request::{RequestGuard, check_accepted};

/// The CLI command that shows and changes the settings.
const COMMAND: &str = "mintmark cluster settings";

/// Default lifetime of the long-lived JWT keys used with external services.
const DEFAULT_JWT_KEY_LIFE: Duration = Duration::from_hours(90 * 24);

/// Requested settings; `None` leaves a setting unchanged.
#[derive(Debug, Clone, Default)]
pub struct SettingsUpdate {
    ttl: RequestedTtls,
    pq: Option<PqMode>,
    /// If empty, tokens have no issuer claim.
    jwt_issuer: Option<String>,
    development: Option<bool>,
    jwt_key: Option<JwtKey>,
    /// 0 selects the default.
    jwt_key_life_seconds: Option<u64>,
    retention_update: RetentionUpdate,
    provider: ProviderUpdate,
}

/// Retention of each class of audit events, in seconds. 0 means forever.
#[derive(Debug, Clone, Copy, Default)]
struct RetentionUpdate {
    issuances: Option<u64>,
    denials: Option<u64>,
    changes: Option<u64>,
}

/// Requested identity provider settings; `None` leaves a setting unchanged.
#[derive(Debug, Clone, Default)]
struct ProviderUpdate {
    /// If empty, browser sign-in is disabled.
    issuer: Option<String>,
    client_id: Option<String>,
    /// If empty, the default claim is used.
    groups_claim: Option<String>,
    second_factor_acr: Option<Vec<String>>,
    second_factor_amr: Option<Vec<String>>,
}

/// The claim in which most providers list groups.
const DEFAULT_GROUPS_CLAIM: &str = "groups";

impl ProviderUpdate {
    fn read(wire: &ChangeSettingsRequest) -> Result<Self, ApiError> {
        if let Some(issuer) = wire.oidc_issuer.as_deref().filter(|text| !text.is_empty()) {
            let address = issuer.parse::<WebAddress>();
            address.map_err(|problem| ApiError::invalid("oidc_issuer", problem))?;
        }
        let sorted = |list: &Option<TextList>| {
            let values = list.as_ref()?.values.iter();
            let values: BTreeSet<_> = values.filter(|text| !text.is_empty()).cloned().collect();
            Some(values.into_iter().collect())
        };
        Ok(Self {
            issuer: wire.oidc_issuer.clone(),
            client_id: wire.oidc_client_id.clone(),
            groups_claim: wire.oidc_groups_claim.clone(),
            second_factor_acr: sorted(&wire.oidc_second_factor_acr),
            second_factor_amr: sorted(&wire.oidc_second_factor_amr),
        })
    }

    /// Applies the update to `provider`. Returns `None` if the result has no issuer.
    fn applied_to(&self, provider: Option<&Provider>) -> Option<Provider> {
        let before = provider.cloned().unwrap_or_default();
        let or = |wanted: &Option<String>, before| wanted.clone().unwrap_or(before);
        let list = |wanted: &Option<Vec<String>>, before| wanted.clone().unwrap_or(before);
        let claim = or(&self.groups_claim, before.groups_claim);
        let after = Provider {
            issuer: or(&self.issuer, before.issuer),
            client_id: or(&self.client_id, before.client_id),
            groups_claim: match claim.is_empty() {
                true => DEFAULT_GROUPS_CLAIM.to_owned(),
                false => claim,
            },
            second_factor_acr: list(&self.second_factor_acr, before.second_factor_acr),
            second_factor_amr: list(&self.second_factor_amr, before.second_factor_amr),
        };
        (!after.issuer.is_empty()).then_some(after)
    }
}

impl TryFrom<&ChangeSettingsRequest> for SettingsUpdate {
    type Error = ApiError;

    fn try_from(wire: &ChangeSettingsRequest) -> Result<Self, ApiError> {
        let pq = wire.pq.map(PqMode::try_from).transpose();
        let jwt_key = wire.jwt_key.map(JwtKey::try_from).transpose();
        if let Some(issuer) = wire.jwt_issuer.as_deref().filter(|text| !text.is_empty()) {
            check_issuer(issuer).map_err(|problem| ApiError::invalid("jwt_issuer", problem))?;
        }
        Ok(Self {
            ttl: RequestedTtls {
                ca: wire.ca_ttl_seconds.map(Duration::from_secs),
                x509_svid: wire.x509_svid_ttl_seconds.map(Duration::from_secs),
                jwt_svid: wire.jwt_svid_ttl_seconds.map(Duration::from_secs),
                agent_svid: wire.agent_svid_ttl_seconds.map(Duration::from_secs),
                upstream_remaining_ttl: None,
            },
            pq: pq.map_err(|_| ApiError::invalid("pq", "is unknown"))?,
            jwt_issuer: wire.jwt_issuer.clone(),
            development: wire.development,
            jwt_key: jwt_key.map_err(|_| ApiError::invalid("jwt_key", "is unknown"))?,
            jwt_key_life_seconds: wire.jwt_key_life_seconds,
            retention_update: RetentionUpdate {
                issuances: wire.keep_issuances_seconds,
                denials: wire.keep_denials_seconds,
                changes: wire.keep_changes_seconds,
            },
            provider: ProviderUpdate::read(wire)?,
        })
    }
}

impl From<&Config> for SettingsUpdate {
    fn from(config: &Config) -> Self {
        Self {
            ttl: config.ttl,
            pq: config.pq,
            jwt_issuer: config.jwt_issuer.clone(),
            // Omitting this key does not request production mode.
            development: config.development.then_some(true),
            jwt_key: None,
            jwt_key_life_seconds: None,
            retention_update: RetentionUpdate::default(),
            // Sign-in is configured cluster-wide, never in a server's configuration file.
            provider: ProviderUpdate::default(),
        }
    }
}

impl SettingsUpdate {
    /// Returns `settings` with this update applied.
    fn applied_to(&self, settings: &Settings) -> Result<Settings, TtlError> {
        let or_kept = |wanted: Option<Duration>, seconds: u64| {
            Some(wanted.unwrap_or(Duration::from_secs(seconds)))
        };
        let ttl = TtlPolicy::resolve(RequestedTtls {
            ca: or_kept(self.ttl.ca, settings.ca_ttl_seconds),
            x509_svid: or_kept(self.ttl.x509_svid, settings.x509_svid_ttl_seconds),
            jwt_svid: or_kept(self.ttl.jwt_svid, settings.jwt_svid_ttl_seconds),
            agent_svid: or_kept(self.ttl.agent_svid, settings.agent_svid_ttl_seconds),
            upstream_remaining_ttl: None,
        })?;
        let jwt_issuer = self.jwt_issuer.as_ref().unwrap_or(&settings.jwt_issuer);
        let jwt_key = self.jwt_key.unwrap_or(settings.jwt_key());
        Ok(Settings {
            ca_ttl_seconds: ttl.ca.as_secs(),
            x509_svid_ttl_seconds: ttl.x509_svid.as_secs(),
            jwt_svid_ttl_seconds: ttl.jwt_svid.as_secs(),
            agent_svid_ttl_seconds: ttl.agent_svid.as_secs(),
            pq: self.pq.map_or(settings.pq, Into::into),
            jwt_issuer: jwt_issuer.clone(),
            development: self.development.unwrap_or(settings.development),
            revision: settings.revision,
            keep_issuances_seconds: self
                .retention_update
                .issuances
                .unwrap_or(settings.keep_issuances_seconds),
            keep_denials_seconds: self
                .retention_update
                .denials
                .unwrap_or(settings.keep_denials_seconds),
            keep_changes_seconds: self
                .retention_update
                .changes
                .unwrap_or(settings.keep_changes_seconds),
            provider: self.provider.applied_to(settings.provider.as_ref()),
            jwt_key: jwt_key.into(),
            jwt_key_life_seconds: self.jwt_key_life(jwt_key, settings),
        })
    }
}

impl SettingsUpdate {
    fn jwt_key_life(&self, key: JwtKey, before: &Settings) -> u64 {
        let wanted = self.jwt_key_life_seconds;
        let usual = DEFAULT_JWT_KEY_LIFE.as_secs();
        match (key, wanted.unwrap_or(before.jwt_key_life_seconds)) {
            (JwtKey::ShortLived, _) => wanted.unwrap_or_default(),
            (_, 0) => usual,
            (_, life) => life,
        }
    }
}

/// Updates the cluster's settings, and returns the old and new values. An update that changes nothing proposes no
/// command, so the request is idempotent.
///
/// # Errors
/// Fails if the settings are inconsistent or were changed concurrently, or if there is no quorum.
pub async fn update_settings(
    guard: &RequestGuard,
    proposer: Proposer,
    settings_update: &SettingsUpdate,
) -> Result<(Settings, Settings), ApiError> {
    let read = guard.consensus.read_index().await;
    read.map_err(|_| ApiError::StaleState)?;
    let before = guard.consensus.read(|state| state.settings().cloned());
    let before = before.ok_or(ApiError::NotReady("the cluster is not initialized"))?;
    let after = settings_after(settings_update, &before)?;
    if after == before {
        return Ok((before, after));
    }
    let predicted = |state: &State| state.precheck_settings(&proposer.actor, &after);
    check_accepted(&guard.consensus.read(predicted))?;
    let body = command::Body::ChangeSettings(ChangeSettings {
        settings: Some(after.clone()),
        expected_revision: before.revision,
    });
    guard.propose(proposer, body, None).await?;
    let revision = before.revision.saturating_add(1);
    Ok((before, Settings { revision, ..after }))
}

/// Returns the settings after applying an update.
///
/// # Errors
/// Fails if the TTLs would be inconsistent.
pub fn settings_after(update: &SettingsUpdate, before: &Settings) -> Result<Settings, ApiError> {
    update
        .applied_to(before)
        .map_err(|error| ApiError::Refused {
            kind: Refusal::Invalid,
            detail: error.message_with_config_keys(),
        })
}

/// Settings that differ between a server's configuration file and the cluster, and the command to reconcile them.
#[derive(Debug, PartialEq, Eq)]
pub struct ConfigDrift {
    /// Each setting with both values.
    pub description: String,
    /// The command that applies the file's values to the cluster.
    pub fix_command: String,
}

impl ConfigDrift {
    /// Compares a server's file with the cluster's settings. Returns `None` if they agree.
    #[must_use]
    pub fn between(config: &Config, cluster_settings: &Settings) -> Option<Self> {
        let wanted = SettingsUpdate::from(config);
        // If the file's TTLs conflict with the cluster's other TTLs, those must change too. Use the values that a new
        // cluster would derive from the file.
        let of_file = wanted.applied_to(cluster_settings).or_else(|_| {
            let made = TtlPolicy::resolve(config.ttl)?;
            let ttl = RequestedTtls {
                ca: Some(made.ca),
                x509_svid: Some(made.x509_svid),
                jwt_svid: Some(made.jwt_svid),
                agent_svid: Some(made.agent_svid),
                upstream_remaining_ttl: None,
            };
            SettingsUpdate { ttl, ..wanted }.applied_to(cluster_settings)
        });
        let changes = diff_settings(cluster_settings, &of_file.ok()?);
        if changes.is_empty() {
            return None;
        }
        let both = |change: &SettingChange| {
            let SettingChange { key, before, after } = change;
            format!("{key} is {before:?} in the cluster and {after:?} in the file")
        };
        let settings: Vec<String> = changes.iter().map(both).collect();
        let command = changes.iter().fold(COMMAND.to_owned(), |command, change| {
            format!("{command} {}", flag(change))
        });
        Some(Self {
            description: settings.join("; "),
            fix_command: command,
        })
    }
}

/// Formats a change as a shell-quoted command-line flag.
fn flag(change: &SettingChange) -> String {
    let name = change.key.trim_start_matches("settings.");
    let name = match name.strip_prefix("ttl.") {
        Some(subject) => format!("{subject}_ttl"),
        None => name.replace("_life", "_ttl"),
    }
    .replace(['.', '_'], "-");
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ":/.-".contains(c);
    if change.after.chars().all(is_plain) {
        return format!("--{name} {}", change.after);
    }
    format!("--{name} '{}'", change.after.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::path::Path;

    use mintmark_runtime::config::{ConfigFormat, parse};

    use super::*;
    use crate::config::RawConfig;

    fn cluster() -> Settings {
        Settings {
            ca_ttl_seconds: 86_400,
            x509_svid_ttl_seconds: 3_600,
            jwt_svid_ttl_seconds: 300,
            agent_svid_ttl_seconds: 3_600,
            revision: 7,
            ..Settings::default()
        }
    }

    /// Returns a configuration with the given text and the required keys.
    fn file(says: &str) -> Config {
        let text = format!(
            "trust_domain = \"example.org\"\ndata_dir = \"/data\"\nlisten.advertise_api = \"a:1\"\n\
             listen.advertise_peer = \"a:2\"\n{says}"
        );
        let raw: RawConfig = parse(&text, ConfigFormat::Toml, Path::new("server.toml")).unwrap();
        raw.check(&|_| None).unwrap()
    }

    #[test]
    fn a_change_leaves_what_it_does_not_name() {
        let asked = ChangeSettingsRequest {
            x509_svid_ttl_seconds: Some(1_800),
            ..ChangeSettingsRequest::default()
        };
        let after = SettingsUpdate::try_from(&asked)
            .unwrap()
            .applied_to(&cluster());
        let expected = Settings {
            x509_svid_ttl_seconds: 1_800,
            ..cluster()
        };
        assert_eq!(after.unwrap(), expected);
    }

    #[test]
    fn a_file_that_names_what_the_cluster_has_differs_in_nothing() {
        for says in ["", "ttl.x509_svid = \"60m\"\nsettings.pq = \"off\""] {
            assert_eq!(
                ConfigDrift::between(&file(says), &cluster()),
                None,
                "{says}"
            );
        }
    }

    #[test]
    fn a_file_that_differs_is_told_with_both_values_and_the_command() {
        let other = "ttl.x509_svid = \"30m\"\nsettings.jwt_issuer = \"it's us\"";
        let difference = ConfigDrift::between(&file(other), &cluster()).unwrap();
        assert_eq!(
            difference.description,
            "ttl.x509_svid is \"1h\" in the cluster and \"30m\" in the file; \
             settings.jwt_issuer is \"\" in the cluster and \"it's us\" in the file"
        );
        let flags = r"--x509-svid-ttl 30m --jwt-issuer 'it'\''s us'";
        assert_eq!(difference.fix_command, format!("{COMMAND} {flags}"));
    }

    #[test]
    fn the_command_also_changes_lifetimes_that_would_not_fit_any_more() {
        let shorter = file("ttl.ca = \"1h\"");
        let difference = ConfigDrift::between(&shorter, &cluster()).unwrap();
        let flags = "--ca-ttl 1h --x509-svid-ttl 10m --agent-svid-ttl 10m";
        assert_eq!(difference.fix_command, format!("{COMMAND} {flags}"));
    }
}
