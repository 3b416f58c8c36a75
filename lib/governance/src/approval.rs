//! Signed approvals of critical actions.
//!
//! A signature covers the hash of an [`ActionStatement`], which binds the signature to a specific request, cluster and
//! epoch, and to everything that the approver was shown. Verification is a pure function, so all servers reach the same
//! result. `ca-server/state` decides who may approve.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::jose::JwsAlgorithm;
use mintmark_identity::key_manager::{KeyAlgorithm, KeyError, SigningKey, verify_signature};
use mintmark_identity::random_id;
use sha2::{Digest as _, Sha256};

/// Maximum size of a policy in bytes. It must fit into an approval request.
pub const POLICY_BYTES_MAX: usize = 24 * 1024;

/// Domain separator for the action hash.
const ACTION_CONTEXT: &[u8] = b"mintmark action v1";
/// Domain separator for the signature. Operators use the same key for other purposes, such as TLS handshakes.
const APPROVAL_CONTEXT: &[u8] = b"mintmark approval v1\0";

random_id! {
    /// The ID of an approval request: 128 random bits, written as 32 hexadecimal digits.
    RequestId, "a request's id has 32 hexadecimal digits in lower case"
}

/// The data that an approval covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActionStatement<'a> {
    /// Name of the trust domain.
    pub trust_domain: &'a str,
    /// The cluster's random ID.
    pub cluster_id: &'a [u8],
    /// The cluster's epoch, which changes with every restore.
    pub epoch: u64,
    /// The ID of the approved request. Including it prevents the signature from being reused for another request.
    pub request: RequestId,
    /// SPIFFE ID of the requester.
    pub requester: &'a str,
    /// The reason given by the requester.
    pub reason: &'a str,
    /// When the request expires.
    pub expires_at: Timestamp,
    /// The encoded command.
    pub action: &'a [u8],
    /// The encoded before-and-after diff. It is empty for requests that were opened before format 7.
    pub changes: &'a [u8],
}

/// The approval's signature is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("signature is not one of this key for this action")]
pub struct ApprovalError;

impl ActionStatement<'_> {
    /// Returns the SHA-256 of all fields, each prefixed with its length. Empty `changes` are omitted, so that earlier
    /// approvals still verify.
    #[must_use]
    pub fn sha256(&self) -> [u8; 32] {
        let epoch = self.epoch.to_be_bytes();
        let expires_at = self.expires_at.unix_millis().to_be_bytes();
        let request = self.request.to_string();
        let fields: [&[u8]; 9] = [
            ACTION_CONTEXT,
            self.trust_domain.as_bytes(),
            self.cluster_id,
            &epoch,
            request.as_bytes(),
            self.requester.as_bytes(),
            self.reason.as_bytes(),
            &expires_at,
            self.action,
        ];
        let mut hasher = Sha256::new();
        let changes = Some(self.changes).filter(|changes| !changes.is_empty());
        for field in fields.into_iter().chain(changes) {
            hasher.update((field.len() as u64).to_be_bytes());
            hasher.update(field);
        }
        hasher.finalize().into()
    }
}

/// Signs an approval of the action with this hash.
///
/// # Errors
/// [`KeyError`] if signing fails or the key is neither P-256 nor ML-DSA-65.
pub fn sign_approval(key: &SigningKey, action_sha256: &[u8; 32]) -> Result<Vec<u8>, KeyError> {
    match key.algorithm() {
        KeyAlgorithm::EcP256 => key.sign_jws(&message(action_sha256)),
        KeyAlgorithm::MlDsa65 => key.sign(&message(action_sha256)),
        other => Err(KeyError::Failed(format!(
            "{other} keys cannot sign approvals"
        ))),
    }
}

/// Verifies that the holder of the key in `spki` approved the action with this hash.
///
/// # Errors
/// [`ApprovalError`].
pub fn verify_approval(
    spki: &[u8],
    action_sha256: &[u8; 32],
    signature: &[u8],
) -> Result<(), ApprovalError> {
    if is_ml_dsa(spki) {
        return verify_signature(spki, &message(action_sha256), signature)
            .map_err(|_| ApprovalError);
    }
    let verified = JwsAlgorithm::Es256.verify(spki, &message(action_sha256), signature);
    verified.map_err(|_| ApprovalError)
}

/// Returns an approval's key and signature as its audit event records them. With ML-DSA they exceed the size of an
/// event, so it contains their SHA-256 hashes.
#[must_use]
pub fn logged_key_and_signature(spki: &[u8], signature: &[u8]) -> [Vec<u8>; 2] {
    [spki, signature].map(|part| match is_ml_dsa(spki) {
        true => Sha256::digest(part).to_vec(),
        false => part.to_vec(),
    })
}

fn is_ml_dsa(spki: &[u8]) -> bool {
    KeyAlgorithm::from_spki(spki) == Some(KeyAlgorithm::MlDsa65)
}

fn message(action_sha256: &[u8; 32]) -> Vec<u8> {
    [APPROVAL_CONTEXT, action_sha256].concat()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use super::*;

    const STATEMENT: ActionStatement<'static> = ActionStatement {
        trust_domain: "example.org",
        cluster_id: &[9; 16],
        epoch: 1,
        request: RequestId::from_bytes([7; 16]),
        requester: "spiffe://example.org/ops",
        reason: "its key leaked",
        expires_at: Timestamp::from_unix_millis(1_795_518_000_000),
        action: &[1, 2, 3],
        changes: &[],
    };

    #[test]
    fn an_approval_is_for_one_action_by_one_key() {
        let key = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
        let other = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
        let action = STATEMENT.sha256();
        let signature = sign_approval(&key, &action).unwrap();
        assert_eq!(verify_approval(key.spki_der(), &action, &signature), Ok(()));
        assert!(verify_approval(other.spki_der(), &action, &signature).is_err());
        for place in 0..signature.len() {
            let mut changed = signature.clone();
            changed[place] ^= 1;
            assert!(verify_approval(key.spki_der(), &action, &changed).is_err());
        }
        let edwards = SigningKey::generate(KeyAlgorithm::Ed25519).unwrap();
        assert!(sign_approval(&edwards, &action).is_err());
    }

    #[test]
    fn an_ml_dsa_approval_verifies_and_is_logged_as_hashes() {
        let key = SigningKey::generate(KeyAlgorithm::MlDsa65).unwrap();
        let (spki, action) = (key.spki_der(), STATEMENT.sha256());
        let signature = sign_approval(&key, &action).unwrap();
        assert_eq!(verify_approval(spki, &action, &signature), Ok(()));
        assert!(verify_approval(spki, &[0; 32], &signature).is_err());
        let hashes = [spki, &signature].map(|part| Sha256::digest(part).to_vec());
        assert_eq!(logged_key_and_signature(spki, &signature), hashes);
    }

    #[test]
    fn every_field_changes_the_hash_and_none_runs_into_the_next() {
        let changed = [
            STATEMENT,
            ActionStatement {
                trust_domain: "example.com",
                ..STATEMENT
            },
            ActionStatement {
                cluster_id: &[8; 16],
                ..STATEMENT
            },
            ActionStatement {
                epoch: 2,
                ..STATEMENT
            },
            ActionStatement {
                request: RequestId::from_bytes([8; 16]),
                ..STATEMENT
            },
            ActionStatement {
                requester: "spiffe://example.org/opsi",
                reason: "ts key leaked",
                ..STATEMENT
            },
            ActionStatement {
                expires_at: Timestamp::from_unix_millis(1_795_518_000_001),
                ..STATEMENT
            },
            ActionStatement {
                action: &[1, 2, 4],
                ..STATEMENT
            },
            ActionStatement {
                action: &[1, 2],
                changes: &[3],
                ..STATEMENT
            },
            ActionStatement {
                changes: &[3],
                ..STATEMENT
            },
        ];
        let hashes: std::collections::BTreeSet<_> =
            changed.iter().map(ActionStatement::sha256).collect();
        assert_eq!(hashes.len(), changed.len());
    }

    /// External verifiers depend on this encoding staying stable.
    #[test]
    fn the_hash_stays_what_it_is() {
        let mut bytes = Vec::new();
        let fields: [&[u8]; 9] = [
            b"mintmark action v1",
            b"example.org",
            &[9; 16],
            &[0, 0, 0, 0, 0, 0, 0, 1],
            b"07070707070707070707070707070707",
            b"spiffe://example.org/ops",
            b"its key leaked",
            &1_795_518_000_000_i64.to_be_bytes(),
            &[1, 2, 3],
        ];
        for field in fields {
            bytes.extend((field.len() as u64).to_be_bytes());
            bytes.extend(field);
        }
        assert_eq!(STATEMENT.sha256(), <[u8; 32]>::from(Sha256::digest(bytes)));
    }
}
