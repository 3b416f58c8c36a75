//! Creates join tokens; `mintmark_attestation::join_token` consumes them.
//!
//! The token itself is returned only to the requester. Only its SHA-256 hash is replicated.

use std::time::Duration;

use mintmark_attestation::join_token;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::{Entropy, draw_token};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::state::v1::JoinToken;
use mintmark_proto::spire::{agent as wire, types};
use mintmark_state::PENDING_AGENT_PREFIX;

use crate::request::error::ApiError;

/// Default TTL of a token, the same as in SPIRE.
pub(super) const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(600);
/// Maximum TTL of a join token. The TTL is limited because the token is a bearer secret.
const TOKEN_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// A join token that has not been stored or returned yet.
pub(super) struct NewJoinToken {
    /// The secret that the agent presents.
    pub(super) value: String,
    /// The record that is stored in the log.
    pub(super) record: JoinToken,
}

impl NewJoinToken {
    /// Generates a random token, or uses the one in the request.
    pub(super) fn from_request(
        request: &wire::CreateJoinTokenRequest,
        domain: &TrustDomain,
        now: Timestamp,
        entropy: &dyn Entropy,
    ) -> Result<Self, ApiError> {
        let ttl = match u64::try_from(request.ttl) {
            Err(_) => return Err(ApiError::invalid("ttl", "is negative")),
            Ok(0) => TOKEN_TTL_DEFAULT,
            Ok(seconds) => Duration::from_secs(seconds),
        };
        if ttl > TOKEN_TTL_MAX {
            return Err(ApiError::invalid("ttl", "must be at most 30 days"));
        }
        let value = match request.token.as_str() {
            "" => draw_token(entropy),
            token => token.to_owned(),
        };
        // Entries use this prefix for agents that have not joined yet.
        if value.starts_with(PENDING_AGENT_PREFIX) {
            let problem = format!("must not start with {PENDING_AGENT_PREFIX}");
            return Err(ApiError::invalid("token", problem));
        }
        // The token becomes part of a SPIFFE ID.
        join_token::agent_id(domain, &value).map_err(|error| ApiError::invalid("token", error))?;
        let alias = request
            .agent_id
            .as_ref()
            .map(|id| alias(id, domain))
            .transpose()?;
        // The alias entry is only created when the token is consumed. Until then the log must not contain the agent's
        // ID, because its path includes the token.
        let record = JoinToken {
            token_sha256: join_token::token_sha256(value.as_bytes()).to_vec(),
            expires_at_ms: now.saturating_add(ttl).unix_millis(),
            alias_spiffe_id: alias.map(|alias| alias.to_string()).unwrap_or_default(),
            created_at_ms: now.unix_millis(),
            ..JoinToken::default()
        };
        Ok(Self { value, record })
    }
}

fn alias(wire: &types::Spiffeid, domain: &TrustDomain) -> Result<SpiffeId, ApiError> {
    let id = SpiffeId::try_from(wire);
    let id = id.map_err(|error| ApiError::Convert(error.with_parent_field("agent_id")))?;
    // A token whose alias is the servers' ID could be used to join as a server.
    if !id.is_member_of(domain) || !id.has_path() || id.is_reserved() {
        let problem = format!("is {id}, which cannot be the alias of an agent of {domain}");
        return Err(ApiError::invalid("agent_id", problem));
    }
    Ok(id)
}
