//! Signing keys and signature verification.
//!
//! [`verify_signature`] only accepts a [`KeyAlgorithm`] for which we can also generate a [`SigningKey`]. The active key
//! is selected by `rotation` and the state machine.

mod signing_key;

use std::fmt;

use rustls_pki_types::SignatureVerificationAlgorithm;
use sha2::{Digest as _, Sha256};

use crate::svid::x509::structure::PublicKeyParts;

pub use signing_key::SigningKey;

/// The key types that Mintmark generates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyAlgorithm {
    /// ECDSA on P-256 with SHA-256, the default everywhere.
    EcP256,
    /// ECDSA on P-384 with SHA-384.
    EcP384,
    /// Ed25519, for log checkpoints.
    Ed25519,
    /// ML-DSA-65 (FIPS 204), pure, with an empty context.
    MlDsa65,
    /// RSA-2048 with PKCS #1 v1.5 and SHA-256, for tokens sent to external services, some of which accept only RSA.
    Rsa2048,
}

impl KeyAlgorithm {
    /// The algorithms for certificates, servers and agents. RSA is excluded because it is only used for tokens.
    pub const ALL: [Self; 4] = [Self::EcP256, Self::EcP384, Self::Ed25519, Self::MlDsa65];

    /// The name used in configuration and messages.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::EcP256 => "ec-p256",
            Self::EcP384 => "ec-p384",
            Self::Ed25519 => "ed25519",
            Self::MlDsa65 => "ml-dsa-65",
            Self::Rsa2048 => "rsa-2048",
        }
    }

    /// Returns the verification algorithm for signatures by this key type.
    #[must_use]
    pub fn verification_algorithm(self) -> &'static dyn SignatureVerificationAlgorithm {
        match self {
            Self::EcP256 => webpki::aws_lc_rs::ECDSA_P256_SHA256,
            Self::EcP384 => webpki::aws_lc_rs::ECDSA_P384_SHA384,
            Self::Ed25519 => webpki::aws_lc_rs::ED25519,
            Self::MlDsa65 => webpki::aws_lc_rs::ML_DSA_65,
            Self::Rsa2048 => webpki::aws_lc_rs::RSA_PKCS1_2048_8192_SHA256,
        }
    }

    /// Returns the key type of a DER SubjectPublicKeyInfo, or `None` if it is unsupported.
    #[must_use]
    pub fn from_spki(spki: &[u8]) -> Option<Self> {
        let parts = PublicKeyParts::parse(spki).ok()?;
        Self::ALL
            .into_iter()
            .find(|kind| parts.has_algorithm(&kind.verification_algorithm().public_key_alg_id()))
    }

    /// Like [`Self::from_spki`], but for an upstream CA's key. RSA keys of any size map to [`Self::Rsa2048`], because
    /// they all use the same signature algorithm.
    #[must_use]
    pub fn from_issuer_spki(spki: &[u8]) -> Option<Self> {
        let rsa = Self::Rsa2048.verification_algorithm().public_key_alg_id();
        let is_rsa = PublicKeyParts::parse(spki).ok()?.has_algorithm(&rsa);
        Self::from_spki(spki).or(is_rsa.then_some(Self::Rsa2048))
    }
}

/// Returns true if a DER SubjectPublicKeyInfo contains an ML-DSA-65 key.
#[must_use]
pub fn is_ml_dsa_key(spki: &[u8]) -> bool {
    KeyAlgorithm::from_spki(spki) == Some(KeyAlgorithm::MlDsa65)
}

impl fmt::Display for KeyAlgorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An error generating, parsing or using a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The bytes are not a private key of the expected type.
    #[error("private key is malformed or of another kind")]
    Malformed,
    /// The cryptographic library failed.
    #[error("key operation failed: {0}")]
    Failed(String),
}

/// An error verifying a signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SignatureError {
    /// The public key is malformed or of an unsupported type.
    #[error("public key is malformed or of an unknown kind")]
    InvalidPublicKey,
    /// The signature does not match the key and message.
    #[error("signature does not match")]
    Mismatch,
}

/// Verifies a signature made by [`SigningKey::sign`]. `spki` is a DER SubjectPublicKeyInfo.
///
/// # Errors
/// See [`SignatureError`].
pub fn verify_signature(
    spki: &[u8],
    message: &[u8],
    signature: &[u8],
) -> Result<(), SignatureError> {
    let kind = KeyAlgorithm::from_spki(spki).ok_or(SignatureError::InvalidPublicKey)?;
    let key = PublicKeyParts::parse(spki).map_err(|_| SignatureError::InvalidPublicKey)?;
    kind.verification_algorithm()
        .verify_signature(key.key, message, signature)
        .map_err(|_| SignatureError::Mismatch)
}

/// Returns the SHA-256 of a DER SubjectPublicKeyInfo, which identifies the key in records and logs.
#[must_use]
pub fn spki_sha256(spki: &[u8]) -> [u8; 32] {
    Sha256::digest(spki).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn algorithms_are_read_back_from_their_keys() {
        for kind in KeyAlgorithm::ALL {
            let key = SigningKey::generate(kind).unwrap();
            assert_eq!(KeyAlgorithm::from_spki(key.spki_der()), Some(kind));
        }
        assert_eq!(KeyAlgorithm::from_spki(b"\x30\x00"), None);
    }

    #[test]
    fn a_signature_counts_only_for_its_key_message_and_bytes() {
        for kind in KeyAlgorithm::ALL {
            let key = SigningKey::generate(kind).unwrap();
            let other = SigningKey::generate(kind).unwrap();
            let mut signature = key.sign(b"message").unwrap();
            assert_eq!(
                verify_signature(key.spki_der(), b"message", &signature),
                Ok(())
            );
            let mismatch = Err(SignatureError::Mismatch);
            assert_eq!(
                verify_signature(key.spki_der(), b"massage", &signature),
                mismatch
            );
            assert_eq!(
                verify_signature(other.spki_der(), b"message", &signature),
                mismatch
            );
            let last = signature.len() - 1;
            signature[last] ^= 1;
            assert_eq!(
                verify_signature(key.spki_der(), b"message", &signature),
                mismatch
            );
            assert_eq!(
                verify_signature(&key.spki_der()[1..], b"message", &signature),
                Err(SignatureError::InvalidPublicKey)
            );
        }
    }
}
