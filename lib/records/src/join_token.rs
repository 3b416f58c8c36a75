//! The IDs of join token agents, and the placeholders that keep an unused token out of entries.

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use sha2::{Digest as _, Sha256};

/// The prefix of the token hash in the path of an agent that has not joined yet.
pub const PENDING_AGENT_PREFIX: &str = "sha256-";

/// The reason in the audit event that creates a token for a voting server.
pub const SERVER_TOKEN_REASON: &str = "server";

/// Method name of attestation by join token.
pub const JOIN_TOKEN_METHOD: &str = "join_token";

/// The path prefix that precedes the token in the ID of a join token agent.
pub const JOIN_TOKEN_PATH_PREFIX: &str = "/spire/agent/join_token/";

/// Returns the SHA-256 hash of the token in a join token agent's path.
pub fn join_token_hash(agent: &SpiffeId) -> Option<[u8; 32]> {
    let token = agent.path().strip_prefix(JOIN_TOKEN_PATH_PREFIX)?;
    Some(Sha256::digest(token.as_bytes()).into())
}

/// Returns the placeholder for the ID of a join token agent. Any other ID is returned unchanged.
#[must_use]
pub fn pending_agent_id(id: &SpiffeId) -> SpiffeId {
    let token = id.path().strip_prefix(JOIN_TOKEN_PATH_PREFIX);
    let is_secret = token.is_some_and(|token| !token.starts_with(PENDING_AGENT_PREFIX));
    let name = if is_secret { concealed(id) } else { None };
    name.unwrap_or_else(|| id.clone())
}

/// Returns an agent's placeholder ID, or `None` if it does not use a join token.
pub fn concealed(agent: &SpiffeId) -> Option<SpiffeId> {
    name_of_token(agent.trust_domain(), &join_token_hash(agent)?)
}

/// Returns the placeholder ID of the agent for the token with this hash.
pub fn name_of_token(domain: &TrustDomain, hash: &[u8; 32]) -> Option<SpiffeId> {
    let name = format!("{PENDING_AGENT_PREFIX}{}", hex::encode(hash));
    SpiffeId::agent_id(domain, JOIN_TOKEN_METHOD, &name).ok()
}
