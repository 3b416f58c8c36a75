//! Making a join token.
//!
//! Always: of a join token nothing but its SHA-256 leaves this server, except to who asked for it.
//!
//! Not here: using one (`mintmark_attestation::join_token`).

use std::time::Duration;

use mintmark_attestation::join_token;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::{Entropy, draw_token};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::state::v1::JoinToken;
use mintmark_proto::spire::agent as wire;
use mintmark_proto::spire::types;

use crate::request::error::ApiError;
use crate::state::PENDING_AGENT_PREFIX;

/// How long a token lives when nobody says; SPIRE's default.
pub(super) const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(600);
/// The longest a token may live: it is a bearer secret.
const TOKEN_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// A token that nobody knows yet.
pub(super) struct NewJoinToken {
    /// What the agent shows.
    pub(super) value: String,
    /// What the log keeps.
    pub(super) record: JoinToken,
}

impl NewJoinToken {
    /// Draws a token, or takes the one that was asked for.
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
            return Err(ApiError::invalid("ttl", "is more than 30 days"));
        }
        let value = match request.token.as_str() {
            "" => draw_token(entropy),
            token => token.to_owned(),
        };
        // Entries use such names for agents that have yet to join.
        if value.starts_with(PENDING_AGENT_PREFIX) {
            let problem = format!("must not begin with {PENDING_AGENT_PREFIX}");
            return Err(ApiError::invalid("token", problem));
        }
        // The token becomes a part of a SPIFFE ID.
        join_token::agent_id(domain, &value).map_err(|error| ApiError::invalid("token", error))?;
        let alias = request
            .agent_id
            .as_ref()
            .map(|id| alias(id, domain))
            .transpose()?;
        // The alias becomes an entry when the token is consumed: until then nothing in the log may
        // name the agent, because its path holds the token.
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
    // The servers' own ID as alias would make it a token that admits servers.
    if !id.is_member_of(domain) || !id.has_path() || id.is_reserved() {
        let problem = format!("is {id}, which cannot be the alias of an agent of {domain}");
        return Err(ApiError::invalid("agent_id", problem));
    }
    Ok(id)
}
