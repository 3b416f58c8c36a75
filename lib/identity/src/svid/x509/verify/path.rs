//! Builds and validates the path from a leaf to an anchor. `verify` selects the anchors and checks the leaf.
//!
//! `webpki` builds the candidate paths. This module then runs the checks that `webpki` omits on the same certificates:
//! the intermediates' key usage, the anchor's validity and path length, and the alternative signatures. If a path fails
//! a check, the search continues with the next candidate.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use rustls_pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use webpki::aws_lc_rs as algorithms;
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter};

use super::{Usage, VerifiedX509Svid, X509SvidError};
use crate::bundle::{Bundle, BundleCertificate};
use crate::clock::Timestamp;
use crate::cluster_trust::{CertificateHash, certificate_hash};
use crate::hybrid::verify::{alternative_spki, verify_path};
use crate::hybrid::{AlternativeAlgorithm, HybridError};
use crate::spiffe_id::SpiffeId;
use crate::svid::x509::anchor::{check_signing_certificate, key_id_of};
use crate::svid::x509::certificate::Certificate;
use crate::svid::x509::structure::{CertificateParts, PublicKeyParts};
use crate::trust_domain::TrustDomain;
use crate::validity::Validity;

/// The accepted native signature algorithms.
pub(super) static NATIVE_SIGNATURE_ALGORITHMS: &[&dyn SignatureVerificationAlgorithm] = &[
    algorithms::ECDSA_P256_SHA256,
    algorithms::ECDSA_P256_SHA384,
    algorithms::ECDSA_P256_SHA512,
    algorithms::ECDSA_P384_SHA256,
    algorithms::ECDSA_P384_SHA384,
    algorithms::ECDSA_P384_SHA512,
    algorithms::ECDSA_P521_SHA256,
    algorithms::ECDSA_P521_SHA384,
    algorithms::ECDSA_P521_SHA512,
    algorithms::ED25519,
    algorithms::RSA_PKCS1_2048_8192_SHA256,
    algorithms::RSA_PKCS1_2048_8192_SHA384,
    algorithms::RSA_PKCS1_2048_8192_SHA512,
    algorithms::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
    algorithms::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
    algorithms::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
    algorithms::ML_DSA_44,
    algorithms::ML_DSA_65,
    algorithms::ML_DSA_87,
];

/// A fully parsed anchor. `webpki` uses only its name and key.
#[derive(Debug)]
pub(crate) struct PathAnchor<'a> {
    pub(super) certificate: Certificate<'a>,
    pub(super) trust_anchor: TrustAnchor<'static>,
    alternative_spki: Option<&'a [u8]>,
    tainted: bool,
}

impl<'a> PathAnchor<'a> {
    /// Returns `None` if the certificate cannot be an anchor.
    pub(crate) fn parse(der: &'a [u8], tainted: bool) -> Option<Self> {
        let certificate = Certificate::parse(der).ok()?;
        check_signing_certificate(&certificate.content).ok()?;
        let alternative_spki = alternative_spki(&certificate.parts.tbs).ok()?;
        let whole = CertificateDer::from(der);
        let trust_anchor = webpki::anchor_from_trusted_cert(&whole).ok()?.to_owned();
        Some(Self {
            certificate,
            trust_anchor,
            alternative_spki,
            tainted,
        })
    }

    pub(crate) fn from_bundle(bundle: &'a Bundle) -> Vec<Self> {
        let parse =
            |anchor: &'a BundleCertificate| Self::parse(&anchor.certificate, anchor.tainted);
        bundle.all_x509_authorities().filter_map(parse).collect()
    }

    pub(crate) fn validity(&self) -> Validity {
        self.certificate.content.validity
    }

    /// Borrows the trust anchor, since a clone would copy the name and the key.
    fn borrow_trust_anchor(&self) -> TrustAnchor<'_> {
        let anchor = &self.trust_anchor;
        TrustAnchor {
            subject: anchor.subject.as_ref().into(),
            subject_public_key_info: anchor.subject_public_key_info.as_ref().into(),
            name_constraints: anchor.name_constraints.as_deref().map(Into::into),
        }
    }

    fn id(&self) -> String {
        hex::encode(key_id_of(&self.certificate))
    }

    /// Returns true if both have the same name and key, and therefore verify the same certificates.
    pub(super) fn has_same_name_and_key(&self, other: &Self) -> bool {
        self.certificate.parts.tbs.subject == other.certificate.parts.tbs.subject
            && self.certificate.parts.tbs.spki == other.certificate.parts.tbs.spki
    }

    pub(super) fn check(
        &self,
        intermediate_count: usize,
        requirements: &PathRequirements<'_>,
    ) -> Result<(), X509SvidError> {
        let content = &self.certificate.content;
        if !content.validity.contains(requirements.now) {
            return Err(X509SvidError::AnchorExpired { id: self.id() });
        }
        if self.tainted && requirements.refuse_tainted {
            return Err(X509SvidError::AnchorTainted { id: self.id() });
        }
        let limit = content
            .basic_constraints
            .as_ref()
            .and_then(|c| c.path_len_constraint);
        if limit.is_some_and(|limit| intermediate_count > usize::from(limit)) {
            return Err(X509SvidError::PathTooLong { id: self.id() });
        }
        Ok(())
    }
}

/// The requirements on a path.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PathRequirements<'a> {
    pub now: Timestamp,
    pub usage: Usage,
    /// Whether to reject anchors without an alternative key.
    pub require_hybrid: bool,
    pub refuse_tainted: bool,
    /// If set, the only authorities whose leaves are accepted.
    pub authorities: Option<&'a BTreeSet<CertificateHash>>,
}

struct PathToAnchor {
    validity: Validity,
    hybrid: bool,
    authority_id: String,
    anchor_id: String,
}

/// Maximum number of intermediates with the same subject, enough for a key and its successor, or a cross-signed
/// certificate.
const SAME_NAME_MAX: usize = 2;

/// Selects the intermediates that can be part of a path. `webpki` tries every ordering and reparses the certificates
/// each time, so a malicious chain with many identical subjects could take seconds to process before any verification.
pub(super) fn candidate_intermediates<'a>(
    intermediates: &'a [CertificateDer<'_>],
    anchors: &[PathAnchor<'_>],
) -> Result<Vec<CertificateDer<'a>>, X509SvidError> {
    let mut kept: Vec<CertificateParts<'a>> = Vec::new();
    for der in intermediates {
        // An unparsable certificate cannot be part of a valid path.
        let Ok(parts) = CertificateParts::parse(der.as_ref()) else {
            continue;
        };
        // A valid path cannot use an anchor as an intermediate.
        let mut known = anchors.iter().map(|anchor| anchor.certificate.parts.der);
        if known.any(|der| der == parts.der) || kept.iter().any(|other| other.der == parts.der) {
            continue;
        }
        let name = parts.tbs.subject;
        if kept.iter().filter(|one| one.tbs.subject == name).count() >= SAME_NAME_MAX {
            return Err(X509SvidError::TooManyIntermediatesWithSameName);
        }
        kept.push(parts);
    }
    Ok(kept
        .iter()
        .map(|parts| CertificateDer::from(parts.der))
        .collect())
}

/// Builds and verifies a path from a checked leaf to one of the anchors.
pub(crate) fn verify_chain(
    chain: &[CertificateDer<'_>],
    leaf: &Certificate<'_>,
    spiffe_id: SpiffeId,
    anchors: &[PathAnchor<'_>],
    requirements: PathRequirements<'_>,
) -> Result<VerifiedX509Svid, X509SvidError> {
    let (end_entity, intermediates) = chain.split_first().ok_or(X509SvidError::EmptyChain)?;
    // A leaf that is itself in the bundle would be trusted without any signature.
    if anchors
        .iter()
        .any(|anchor| anchor.certificate.parts.der == leaf.parts.der)
    {
        return Err(X509SvidError::LeafIsCa);
    }
    let trust_domain = spiffe_id.trust_domain();
    let intermediates = candidate_intermediates(intermediates, anchors)?;
    let foreign = |error| from_webpki(error, trust_domain);
    let end_entity = EndEntityCert::try_from(end_entity).map_err(foreign)?;
    let trust_anchors: Vec<_> = anchors
        .iter()
        .map(PathAnchor::borrow_trust_anchor)
        .collect();
    let refusal = RefCell::new(None);
    let found = RefCell::new(None);
    let check = |path: &webpki::VerifiedPath<'_>| {
        let index = trust_anchors
            .iter()
            .position(|anchor| std::ptr::eq(anchor, path.anchor()));
        match check_path(
            path,
            index.and_then(|i| anchors.get(i)),
            anchors,
            leaf,
            trust_domain,
            &requirements,
        ) {
            Ok(outcome) => {
                found.replace(Some(outcome));
                Ok(())
            }
            Err(error) => {
                refusal.replace(Some(error));
                Err(webpki::Error::UnknownIssuer)
            }
        }
    };
    let result = end_entity.verify_for_usage(
        NATIVE_SIGNATURE_ALGORITHMS,
        &trust_anchors,
        &intermediates,
        unix_time(requirements.now),
        requirements.usage,
        None,
        Some(&check),
    );
    if let Err(error) = result {
        // Prefer the error from the additional checks, which is more informative than the error that ended the search.
        return Err(refusal
            .take()
            .unwrap_or_else(|| from_webpki(error, trust_domain)));
    }
    let found = found
        .take()
        .ok_or_else(|| X509SvidError::InvalidCertificatePath("no path".to_owned()))?;
    Ok(VerifiedX509Svid {
        serial: leaf.content.serial.clone(),
        validity: leaf.content.validity,
        chain_validity: found.validity,
        authority_id: found.authority_id,
        anchor_id: found.anchor_id,
        hybrid: found.hybrid,
        public_key_spki: leaf.parts.tbs.spki.to_vec(),
        spiffe_id,
    })
}

/// Runs the remaining checks on a candidate path after `webpki` has verified its native signatures, validity, names and
/// constraints.
fn check_path(
    path: &webpki::VerifiedPath<'_>,
    anchor: Option<&PathAnchor<'_>>,
    anchors: &[PathAnchor<'_>],
    leaf: &Certificate<'_>,
    trust_domain: &TrustDomain,
    requirements: &PathRequirements<'_>,
) -> Result<PathToAnchor, X509SvidError> {
    let anchor = anchor
        .ok_or_else(|| X509SvidError::InvalidCertificatePath("unknown trust anchor".to_owned()))?;
    let ders: Vec<_> = path
        .intermediate_certificates()
        .map(|cert| cert.der())
        .collect();
    let intermediates: Result<Vec<_>, _> = ders.iter().map(|der| Certificate::parse(der)).collect();
    let intermediates = intermediates.map_err(X509SvidError::Intermediate)?;
    for intermediate in &intermediates {
        if !intermediate
            .content
            .key_usage
            .is_some_and(|usage| usage.key_cert_sign())
        {
            return Err(X509SvidError::IntermediateLacksKeyCertSign);
        }
        // Trust domains may share an upstream CA. Only the domain name is compared, so that other irregularities in an
        // intermediate's ID do not break the chain.
        let names = intermediate.content.names.uris.iter();
        let mut domains = names.filter_map(|uri| uri.strip_prefix("spiffe://")?.split('/').next());
        if domains.any(|domain| !domain.eq_ignore_ascii_case(trust_domain.as_str())) {
            return Err(X509SvidError::ForeignIntermediate);
        }
    }
    anchor.check(intermediates.len(), requirements)?;
    let issuer = intermediates.first().unwrap_or(&anchor.certificate);
    let authority_id = hex::encode(key_id_of(issuer));
    let hash = || certificate_hash(issuer.parts.der);
    if requirements
        .authorities
        .is_some_and(|own| !own.contains(&hash()))
    {
        return Err(X509SvidError::ForeignAuthority { id: authority_id });
    }
    let twins = anchors
        .iter()
        .filter(|other| other.has_same_name_and_key(anchor));
    let spkis: Vec<&[u8]> = twins.filter_map(|twin| twin.alternative_spki).collect();
    let is_post_quantum = has_ml_dsa_key(&anchor.certificate);
    if is_post_quantum && !(has_ml_dsa_key(leaf) && intermediates.iter().all(has_ml_dsa_key)) {
        return Err(X509SvidError::ClassicalKeyUnderPostQuantumRoot);
    }
    if requirements.require_hybrid && spkis.is_empty() && !is_post_quantum {
        return Err(HybridError::AnchorWithoutKey.into());
    }
    let mut downwards: Vec<_> = intermediates.iter().rev().map(|cert| &cert.parts).collect();
    downwards.push(&leaf.parts);
    let hybrid = verify_path(&spkis, &downwards)?;
    let above = intermediates.iter().map(|cert| cert.content.validity);
    let validity = above.fold(leaf.content.validity, Validity::intersection);
    Ok(PathToAnchor {
        validity: validity.intersection(anchor.validity()),
        hybrid,
        authority_id,
        anchor_id: anchor.id(),
    })
}

fn has_ml_dsa_key(certificate: &Certificate<'_>) -> bool {
    let key = PublicKeyParts::parse(certificate.parts.tbs.spki);
    key.is_ok_and(|key| AlternativeAlgorithm::from_algorithm_identifier(key.algorithm).is_some())
}

impl ExtendedKeyUsageValidator for Usage {
    /// Accepts an absent extendedKeyUsage; if present, it must allow the role (decision A-21).
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        // id-kp-serverAuth and id-kp-clientAuth, 1.3.6.1.5.5.7.3.1 and .2.
        const SERVER: KeyPurposeId<'_> = KeyPurposeId::new(&[0x2b, 6, 1, 5, 5, 7, 3, 1]);
        const CLIENT: KeyPurposeId<'_> = KeyPurposeId::new(&[0x2b, 6, 1, 5, 5, 7, 3, 2]);
        let mut absent = true;
        for purpose in purposes {
            let purpose = purpose?;
            absent = false;
            let fits = match self {
                Self::Client => purpose == CLIENT,
                Self::Server => purpose == SERVER,
                Self::Either => purpose == CLIENT || purpose == SERVER,
            };
            if fits {
                return Ok(());
            }
        }
        // The plain variant is deprecated because it lacks detail, which is not needed here.
        #[expect(
            deprecated,
            reason = "the variant with context cannot be built from outside"
        )]
        let missing = webpki::Error::RequiredEkuNotFound;
        if absent { Ok(()) } else { Err(missing) }
    }
}

pub(super) fn unix_time(now: Timestamp) -> UnixTime {
    // Clamp times before 1970 to the epoch.
    let seconds = u64::try_from(now.unix_secs()).unwrap_or_default();
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

pub(super) fn from_unix_time(time: UnixTime) -> Timestamp {
    Timestamp::from_unix_secs(i64::try_from(time.as_secs()).unwrap_or(i64::MAX))
}

#[expect(
    deprecated,
    reason = "older variants of some errors are still produced"
)]
fn from_webpki(error: webpki::Error, trust_domain: &TrustDomain) -> X509SvidError {
    match error {
        webpki::Error::UnknownIssuer => X509SvidError::UnknownAuthority(trust_domain.clone()),
        webpki::Error::InvalidSignatureForPublicKey => X509SvidError::Signature,
        webpki::Error::CertExpired { not_after, .. } => X509SvidError::Expired {
            not_after: from_unix_time(not_after),
        },
        webpki::Error::CertNotValidYet { not_before, .. } => X509SvidError::NotYetValid {
            not_before: from_unix_time(not_before),
        },
        webpki::Error::RequiredEkuNotFound | webpki::Error::RequiredEkuNotFoundContext(_) => {
            X509SvidError::WrongExtendedKeyUsage
        }
        webpki::Error::CaUsedAsEndEntity => X509SvidError::LeafIsCa,
        other => X509SvidError::InvalidCertificatePath(other.to_string()),
    }
}
