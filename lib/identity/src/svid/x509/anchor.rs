//! Checks which certificates may be trust anchors in a bundle.
//!
//! Path building treats an anchor as just a name and a key, so this module checks that the anchor is a signing
//! certificate and that its alternative key, if any, is usable. A leaf can never be an anchor, so a bundle cannot be
//! used to make an SVID its own root of trust. An unusable alternative key is an error, and is not treated as absent.
//! Validity and path length are checked during chain verification.

use super::certificate::{Certificate, CertificateContent};
use super::profile::compute_key_id;
use super::structure::CertificateError;
use crate::hybrid::HybridError;
use crate::hybrid::verify::alternative_spki;
use crate::jose::jwk::{Jwk, JwkError};

/// The reason why a certificate cannot sign certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SigningCertificateError {
    /// basicConstraints is absent or does not set cA (X509-SVID section 4.1).
    #[error("cA is not set")]
    NotAnAuthority,
    /// keyUsage is present without keyCertSign (X509-SVID section 4.3).
    #[error("keyCertSign is not set")]
    NoKeyCertSign,
}

/// The reason why a certificate cannot be a trust anchor.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AnchorError {
    /// Concatenated certificates cannot be split.
    #[error("not a DER certificate")]
    Malformed(#[source] der::Error),
    /// The bytes are not exactly one valid certificate.
    #[error("certificate cannot be read")]
    Certificate(#[from] CertificateError),
    /// The certificate is not a CA certificate.
    #[error("certificate is not a signing certificate")]
    NotSigningCertificate(#[from] SigningCertificateError),
    /// The public key's type is not supported by JWK or the verifier.
    #[error("public key cannot be used")]
    PublicKey(#[source] JwkError),
    /// The alternative key is malformed or of an unsupported type.
    #[error("alternative public key cannot be used")]
    InvalidAlternativeKey(#[from] HybridError),
}

impl AnchorError {
    pub(crate) const fn is_unsupported_algorithm(&self) -> bool {
        matches!(
            self,
            Self::PublicKey(JwkError::InvalidSpki | JwkError::UnknownCurve)
                | Self::InvalidAlternativeKey(HybridError::UnknownAlgorithm)
        )
    }
}

/// Checks that a certificate is marked as a CA. A missing keyUsage is accepted, since older non-SPIFFE roots have none
/// (RFC 5280 section 6.1.4 (n)).
///
/// # Errors
/// See [`SigningCertificateError`].
pub fn check_signing_certificate(
    content: &CertificateContent<'_>,
) -> Result<(), SigningCertificateError> {
    if !content.is_ca() {
        return Err(SigningCertificateError::NotAnAuthority);
    }
    if !content.key_usage.is_none_or(|usage| usage.key_cert_sign()) {
        return Err(SigningCertificateError::NoKeyCertSign);
    }
    Ok(())
}

/// Checks that `certificate` may be a trust anchor, and returns its public key and ID.
///
/// # Errors
/// See [`AnchorError`].
pub fn check_anchor(certificate: &[u8]) -> Result<(Jwk, String), AnchorError> {
    let certificate = Certificate::parse(certificate)?;
    check_signing_certificate(&certificate.content)?;
    alternative_spki(&certificate.parts.tbs)?;
    let public_key =
        Jwk::from_anchor_spki(certificate.parts.tbs.spki).map_err(AnchorError::PublicKey)?;
    Ok((public_key, hex::encode(key_id_of(&certificate))))
}

/// Returns a certificate's subject key identifier, or computes one from its key.
pub(super) fn key_id_of(certificate: &Certificate<'_>) -> Vec<u8> {
    let own = || compute_key_id(certificate.parts.tbs.spki).unwrap_or_default();
    certificate
        .content
        .subject_key_id
        .clone()
        .unwrap_or_else(own)
}
