//! Updates the cluster-wide settings.
//!
//! An update changes only the settings that it specifies, and inconsistent TTLs are rejected. The configuration file
//! only provides the initial settings and has no effect on them afterwards. The effects of a
//! change are implemented in `mintmark_state::settings`.

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_access::proposer::Proposer;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::validity::{RequestedTtls, TtlError, TtlPolicy};
use mintmark_proto::mintmark::cluster::v1::{ChangeSettingsRequest, TextList};
use mintmark_proto::mintmark::raft::v1::{ChangeSettings, Refusal, command};
use mintmark_proto::mintmark::state::v1::{JwtKey, PqMode, Provider, Settings};
use mintmark_queries::classical_callers::classical_callers;
use mintmark_runtime::http::address::WebAddress;
use mintmark_state::State;

use crate::request::error::ApiError;
use crate::request::{RequestGuard, check_accepted};

/// Maximum length of `iss`, which is in every token.
const ISSUER_MAX: usize = 512;

/// Maximum number of callers that a refusal names, since it must fit in a gRPC trailer.
const NAMED_CALLERS_MAX: usize = 10;

/// Default lifetime of the long-lived JWT keys used with external services.
const DEFAULT_JWT_KEY_LIFE: Duration = Duration::from_hours(90 * 24);

/// Requested settings; `None` leaves a setting unchanged.
#[derive(Debug, Clone, Default)]
pub struct SettingsUpdate {
    ttl: RequestedTtls,
    pq: Option<PqMode>,
    require_post_quantum: Option<bool>,
    /// Whether the requirement may lock out known callers.
    force: bool,
    /// If empty, tokens have no issuer claim.
    jwt_issuer: Option<String>,
    development: Option<bool>,
    jwt_key: Option<JwtKey>,
    /// 0 selects the default.
    jwt_key_life_seconds: Option<u64>,
    retention_update: RetentionUpdate,
    /// 0 means forever.
    keep_local_seconds: Option<u64>,
    drop_unarchived: Option<bool>,
    keep_archive_seconds: Option<u64>,
    archive_writer: Option<String>,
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
            groups_claim: if claim.is_empty() {
                DEFAULT_GROUPS_CLAIM.to_owned()
            } else {
                claim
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
            require_post_quantum: wire.require_post_quantum,
            force: wire.force,
            jwt_issuer: wire.jwt_issuer.clone(),
            development: wire.development,
            jwt_key: jwt_key.map_err(|_| ApiError::invalid("jwt_key", "is unknown"))?,
            jwt_key_life_seconds: wire.jwt_key_life_seconds,
            retention_update: RetentionUpdate {
                issuances: wire.keep_issuances_seconds,
                denials: wire.keep_denials_seconds,
                changes: wire.keep_changes_seconds,
            },
            keep_local_seconds: wire.keep_local_seconds,
            drop_unarchived: wire.drop_unarchived,
            keep_archive_seconds: wire.keep_archive_seconds,
            archive_writer: wire.archive_writer.clone(),
            provider: ProviderUpdate::read(wire)?,
        })
    }
}

impl SettingsUpdate {
    /// Creates an update of the settings that a server's configuration file can contain.
    #[must_use]
    pub fn from_file(
        ttl: RequestedTtls,
        pq: Option<PqMode>,
        jwt_issuer: Option<String>,
        development: bool,
    ) -> Self {
        Self {
            ttl,
            pq,
            jwt_issuer,
            // Omitting this key does not request production mode.
            development: development.then_some(true),
            ..Self::default()
        }
    }

    /// Returns `settings` with this update applied.
    ///
    /// # Errors
    /// Fails if the TTLs would be inconsistent.
    pub fn applied_to(&self, settings: &Settings) -> Result<Settings, TtlError> {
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
            require_post_quantum: self
                .require_post_quantum
                .unwrap_or(settings.require_post_quantum),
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
            keep_local_seconds: self
                .keep_local_seconds
                .unwrap_or(settings.keep_local_seconds),
            drop_unarchived: self.drop_unarchived.unwrap_or(settings.drop_unarchived),
            keep_archive_seconds: self
                .keep_archive_seconds
                .unwrap_or(settings.keep_archive_seconds),
            archive_writer: self
                .archive_writer
                .as_ref()
                .unwrap_or(&settings.archive_writer)
                .clone(),
            provider: self.provider.applied_to(settings.provider.as_ref()),
            jwt_key: jwt_key.into(),
            jwt_key_life_seconds: self.jwt_key_life(jwt_key, settings),
        })
    }
}

impl SettingsUpdate {
    /// Refuses a new post-quantum requirement that would lock out callers. `apply()` does not check this, because a
    /// restore must reapply the requirement regardless.
    pub(crate) fn check_lockout(&self, state: &State, now: Timestamp) -> Result<(), ApiError> {
        if self.require_post_quantum != Some(true) || state.requires_post_quantum() {
            return Ok(());
        }
        let refuse = |detail: String| {
            Err(ApiError::Refused {
                kind: Refusal::Conflict,
                detail,
            })
        };
        if !state.issues_post_quantum() {
            let detail = "--require-post-quantum would lock out every caller, because no ML-DSA root is active; set \
                          --pq full first, and wait until `mintmark authority list` shows the new authority as active";
            return refuse(detail.to_owned());
        }
        let callers = classical_callers(state, now);
        let count = callers
            .agents
            .len()
            .saturating_add(callers.privileged_ids.len());
        if count == 0 || self.force {
            return Ok(());
        }
        let agents = callers.agents.iter().filter_map(|id| {
            let id = SpiffeId::parse(id).ok()?;
            let name = state.node_ids(&id).next().unwrap_or(&id).path();
            let note = if state.is_departed_agent(&id) {
                " (offline)"
            } else {
                ""
            };
            Some(format!("node {name}{note}"))
        });
        let named = Vec::from_iter(
            callers
                .privileged_ids
                .iter()
                .cloned()
                .chain(agents)
                .take(NAMED_CALLERS_MAX),
        );
        refuse(format!(
            "--require-post-quantum would lock out callers with classical keys ({count} in total): {}. \
             `mintmark report crypto -o wide` lists all, with the reasons. Migrate them, or lock them out with \
             `mintmark cluster settings --require-post-quantum --force`",
            named.join(", ")
        ))
    }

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
pub(crate) async fn update_settings(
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
    let now = guard.host.clock.now();
    guard
        .consensus
        .read(|state| settings_update.check_lockout(state, now))?;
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
pub(crate) fn settings_after(
    update: &SettingsUpdate,
    before: &Settings,
) -> Result<Settings, ApiError> {
    update
        .applied_to(before)
        .map_err(|error| ApiError::Refused {
            kind: Refusal::Invalid,
            detail: error.message_with_config_keys(),
        })
}

/// Validates a JWT issuer.
///
/// # Errors
/// Fails if the issuer is empty, is too long, or contains control characters.
pub fn check_issuer(issuer: &str) -> Result<(), String> {
    if issuer.is_empty() || issuer.len() > ISSUER_MAX || issuer.contains(char::is_control) {
        return Err(format!("must be printable text of 1 to {ISSUER_MAX} bytes"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn cluster() -> Settings {
        Settings {
            ca_ttl_seconds: 86_400,
            x509_svid_ttl_seconds: 3_600,
            jwt_svid_ttl_seconds: 300,
            agent_svid_ttl_seconds: 3_600,
            revision: 7,
            keep_local_seconds: 600,
            drop_unarchived: true,
            ..Settings::default()
        }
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
}
