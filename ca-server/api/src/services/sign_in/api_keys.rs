//! Creates, lists, rotates and revokes API keys.
//!
//! The secret appears only in the response, never in a command.

use std::time::Duration;

use mintmark_access::Permit;
use mintmark_governance::api_key::{ApiKey, ApiKeySecret, HashedSecret, SECRET_LIFETIME_MAX};
use mintmark_governance::operator::OperatorId;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{CreateKey, RotateKey};
use mintmark_proto::mintmark::raft::v1::{CreateApiKey, RevokeApiKey, RotateApiKey, command};
use mintmark_proto::mintmark::signin::v1 as wire;
use mintmark_state::{FORMAT_GUARDS, State};

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Generates a secret with the given lifetime.
fn draw(
    guard: &RequestGuard,
    id: OperatorId,
    life_seconds: u64,
) -> Result<(ApiKeySecret, HashedSecret), ApiError> {
    let life = Duration::from_secs(life_seconds);
    if life.is_zero() || life > SECRET_LIFETIME_MAX {
        let problem = "is required, and must be at most 90 days";
        return Err(ApiError::invalid("life_seconds", problem));
    }
    let secret = ApiKeySecret::generate(id, &*guard.host.entropy);
    let now = guard.host.clock.now();
    // The state checks the lifetime against the command's timestamp, which may be slightly earlier.
    let longest = now.saturating_add(SECRET_LIFETIME_MAX.saturating_sub(CLOCK_SKEW_MAX));
    let kept = HashedSecret {
        sha256: secret.sha256(),
        created_at: now,
        expires_at: now.saturating_add(life).min(longest),
    };
    Ok((secret, kept))
}

/// An upper bound on the clock skew between servers.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

fn answer(secret: &ApiKeySecret, kept: &HashedSecret) -> wire::CreateKeyResponse {
    wire::CreateKeyResponse {
        key: secret.expose(),
        id: secret.id.to_string(),
        until_ms: kept.expires_at.unix_millis(),
    }
}

/// Creates an API key.
///
/// # Errors
/// Fails if the label or lifetime is invalid, or if the command fails.
pub async fn create_api_key(
    guard: &RequestGuard,
    permit: &Permit,
    request: &wire::CreateKeyRequest,
) -> Result<wire::CreateKeyResponse, ApiError> {
    let label = request.label.trim().to_owned();
    let mut proposer = permit.proposer();
    if guard.consensus.read(State::format_version) >= FORMAT_GUARDS {
        let asked_for = Allowed::CreateKey(CreateKey {
            label: label.clone(),
            life_seconds: request.life_seconds,
        });
        proposer = guard.authorize_once(proposer, asked_for).await?;
    }
    let id = OperatorId::draw(&*guard.host.entropy);
    let (secret, kept) = draw(guard, id, request.life_seconds)?;
    let key = ApiKey {
        id,
        label,
        secrets: vec![kept],
    };
    let key = Some((&key).into());
    let body = command::Body::CreateApiKey(CreateApiKey { key });
    guard.propose(proposer, body, None).await?;
    Ok(answer(&secret, &kept))
}

/// Adds a new secret to an API key.
///
/// # Errors
/// Fails in the same cases as [`create_api_key`], or if the key already has two valid secrets.
pub async fn rotate_api_key(
    guard: &RequestGuard,
    permit: &Permit,
    request: &wire::RotateKeyRequest,
) -> Result<wire::CreateKeyResponse, ApiError> {
    let id = request.id.parse::<OperatorId>();
    let id = id.map_err(|error| ApiError::invalid("id", error))?;
    let mut asked_for = RotateKey {
        id: id.to_string(),
        ..RotateKey::default()
    };
    // Older releases cannot decode a request that includes the lifetime fields.
    if guard.consensus.read(State::format_version) >= FORMAT_GUARDS {
        asked_for.life_seconds = request.life_seconds;
        asked_for.overlap_seconds = request.overlap_seconds;
    }
    let proposer = guard
        .authorize_once(permit.proposer(), Allowed::RotateKey(asked_for))
        .await?;
    let (secret, kept) = draw(guard, id, request.life_seconds)?;
    let overlap = Duration::from_secs(request.overlap_seconds);
    let old_until = guard.host.clock.now().saturating_add(overlap);
    let body = command::Body::RotateApiKey(RotateApiKey {
        id: id.to_string(),
        secret: Some((&kept).into()),
        old_until_ms: old_until.unix_millis(),
    });
    guard.propose(proposer, body, None).await?;
    Ok(answer(&secret, &kept))
}

/// Revokes an API key and the sessions started with it.
///
/// # Errors
/// Returns an error if the key does not exist or the command fails.
pub async fn revoke_api_key(
    guard: &RequestGuard,
    permit: &Permit,
    id: &str,
) -> Result<(), ApiError> {
    let id = id.to_owned();
    let body = command::Body::RevokeApiKey(RevokeApiKey { id });
    guard.propose(permit.proposer(), body, None).await?;
    Ok(())
}

/// Lists the API keys that are still valid.
#[must_use]
pub fn list_api_keys(state: &State, now: Timestamp) -> Vec<wire::Key> {
    let keys = state
        .api_keys()
        .filter(|key| key.valid_until(now).is_some());
    let describe = |key: &ApiKey| wire::Key {
        id: key.id.to_string(),
        label: key.label.clone(),
        until_ms: key
            .valid_secrets(now)
            .map(|one| one.expires_at.unix_millis())
            .collect(),
        last_used_at_ms: state
            .operator(&key.id)
            .map_or(0, |operator| operator.signed_in_at.unix_millis()),
    };
    keys.map(describe).collect()
}
