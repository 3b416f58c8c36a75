//! Statements signed by the trust-domain key. A node only needs the key's pin to verify them.
//!
//! The pin covers both halves of the hybrid key and both signatures must verify, so breaking one algorithm is not
//! enough. This module treats a statement (`mintmark.agent.v1.Statement`) as opaque bytes. The caller must check
//! freshness by comparing it with the last stored statement.

use sha2::{Digest as _, Sha256};

use crate::authority_key::AuthorityKey;
use crate::key_manager::{KeyError, verify_signature};
use crate::svid::x509::authority::{CaCertificate, CaCertificateError};

/// Prepended to a statement before signing, so that the signature is not valid in any other context.
pub const STATEMENT_DOMAIN_SEPARATOR: &[u8] = b"mintmark-statement-v1\0";

/// Domain separator for backup signatures.
const BACKUP_CONTEXT: &[u8] = b"mintmark-backup-v1\0";

/// Domain separator for a key's revocation of itself.
const REVOCATION_CONTEXT: &[u8] = b"mintmark-key-revocation-v1\0";

/// The hash that identifies a trust-domain key when a node joins.
pub type TrustDomainKeyPin = [u8; 32];

/// The two signatures on a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatementSignatures {
    /// The P-256 signature.
    pub native: Vec<u8>,
    /// The ML-DSA-65 signature.
    pub alternative: Vec<u8>,
}

/// An error signing or verifying a statement.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StatementError {
    /// The certificate of the trust-domain key cannot be read.
    #[error("cannot parse the certificate of the trust-domain key")]
    Certificate(#[from] CaCertificateError),
    /// The certificate has no ML-DSA-65 key.
    #[error("trust-domain key has no ML-DSA-65 component")]
    NotHybrid,
    /// The key is not the pinned one.
    #[error("trust-domain key {} does not match the pin", hex::encode(.found))]
    KeyPinMismatch {
        /// The pin of the presented key.
        found: TrustDomainKeyPin,
    },
    /// The P-256 signature does not verify.
    #[error("statement has an invalid native signature")]
    InvalidNativeSignature,
    /// The ML-DSA-65 signature does not verify.
    #[error("statement has an invalid alternative signature")]
    InvalidAlternativeSignature,
    /// The key could not sign.
    #[error("failed to sign the statement")]
    Sign(#[source] KeyError),
}

/// Computes the pin of a trust-domain key from its certificate. The pin is the SHA-256 of the concatenated P-256 and
/// ML-DSA-65 SubjectPublicKeyInfo structures, in that order.
///
/// # Errors
/// [`StatementError::NotHybrid`].
pub fn trust_domain_key_pin(
    certificate: &CaCertificate,
) -> Result<TrustDomainKeyPin, StatementError> {
    let alternative = certificate.alternative_spki();
    let alternative = alternative.ok_or(StatementError::NotHybrid)?;
    let mut hash = Sha256::new();
    hash.update(certificate.spki());
    hash.update(alternative);
    Ok(hash.finalize().into())
}

/// Signs the encoded `statement` with both halves of the trust-domain key.
///
/// # Errors
/// [`StatementError::NotHybrid`], [`StatementError::Sign`].
pub fn sign_trust_statement(
    key: &AuthorityKey,
    statement: &[u8],
) -> Result<StatementSignatures, StatementError> {
    sign(key, &[STATEMENT_DOMAIN_SEPARATOR, statement].concat())
}

/// Signs the SHA-256 of a backup's content.
///
/// # Errors
/// As [`sign_trust_statement`].
pub fn sign_backup(
    key: &AuthorityKey,
    sha256: &[u8; 32],
) -> Result<StatementSignatures, StatementError> {
    sign(key, &[BACKUP_CONTEXT, sha256].concat())
}

/// Signs the revocation of `key`, whose pin is `key_pin`.
///
/// # Errors
/// As [`sign_trust_statement`].
pub fn sign_revocation(
    key: &AuthorityKey,
    key_pin: &TrustDomainKeyPin,
) -> Result<StatementSignatures, StatementError> {
    sign(key, &[REVOCATION_CONTEXT, key_pin].concat())
}

fn sign(key: &AuthorityKey, message: &[u8]) -> Result<StatementSignatures, StatementError> {
    let alternative = key.alternative().ok_or(StatementError::NotHybrid)?;
    Ok(StatementSignatures {
        native: key.native().sign(message).map_err(StatementError::Sign)?,
        alternative: alternative.sign(message).map_err(StatementError::Sign)?,
    })
}

/// Verifies that the pinned key signed the encoded `statement`, and returns its parsed DER `certificate`.
///
/// # Errors
/// Fails if the certificate does not match `key_pin` or a signature is invalid.
pub fn verify_trust_statement(
    key_pin: &TrustDomainKeyPin,
    certificate: &[u8],
    statement: &[u8],
    signatures: &StatementSignatures,
) -> Result<CaCertificate, StatementError> {
    let message = [STATEMENT_DOMAIN_SEPARATOR, statement].concat();
    verify(key_pin, certificate, &message, signatures)
}

/// Verifies that the pinned key signed a backup whose content has this SHA-256.
///
/// # Errors
/// Fails if the certificate does not match `key_pin` or a signature is invalid.
pub fn verify_backup(
    key_pin: &TrustDomainKeyPin,
    certificate: &[u8],
    sha256: &[u8; 32],
    signatures: &StatementSignatures,
) -> Result<CaCertificate, StatementError> {
    let message = [BACKUP_CONTEXT, sha256].concat();
    verify(key_pin, certificate, &message, signatures)
}

/// Verifies that the key with this pin signed its own revocation.
///
/// # Errors
/// Fails if the certificate does not match `key_pin` or a signature is invalid.
pub fn verify_revocation(
    key_pin: &TrustDomainKeyPin,
    certificate: &[u8],
    signatures: &StatementSignatures,
) -> Result<(), StatementError> {
    let message = [REVOCATION_CONTEXT, key_pin].concat();
    verify(key_pin, certificate, &message, signatures).map(drop)
}

fn verify(
    pinned: &TrustDomainKeyPin,
    certificate: &[u8],
    message: &[u8],
    signatures: &StatementSignatures,
) -> Result<CaCertificate, StatementError> {
    let authority = CaCertificate::parse(certificate)?;
    let found = trust_domain_key_pin(&authority)?;
    if found != *pinned {
        return Err(StatementError::KeyPinMismatch { found });
    }
    let alternative = authority
        .alternative_spki()
        .ok_or(StatementError::NotHybrid)?;
    verify_signature(authority.spki(), message, &signatures.native)
        .map_err(|_| StatementError::InvalidNativeSignature)?;
    verify_signature(alternative, message, &signatures.alternative)
        .map_err(|_| StatementError::InvalidAlternativeSignature)?;
    Ok(authority)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entropy::SeededEntropy;
    use crate::svid::x509::peer_certificate::UNLIMITED_VALIDITY;
    use crate::svid::x509::{CaSubject, Serial, self_signed_authority};
    use crate::trust_domain::TrustDomain;

    fn certified(hybrid: bool) -> (AuthorityKey, Vec<u8>) {
        let key = AuthorityKey::generate(hybrid).unwrap();
        let certificate = self_signed_authority(
            &TrustDomain::parse("example.org").unwrap(),
            &key,
            Serial::draw(&SeededEntropy::new(1)),
            UNLIMITED_VALIDITY,
            &CaSubject::default(),
        );
        (key, certificate.unwrap())
    }

    fn pin_of(certificate: &[u8]) -> TrustDomainKeyPin {
        trust_domain_key_pin(&CaCertificate::parse(certificate).unwrap()).unwrap()
    }

    #[test]
    fn a_statement_of_the_pinned_key_verifies() {
        let (key, certificate) = certified(true);
        let signatures = sign_trust_statement(&key, b"statement").unwrap();
        let pinned = pin_of(&certificate);
        let verified = verify_trust_statement(&pinned, &certificate, b"statement", &signatures);
        assert_eq!(verified.unwrap().certificate_der(), certificate);
    }

    #[test]
    fn both_signatures_and_the_exact_bytes_count() {
        let (key, certificate) = certified(true);
        let pinned = pin_of(&certificate);
        let good = sign_trust_statement(&key, b"statement").unwrap();
        let verify = |statement: &[u8], signatures: &StatementSignatures| {
            verify_trust_statement(&pinned, &certificate, statement, signatures).err()
        };
        assert_eq!(
            verify(b"another", &good),
            Some(StatementError::InvalidNativeSignature)
        );
        let mut changed = good.clone();
        changed.native = key.native().sign(b"statement").unwrap();
        assert_eq!(
            verify(b"statement", &changed),
            Some(StatementError::InvalidNativeSignature)
        );
        let mut changed = good.clone();
        changed.alternative[0] ^= 1;
        assert_eq!(
            verify(b"statement", &changed),
            Some(StatementError::InvalidAlternativeSignature)
        );
        changed.alternative.clear();
        assert_eq!(
            verify(b"statement", &changed),
            Some(StatementError::InvalidAlternativeSignature)
        );
    }

    #[test]
    fn another_key_is_named_and_a_classical_one_is_refused() {
        let (key, certificate) = certified(true);
        let signatures = sign_trust_statement(&key, b"statement").unwrap();
        let (other_key, other) = certified(true);
        let found = pin_of(&other);
        let verified =
            verify_trust_statement(&pin_of(&certificate), &other, b"statement", &signatures);
        assert_eq!(
            verified.err(),
            Some(StatementError::KeyPinMismatch { found })
        );
        // The right certificate is useless without its private key.
        let forged = sign_trust_statement(&other_key, b"statement").unwrap();
        let verified =
            verify_trust_statement(&pin_of(&certificate), &certificate, b"statement", &forged);
        assert_eq!(verified.err(), Some(StatementError::InvalidNativeSignature));
        let (classical, certificate) = certified(false);
        assert_eq!(
            sign_trust_statement(&classical, b"s").err(),
            Some(StatementError::NotHybrid)
        );
        let verified = verify_trust_statement(&[0; 32], &certificate, b"statement", &signatures);
        assert_eq!(verified.err(), Some(StatementError::NotHybrid));
        let verified = verify_trust_statement(&[0; 32], b"rubbish", b"statement", &signatures);
        assert!(matches!(verified, Err(StatementError::Certificate(_))));
    }
}
