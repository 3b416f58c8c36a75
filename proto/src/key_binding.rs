//! Binds a node's evidence to the key that its agent requests an SVID for.

use mintmark_identity::node_attestors::AttestorKind;
use sha2::{Digest as _, Sha256};

/// Returns the value that fresh evidence must cover, derived from a server's challenge and the SHA-256 of the agent's
/// `SubjectPublicKeyInfo`. An attacker who intercepts or relays the evidence cannot use it for another key.
#[must_use]
pub fn bind(challenge: &[u8], key_sha256: &[u8; 32]) -> [u8; 32] {
    Sha256::new()
        .chain_update(b"mintmark-key-binding-v1\0")
        .chain_update(key_sha256)
        .chain_update(challenge)
        .finalize()
        .into()
}

/// Returns true for attestation methods that bind evidence to the agent's key. Any process on the machine can produce
/// this evidence, so servers audit key changes that were not authenticated by the previous key.
#[must_use]
pub fn is_binding_method(method: &str) -> bool {
    AttestorKind::from_name(method).is_some_and(|kind| kind.info().binds_key)
}
