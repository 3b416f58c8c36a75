//! Attestation by join token. The first node to present a token receives the identity associated with it.
//!
//! Tokens are looked up only by hash. As in SPIRE, the agent's SPIFFE ID contains the token itself. `apply()` checks
//! that the token exists and is still valid, and records which key consumed it, so if two agents present the same
//! token, exactly one succeeds. Tokens are created in `ca_server_api::services::agent`.

use async_trait::async_trait;
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use sha2::{Digest, Sha256};

use super::{AttestationError, AttestingNode, NodeAttestor, NodeEvidence, Verified};

/// The name of this method, which is also part of its agents' SPIFFE IDs.
pub const METHOD: &str = AttestorKind::JoinToken.name();
/// The type of the selector that contains the agent's own ID. Node aliases created with a token match on this selector.
pub const SPIFFE_ID_SELECTOR: &str = "spiffe_id";
/// Maximum length of a token, which becomes a SPIFFE ID path segment. Longer tokens are rejected before hashing.
const TOKEN_MAX: usize = 255;

#[derive(Debug)]
pub struct JoinTokenAttestor;

#[async_trait]
impl NodeAttestor for JoinTokenAttestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    async fn attest(
        &self,
        trust_domain: &TrustDomain,
        payload: &[u8],
        _node: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        verify(trust_domain, payload)
    }
}

/// Returns the hash under which the replicated state stores a token.
#[must_use]
pub fn token_sha256(token: &[u8]) -> [u8; 32] {
    Sha256::digest(token).into()
}

/// Shorter tokens were chosen by an operator and may be guessable.
const UNGUESSABLE_LENGTH_MIN: usize = 32;

/// Returns the token hash of a payload that could be a join token, provided that the payload is long enough to be
/// unguessable.
#[must_use]
pub fn hash_if_join_token(payload: &[u8]) -> Option<[u8; 32]> {
    let lengths = UNGUESSABLE_LENGTH_MIN..=TOKEN_MAX;
    lengths
        .contains(&payload.len())
        .then(|| token_sha256(payload))
}

/// Returns the ID of the agent that attests with this token.
///
/// # Errors
/// If the token is not a valid SPIFFE ID path segment.
pub fn agent_id(trust_domain: &TrustDomain, token: &str) -> Result<SpiffeId, AttestationError> {
    if token.is_empty() || token.len() > TOKEN_MAX || token.contains('/') {
        return Err(AttestationError::Malformed(
            "a join token must be 1 to 255 letters, digits or -._",
        ));
    }
    SpiffeId::agent_id(trust_domain, METHOD, token).map_err(|_| {
        AttestationError::Malformed("a join token must be 1 to 255 letters, digits or -._")
    })
}

/// Returns an agent's selectors.
///
/// # Errors
/// Never fails for an ID returned by [`agent_id`].
pub fn selectors(agent_id: &SpiffeId) -> Result<Selectors, AttestationError> {
    let selector = Selector::new(SPIFFE_ID_SELECTOR, agent_id.as_str());
    let selector =
        selector.map_err(|_| AttestationError::Malformed("the agent's ID is too long"))?;
    Ok(Selectors::from([selector]))
}

/// Parses the payload of a join token attestation.
///
/// # Errors
/// If it is not a well-formed token.
pub fn verify(
    trust_domain: &TrustDomain,
    payload: &[u8],
) -> Result<Verified<NodeEvidence>, AttestationError> {
    let token = std::str::from_utf8(payload)
        .map_err(|_| AttestationError::Malformed("the join token is not valid UTF-8"))?;
    let agent_id = agent_id(trust_domain, token)?;
    let hash = token_sha256(payload);
    Ok(Verified(NodeEvidence {
        selectors: selectors(&agent_id)?,
        agent_id,
        method: METHOD,
        can_reattest: false,
        join_token_sha256: Some(hash),
        instance: None,
        ek_sha256: None,
        evidence_sha256: Sha256::digest(hash).into(),
    }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::conformance::{ValidEvidence, check_attestor};

    fn domain() -> TrustDomain {
        TrustDomain::parse("example.org").unwrap()
    }

    #[test]
    fn a_token_names_its_agent_and_nothing_of_it_is_in_the_evidence_hash() {
        let evidence = verify(&domain(), b"tok-1").unwrap();
        assert_eq!(
            evidence.agent_id.as_str(),
            "spiffe://example.org/spire/agent/join_token/tok-1"
        );
        assert_eq!(evidence.join_token_sha256, Some(token_sha256(b"tok-1")));
        assert_ne!(Some(evidence.evidence_sha256), evidence.join_token_sha256);
        assert!(!evidence.can_reattest);
    }

    #[tokio::test]
    async fn it_conforms() {
        let secret_bytes = b"a5f0c1e6-7a2d-4c3e".to_vec();
        let good = ValidEvidence {
            payload: secret_bytes.clone(),
            answer: &|_| Vec::new(),
            secret_bytes,
        };
        check_attestor(&JoinTokenAttestor, good).await;
    }

    #[test]
    fn payloads_that_are_no_token_are_refused() {
        let long = "x".repeat(256);
        for payload in [
            "",
            "a/b",
            "../../server",
            "..",
            "a b",
            "a%2fb",
            "tok\n",
            long.as_str(),
        ] {
            assert!(
                verify(&domain(), payload.as_bytes()).is_err(),
                "{payload:?}"
            );
        }
        assert!(verify(&domain(), &[0xff, 0xfe]).is_err());
    }
}
