//! Verifies alternative signatures. Use [`verify_alternative`] for a single certificate and [`verify_path`] for a
//! certification path.
//!
//! If an issuer has an alternative key, the certificates it issues must carry an alternative signature made with that
//! key. If the anchor has an alternative key, every intermediate must have one too. A missing signature is treated the
//! same as an invalid signature. Native signatures, validity and names are always checked separately.

use der::Decode as _;
use der::asn1::{BitStringRef, ObjectIdentifier};

use super::pretbs::pre_tbs_certificate;
use super::{
    ALT_SIGNATURE_ALGORITHM, ALT_SIGNATURE_VALUE, AlternativeAlgorithm, SUBJECT_ALT_PUBLIC_KEY_INFO,
};
use crate::svid::x509::structure::{
    CertificateParts, ExtensionParts, PublicKeyParts, TbsParts, bit_string_bytes,
};

/// An error in hybrid verification.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HybridError {
    /// The issuer has an alternative key, but the certificate's alternative signature is missing or incomplete.
    #[error(
        "alternative signature is missing (no extension {oid}), but the issuer has an alternative key"
    )]
    MissingExtension {
        /// The missing extension.
        oid: ObjectIdentifier,
    },
    /// An alternative signature extension is marked critical, which would cause verifiers without hybrid support to
    /// reject the certificate.
    #[error("extension {oid} is critical")]
    CriticalExtension {
        /// The critical extension.
        oid: ObjectIdentifier,
    },
    /// An alternative key or signature cannot be decoded or has the wrong length.
    #[error("extension {oid} is malformed")]
    MalformedExtension {
        /// Extension that contains the malformed value.
        oid: ObjectIdentifier,
    },
    /// The certificate's alternative algorithm does not match the issuer's alternative key.
    #[error("alternative signature algorithm does not match the issuer's alternative key")]
    AlgorithmMismatch,
    /// The algorithm is not ML-DSA-44, -65 or -87 without parameters.
    // Do not reword: the replicated state can store this text as the cause of an `AnchorError`.
    #[error("alternative key is of an unknown algorithm")]
    UnknownAlgorithm,
    /// The alternative signature does not verify with the issuer's alternative key.
    #[error("invalid alternative signature")]
    SignatureMismatch,
    /// The anchor has an alternative key, but an intermediate does not.
    #[error("intermediate has no alternative key, but the anchor has one")]
    IntermediateWithoutKey,
    /// The policy requires alternative signatures, but the anchor has no alternative key.
    #[error("anchor has no alternative key, but this trust domain requires hybrid signatures")]
    AnchorWithoutKey,
}

/// Returns the certificate's alternative key as a DER SubjectPublicKeyInfo, if it has one.
///
/// # Errors
/// Returns [`HybridError::MalformedExtension`] or [`HybridError::UnknownAlgorithm`] if the key is present but unusable.
/// An unusable key must not be treated as absent.
pub fn alternative_spki<'a>(tbs: &TbsParts<'a>) -> Result<Option<&'a [u8]>, HybridError> {
    let Some(extension) = tbs.extension(SUBJECT_ALT_PUBLIC_KEY_INFO) else {
        return Ok(None);
    };
    let oid = SUBJECT_ALT_PUBLIC_KEY_INFO;
    let key = PublicKeyParts::parse(extension.value)
        .map_err(|_| HybridError::MalformedExtension { oid })?;
    AlternativeAlgorithm::from_algorithm_identifier(key.algorithm)
        .ok_or(HybridError::UnknownAlgorithm)?;
    Ok(Some(extension.value))
}

/// Verifies the alternative signature on `certificate` using the key in `issuer_spki`.
///
/// # Errors
/// See [`HybridError`].
pub fn verify_alternative(
    certificate: &CertificateParts<'_>,
    issuer_spki: &[u8],
) -> Result<(), HybridError> {
    let key = PublicKeyParts::parse(issuer_spki).map_err(|_| HybridError::MalformedExtension {
        oid: SUBJECT_ALT_PUBLIC_KEY_INFO,
    })?;
    let algorithm = AlternativeAlgorithm::from_algorithm_identifier(key.algorithm)
        .ok_or(HybridError::UnknownAlgorithm)?;
    let named = demand(&certificate.tbs, ALT_SIGNATURE_ALGORITHM)?;
    let value = demand(&certificate.tbs, ALT_SIGNATURE_VALUE)?;
    if named.value != key.algorithm {
        return Err(HybridError::AlgorithmMismatch);
    }
    let malformed = HybridError::MalformedExtension {
        oid: ALT_SIGNATURE_VALUE,
    };
    let signature = BitStringRef::from_der(value.value).and_then(bit_string_bytes);
    let signature = signature.map_err(|_| malformed.clone())?;
    if signature.len() != algorithm.signature_length() {
        return Err(malformed);
    }
    let message = pre_tbs_certificate(&certificate.tbs).map_err(|_| malformed)?;
    algorithm
        .verification_algorithm()
        .verify_signature(key.key, &message, signature)
        .map_err(|_| HybridError::SignatureMismatch)
}

fn demand<'t, 'a>(
    tbs: &'t TbsParts<'a>,
    oid: ObjectIdentifier,
) -> Result<&'t ExtensionParts<'a>, HybridError> {
    let extension = tbs
        .extension(oid)
        .ok_or(HybridError::MissingExtension { oid })?;
    if extension.critical {
        Err(HybridError::CriticalExtension { oid })
    } else {
        Ok(extension)
    }
}

/// Verifies the alternative signatures of a path whose native signatures have been verified.
///
/// `anchor_spkis` contains the alternative keys of all anchors that have the same name and native key as the path's
/// anchor. This prevents a downgrade attack using a copy of the anchor without extension 72. `path` starts at the
/// certificate issued by the anchor and ends at the leaf. Returns true if the whole path is hybrid.
///
/// # Errors
/// See [`HybridError`].
pub fn verify_path(
    anchor_spkis: &[&[u8]],
    path: &[&CertificateParts<'_>],
) -> Result<bool, HybridError> {
    let hybrid = !anchor_spkis.is_empty();
    let mut issuer_spkis = anchor_spkis.to_vec();
    let (last, above) = match path.split_last() {
        Some((leaf, intermediates)) => (*leaf, intermediates),
        None => return Ok(hybrid),
    };
    for certificate in above {
        verify_by_any(certificate, &issuer_spkis)?;
        let spki = alternative_spki(&certificate.tbs)?;
        if hybrid && spki.is_none() {
            return Err(HybridError::IntermediateWithoutKey);
        }
        issuer_spkis = spki.into_iter().collect();
    }
    verify_by_any(last, &issuer_spkis)?;
    Ok(hybrid)
}

fn verify_by_any(certificate: &CertificateParts<'_>, spkis: &[&[u8]]) -> Result<(), HybridError> {
    let mut outcome = Ok(());
    for spki in spkis {
        outcome = verify_alternative(certificate, spki);
        if outcome.is_ok() {
            return Ok(());
        }
    }
    outcome
}
