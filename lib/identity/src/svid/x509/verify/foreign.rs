//! Verifies node certificates that are not SVIDs against a list of CAs, regardless of their names. Proof of possession
//! is in `x509pop`.
//!
//! Limits are checked before any cryptography. Every returned issuer is either in the verified path or has the same
//! name and key as an issuer in that path.

use std::cell::RefCell;

use rustls_pki_types::CertificateDer;
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, VerifiedPath};

use super::path::{
    NATIVE_SIGNATURE_ALGORITHMS, candidate_intermediates, from_unix_time, unix_time,
};
use super::{CHAIN_CERTIFICATES_MAX, PathAnchor, PathRequirements, Usage, X509SvidError};
use crate::clock::Timestamp;
use crate::svid::x509::anchor::check_signing_certificate;
use crate::svid::x509::certificate::Certificate;
use crate::svid::x509::structure::{CERTIFICATE_BYTES_MAX, CertificateError};

/// A verified certificate that need not be an SVID.
#[derive(Debug, Clone)]
pub struct NonSvidCertificate<'a> {
    /// The leaf of the chain.
    pub certificate: Certificate<'a>,
    /// The DER certificates of the issuers, starting with the direct issuer.
    pub issuers: Vec<Vec<u8>>,
}

/// An error verifying a non-SVID certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NonSvidCertificateError {
    /// The chain is empty or too long.
    #[error("expected 1 to {CHAIN_CERTIFICATES_MAX} certificates, found {0}")]
    ChainLength(usize),
    /// A certificate cannot be parsed.
    #[error("cannot parse the certificate")]
    Unreadable(#[from] CertificateError),
    /// The leaf is a CA, or its keyUsage lacks digitalSignature.
    #[error("the certificate's key usage does not allow digital signatures")]
    NoDigitalSignature,
    /// No path leads to a listed authority.
    #[error("the certificate does not chain to any of the listed CAs")]
    UnknownIssuer,
    /// The leaf or an intermediate has expired.
    #[error("the certificate or one of its issuers expired at {0}")]
    Expired(Timestamp),
    /// The leaf or an intermediate is not valid yet.
    #[error("the certificate or one of its issuers is not valid before {0}")]
    NotYetValid(Timestamp),
    /// An issuer is invalid.
    #[error(transparent)]
    Issuer(#[from] X509SvidError),
    /// The path violates another rule of RFC 5280.
    #[error("the certificate path is invalid: {0}")]
    InvalidCertificatePath(String),
}

/// Accepts any extendedKeyUsage, since node certificates serve many purposes.
struct AnyPurpose;

impl ExtendedKeyUsageValidator for AnyPurpose {
    fn validate(&self, _purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        Ok(())
    }
}

/// Verifies a chain, leaf first, against these authorities.
///
/// # Errors
/// See [`NonSvidCertificateError`].
pub fn verify_non_svid_certificate<'a>(
    chain: &'a [CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
    now: Timestamp,
) -> Result<NonSvidCertificate<'a>, NonSvidCertificateError> {
    let (leaf, intermediates) = match chain.split_first() {
        Some(parts) if chain.len() <= CHAIN_CERTIFICATES_MAX => parts,
        _ => return Err(NonSvidCertificateError::ChainLength(chain.len())),
    };
    if let Some(large) = chain.iter().find(|one| one.len() > CERTIFICATE_BYTES_MAX) {
        let length = large.len();
        return Err(CertificateError::TooLarge { length }.into());
    }
    let certificate = Certificate::parse(leaf)?;
    let usage = certificate.content.key_usage;
    if certificate.content.is_ca() || !usage.is_some_and(|usage| usage.digital_signature()) {
        return Err(NonSvidCertificateError::NoDigitalSignature);
    }
    let anchors: Vec<_> = authorities
        .iter()
        .filter_map(|der| PathAnchor::parse(der, false))
        .filter(|anchor| anchor.validity().contains(now))
        .collect();
    let intermediates = candidate_intermediates(intermediates, &anchors)?;
    let trust_anchors: Vec<_> = anchors.iter().map(|a| a.trust_anchor.clone()).collect();
    let issuers = RefCell::new(Vec::new());
    let refusal = RefCell::new(None);
    let check = |path: &VerifiedPath<'_>| {
        let mut all = trust_anchors.iter().zip(&anchors);
        let anchor = all.find(|(anchor, _)| std::ptr::eq(*anchor, path.anchor()));
        match path_issuers(path, anchor.map(|(_, anchor)| anchor), &anchors, now) {
            Ok(found) => {
                issuers.replace(found);
                Ok(())
            }
            Err(error) => {
                refusal.replace(Some(error));
                Err(webpki::Error::UnknownIssuer)
            }
        }
    };
    let end_entity = EndEntityCert::try_from(leaf).map_err(from_webpki)?;
    let verified = end_entity.verify_for_usage(
        NATIVE_SIGNATURE_ALGORITHMS,
        &trust_anchors,
        &intermediates,
        unix_time(now),
        AnyPurpose,
        None,
        Some(&check),
    );
    if let Err(error) = verified {
        return Err(refusal.take().unwrap_or_else(|| from_webpki(error)));
    }
    Ok(NonSvidCertificate {
        certificate,
        issuers: issuers.take(),
    })
}

/// Returns the issuers of a path after checking that each may sign. Renewals of the anchor with the same key are
/// included, since the path could have ended at any of them.
fn path_issuers(
    path: &VerifiedPath<'_>,
    anchor: Option<&PathAnchor<'_>>,
    anchors: &[PathAnchor<'_>],
    now: Timestamp,
) -> Result<Vec<Vec<u8>>, NonSvidCertificateError> {
    let anchor = anchor.ok_or(NonSvidCertificateError::UnknownIssuer)?;
    let mut issuers = Vec::new();
    for intermediate in path.intermediate_certificates() {
        let der = intermediate.der();
        let content = Certificate::parse(&der)?.content;
        check_signing_certificate(&content)
            .map_err(|_| X509SvidError::IntermediateLacksKeyCertSign)?;
        issuers.push(der.to_vec());
    }
    let requirements = PathRequirements {
        now,
        usage: Usage::Either,
        require_hybrid: false,
        refuse_tainted: false,
        authorities: None,
    };
    anchor.check(issuers.len(), &requirements)?;
    let twins = anchors
        .iter()
        .filter(|other| other.has_same_name_and_key(anchor));
    issuers.extend(twins.map(|twin| twin.certificate.parts.der.to_vec()));
    Ok(issuers)
}

fn from_webpki(error: webpki::Error) -> NonSvidCertificateError {
    match error {
        webpki::Error::UnknownIssuer => NonSvidCertificateError::UnknownIssuer,
        webpki::Error::CertExpired { not_after, .. } => {
            NonSvidCertificateError::Expired(from_unix_time(not_after))
        }
        webpki::Error::CertNotValidYet { not_before, .. } => {
            NonSvidCertificateError::NotYetValid(from_unix_time(not_before))
        }
        other => NonSvidCertificateError::InvalidCertificatePath(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use rcgen::{
        BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    };

    use super::*;

    const NOW: i64 = 1_790_000_000;

    fn authority(name: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
    }

    fn machine() -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "web-1");
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params
    }

    fn verify(
        chain: &[CertificateDer<'_>],
        authorities: &[CertificateDer<'_>],
    ) -> Result<Vec<Vec<u8>>, NonSvidCertificateError> {
        let now = Timestamp::from_unix_secs(NOW);
        verify_non_svid_certificate(chain, authorities, now).map(|verified| verified.issuers)
    }

    #[test]
    fn those_who_vouch_are_listed_from_the_issuer_up() {
        let root_key = KeyPair::generate().unwrap();
        let root = authority("root").self_signed(&root_key).unwrap();
        // The same authority, renewed with the same key.
        let renewed = authority("root").self_signed(&root_key).unwrap();
        let root_issuer = Issuer::new(authority("root"), &root_key);
        let middle_key = KeyPair::generate().unwrap();
        let middle = authority("middle").signed_by(&middle_key, &root_issuer);
        let middle = middle.unwrap();
        let key = KeyPair::generate().unwrap();
        let leaf = machine().signed_by(&key, &Issuer::new(authority("middle"), &middle_key));
        let chain = [leaf.unwrap().der().clone(), middle.der().clone()];
        let listed = [root.der().clone(), renewed.der().clone()];
        let issuers = verify(&chain, &listed).unwrap();
        let expected = [middle.der(), root.der(), renewed.der()].map(|der| der.to_vec());
        assert_eq!(issuers, expected);

        let stranger = authority("root").self_signed(&KeyPair::generate().unwrap());
        for listed in [vec![], vec![stranger.unwrap().der().clone()]] {
            assert!(verify(&chain, &listed).is_err());
        }
        assert!(verify(&chain[..1], &listed).is_err(), "no intermediate");
        assert!(verify(&chain[1..], &listed).is_err(), "an authority itself");
        let long = vec![chain[0].clone(); CHAIN_CERTIFICATES_MAX + 1];
        let refused = verify(&long, &listed);
        let length = CHAIN_CERTIFICATES_MAX + 1;
        assert_eq!(refused, Err(NonSvidCertificateError::ChainLength(length)));
    }

    #[test]
    fn a_certificate_that_is_listed_itself_vouches_for_nobody() {
        let key = KeyPair::generate().unwrap();
        let own = machine().self_signed(&key).unwrap().der().clone();
        assert!(verify(std::slice::from_ref(&own), std::slice::from_ref(&own)).is_err());
    }
}
