//! Renders the cluster-wide settings in configuration file syntax.

use std::time::Duration;

use mintmark_identity::validity::DurationText;
use mintmark_proto::mintmark::state::v1::{JwtKey, PqMode, Settings, WitnessMode};

const DAY_SECONDS: u64 = 24 * 60 * 60;
/// The retention value for events that are never erased.
pub const RETENTION_FOREVER: &str = "forever";
const KEEP_LOCAL_KEY: &str = "audit.keep_local";
const KEEP_ARCHIVE_KEY: &str = "audit.keep_archive";
const DROP_UNARCHIVED_KEY: &str = "audit.drop_unarchived";
const REQUIRE_POST_QUANTUM_KEY: &str = "settings.require_post_quantum";

/// Lists all settings as keys and values in configuration file syntax. The audit settings have no equivalent in the
/// file.
#[must_use]
pub fn to_key_values(settings: &Settings) -> [(&'static str, String); 22] {
    let provider = settings.provider.clone().unwrap_or_default();
    let duration = |seconds| DurationText(Duration::from_secs(seconds)).to_string();
    let kept = |seconds: u64| match seconds {
        0 => RETENTION_FOREVER.to_owned(),
        seconds if seconds.is_multiple_of(DAY_SECONDS) => format!("{}d", seconds / DAY_SECONDS),
        seconds => duration(seconds),
    };
    let jwt_key = match settings.jwt_key() {
        JwtKey::ShortLived => "",
        JwtKey::Es256 => "es256",
        JwtKey::Rs256 => "rs256",
    };
    let jwt_key_life = match settings.jwt_key_life_seconds {
        0 => String::new(),
        seconds => kept(seconds),
    };
    let pq = match settings.pq() {
        PqMode::Off => "off",
        PqMode::Hybrid => "hybrid",
        PqMode::Full => "full",
    };
    [
        ("ttl.ca", duration(settings.ca_ttl_seconds)),
        ("ttl.x509_svid", duration(settings.x509_svid_ttl_seconds)),
        ("ttl.jwt_svid", duration(settings.jwt_svid_ttl_seconds)),
        ("ttl.agent_svid", duration(settings.agent_svid_ttl_seconds)),
        ("settings.pq", pq.to_owned()),
        (
            REQUIRE_POST_QUANTUM_KEY,
            settings.require_post_quantum.to_string(),
        ),
        ("settings.jwt_issuer", settings.jwt_issuer.clone()),
        ("settings.jwt_key", jwt_key.to_owned()),
        ("settings.jwt_key_life", jwt_key_life),
        ("settings.development", settings.development.to_string()),
        (
            "audit.keep_issuances",
            kept(settings.keep_issuances_seconds),
        ),
        ("audit.keep_denials", kept(settings.keep_denials_seconds)),
        ("audit.keep_changes", kept(settings.keep_changes_seconds)),
        (KEEP_LOCAL_KEY, kept(settings.keep_local_seconds)),
        (DROP_UNARCHIVED_KEY, settings.drop_unarchived.to_string()),
        (KEEP_ARCHIVE_KEY, kept(settings.keep_archive_seconds)),
        ("audit.archive_writer", settings.archive_writer.clone()),
        ("oidc.issuer", provider.issuer),
        ("oidc.client_id", provider.client_id),
        ("oidc.groups_claim", provider.groups_claim),
        (
            "oidc.second_factor_acr",
            provider.second_factor_acr.join(","),
        ),
        (
            "oidc.second_factor_amr",
            provider.second_factor_amr.join(","),
        ),
    ]
}

/// Lists the settings for audit events and approvers. Settings added since format 8 are empty while they have their
/// defaults, because earlier releases must compute the same events and sign the same text.
#[must_use]
pub fn recorded_key_values(settings: &Settings) -> [(&'static str, String); 22] {
    to_key_values(settings).map(|(key, value)| match (key, value.as_str()) {
        (KEEP_LOCAL_KEY | KEEP_ARCHIVE_KEY, RETENTION_FOREVER)
        | (DROP_UNARCHIVED_KEY | REQUIRE_POST_QUANTUM_KEY, "false") => (key, String::new()),
        _ => (key, value),
    })
}

/// A setting whose value differs between two versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettingChange {
    /// The setting's configuration key.
    pub key: &'static str,
    /// Value before the change.
    pub before: String,
    /// Value after the change.
    pub after: String,
}

/// Lists the settings that differ.
#[must_use]
pub fn diff_settings(before: &Settings, after: &Settings) -> Vec<SettingChange> {
    let pairs = to_key_values(before).into_iter().zip(to_key_values(after));
    let changed = pairs.filter(|((_, before), (_, after))| before != after);
    changed
        .map(|((key, before), (_, after))| SettingChange { key, before, after })
        .collect()
}

/// Returns the mode's name, as operators write it.
#[must_use]
pub fn witness_mode_name(mode: WitnessMode) -> &'static str {
    match mode {
        WitnessMode::Off => "off",
        WitnessMode::Observe => "observe",
        WitnessMode::Strict => "strict",
    }
}
