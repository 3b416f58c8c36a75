//! X.509-SVID verification.
//!
//! All verifiers share the logic of [`verify_x509_svid_with_policy`], which uses `webpki` for path building and then
//! applies the rules that `webpki` does not enforce. Only the bundle of the leaf's own trust domain is consulted.
//! Limits are checked before any cryptography, the current time is passed as an argument, and all returned data has
//! been verified. The caller is responsible for authorizing the identity.

pub mod foreign;
mod path;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rustls_pki_types::CertificateDer;

use super::certificate::{Certificate, CertificateContent};
use super::structure::{CERTIFICATE_BYTES_MAX, CertificateError};
use crate::bundle::BundleSet;
use crate::clock::Timestamp;
use crate::cluster_trust::CertificateHash;
use crate::hybrid::HybridError;
use crate::spiffe_id::{SpiffeId, SpiffeIdError};
use crate::trust_domain::TrustDomain;
use crate::validity::Validity;

pub(crate) use path::{PathAnchor, PathRequirements, verify_chain};

/// Maximum number of certificates in a chain, including the leaf.
pub const CHAIN_CERTIFICATES_MAX: usize = 16;

/// The role in which an SVID is presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// A TLS client: extendedKeyUsage, if present, must allow clientAuth.
    Client,
    /// A TLS server: extendedKeyUsage, if present, must allow serverAuth.
    Server,
    /// Outside a connection: either purpose is accepted.
    Either,
}

/// Optional requirements beyond the specification.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VerificationPolicy {
    /// Trust domains whose chains must end at an anchor with an alternative key. This completes a migration to hybrid
    /// signatures while classical anchors are still in the bundle.
    pub hybrid_required_domains: BTreeSet<TrustDomain>,
    /// Whether to reject chains to a tainted anchor instead of waiting for its revocation.
    pub refuse_tainted: bool,
}

/// A verified X.509-SVID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedX509Svid {
    /// The SVID's SPIFFE ID.
    pub spiffe_id: SpiffeId,
    /// The serial number in lowercase hex.
    pub serial: String,
    /// The leaf's validity period.
    pub validity: Validity,
    /// The intersection of the validity periods from the leaf to the anchor. During this period, the chain remains
    /// valid as long as the bundle is unchanged.
    pub chain_validity: Validity,
    /// The ID of the authority that signed the leaf: its subject key identifier in hex.
    pub authority_id: String,
    /// The ID of the anchor, which equals `authority_id` unless there are intermediates.
    pub anchor_id: String,
    /// Whether an alternative signature was verified on every certificate except the anchor.
    pub hybrid: bool,
    /// The leaf's key, as a DER SubjectPublicKeyInfo.
    pub public_key_spki: Vec<u8>,
}

/// The reason why a chain is not a valid X.509-SVID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum X509SvidError {
    /// The chain is empty.
    #[error("certificate chain is empty")]
    EmptyChain,
    /// The chain has too many certificates.
    #[error(
        "certificate chain has {length} certificates; at most {CHAIN_CERTIFICATES_MAX} are allowed"
    )]
    ChainTooLong {
        /// The number of certificates, including the leaf.
        length: usize,
    },
    /// The leaf cannot be parsed.
    #[error("cannot parse the leaf certificate")]
    Leaf(#[source] CertificateError),
    /// An intermediate cannot be parsed.
    #[error("cannot parse an intermediate certificate")]
    Intermediate(#[source] CertificateError),
    /// The leaf has no URI SAN, and therefore no SPIFFE ID.
    #[error("certificate has no SPIFFE ID: it contains no URI SAN")]
    NoSpiffeId,
    /// The leaf has several URI SANs (X509-SVID section 2).
    #[error("certificate has more than one URI SAN")]
    SeveralUris,
    /// The leaf's URI SAN is not a SPIFFE ID.
    #[error("URI SAN of the certificate is not a SPIFFE ID")]
    SpiffeId(#[source] SpiffeIdError),
    /// The leaf's SPIFFE ID has no path (X509-SVID section 5.2).
    #[error("SPIFFE ID of the certificate has no path")]
    SpiffeIdWithoutPath,
    /// A signing certificate is presented as the leaf (X509-SVID section 5.2).
    #[error("certificate is a signing certificate and cannot be used for authentication")]
    LeafIsCa,
    /// The leaf has no keyUsage (X509-SVID section 4.3).
    #[error("certificate has no keyUsage")]
    NoKeyUsage,
    /// The leaf's keyUsage lacks digitalSignature (X509-SVID section 4.3).
    #[error("keyUsage of the certificate lacks digitalSignature")]
    NoDigitalSignature,
    /// The leaf's keyUsage allows signing certificates or CRLs (X509-SVID section 5.2).
    #[error("keyUsage of the certificate includes keyCertSign or cRLSign")]
    LeafHasCaKeyUsage,
    /// The extendedKeyUsage of the leaf or an intermediate does not allow this role.
    #[error("extendedKeyUsage does not allow this role")]
    WrongExtendedKeyUsage,
    /// There is no bundle for the leaf's trust domain.
    #[error("there is no bundle for trust domain {0}")]
    NoBundle(TrustDomain),
    /// The bundle of the leaf's trust domain has no X.509 authorities.
    #[error("bundle of trust domain {0} has no X.509 authorities")]
    NoAuthorities(TrustDomain),
    /// No path leads to an anchor of the leaf's trust domain.
    #[error("certificate was not signed by an authority of trust domain {0}")]
    UnknownAuthority(TrustDomain),
    /// A signature is invalid.
    #[error("a certificate in the chain has an invalid signature")]
    Signature,
    /// The leaf or an intermediate has expired.
    #[error("certificate expired at {not_after}")]
    Expired {
        /// The end of its validity.
        not_after: Timestamp,
    },
    /// The leaf or an intermediate is not valid yet.
    #[error("certificate is not valid before {not_before}")]
    NotYetValid {
        /// The start of its validity.
        not_before: Timestamp,
    },
    /// An intermediate is not allowed to sign certificates (RFC 5280 section 6.1.4).
    #[error("intermediate certificate lacks keyCertSign")]
    IntermediateLacksKeyCertSign,
    /// An intermediate belongs to a different trust domain than the leaf.
    #[error("intermediate certificate belongs to another trust domain")]
    ForeignIntermediate,
    /// Too many intermediates have the same subject.
    #[error("too many intermediate certificates with the same subject")]
    TooManyIntermediatesWithSameName,
    /// The anchor is outside its validity period.
    #[error("authority {id} is expired or not yet valid")]
    AnchorExpired {
        /// As in [`BundleCertificate::id`](crate::bundle::BundleCertificate::id).
        id: String,
    },
    /// The anchor is tainted, and the policy rejects tainted anchors.
    #[error("authority {id} is tainted")]
    AnchorTainted {
        /// As in [`BundleCertificate::id`](crate::bundle::BundleCertificate::id).
        id: String,
    },
    /// The path exceeds the anchor's path length constraint.
    #[error("certificate path exceeds the path length constraint of authority {id}")]
    PathTooLong {
        /// As in [`BundleCertificate::id`](crate::bundle::BundleCertificate::id).
        id: String,
    },
    /// The alternative signatures do not verify.
    #[error("hybrid verification failed")]
    Hybrid(#[from] HybridError),
    /// The leaf's issuer chains to a trusted root, but is revoked or not one of the cluster's authorities.
    #[error(
        "certificate was signed by authority {id}, which is revoked or does not belong to this cluster"
    )]
    ForeignAuthority {
        /// The ID that the issuer claims.
        id: String,
    },
    /// A classical key below an ML-DSA root would let a quantum attacker authenticate under that root.
    #[error("certificate chain ends at an ML-DSA root, but contains a key of another type")]
    ClassicalKeyUnderPostQuantumRoot,
    /// The path violates another rule of RFC 5280.
    #[error("certificate path is invalid: {0}")]
    InvalidCertificatePath(String),
}

/// Verifies a chain, leaf first, with the default policy.
///
/// # Errors
/// See [`X509SvidError`].
pub fn verify_x509_svid(
    chain: &[CertificateDer<'_>],
    bundles: &BundleSet,
    now: Timestamp,
    usage: Usage,
) -> Result<VerifiedX509Svid, X509SvidError> {
    verify_x509_svid_with_policy(chain, bundles, now, usage, &VerificationPolicy::default())
}

/// Verifies a chain, leaf first, at `now`.
///
/// # Errors
/// See [`X509SvidError`].
pub fn verify_x509_svid_with_policy(
    chain: &[CertificateDer<'_>],
    bundles: &BundleSet,
    now: Timestamp,
    usage: Usage,
    policy: &VerificationPolicy,
) -> Result<VerifiedX509Svid, X509SvidError> {
    verify_signed_by(None, chain, bundles, now, usage, policy)
}

/// Also requires the leaf's issuer to be one of `authorities`. `None` accepts any issuer that chains to the bundle.
pub(crate) fn verify_signed_by(
    authorities: Option<&BTreeSet<CertificateHash>>,
    chain: &[CertificateDer<'_>],
    bundles: &BundleSet,
    now: Timestamp,
    usage: Usage,
    policy: &VerificationPolicy,
) -> Result<VerifiedX509Svid, X509SvidError> {
    X509SvidVerifier::new(bundles).verify_signed_by(authorities, chain, now, usage, policy)
}

/// Verifies many chains against the same bundles, parsing each bundle's anchors only once.
#[derive(Debug)]
pub struct X509SvidVerifier<'a> {
    bundles: &'a BundleSet,
    anchors: BTreeMap<&'a TrustDomain, Vec<PathAnchor<'a>>>,
}

impl<'a> X509SvidVerifier<'a> {
    /// Creates a verifier. Anchors are parsed on first use.
    #[must_use]
    pub const fn new(bundles: &'a BundleSet) -> Self {
        Self {
            bundles,
            anchors: BTreeMap::new(),
        }
    }

    /// Returns the trusted bundles.
    #[must_use]
    pub const fn bundles(&self) -> &'a BundleSet {
        self.bundles
    }

    /// Equivalent to [`verify_x509_svid`].
    ///
    /// # Errors
    /// See [`X509SvidError`].
    pub fn verify(
        &mut self,
        chain: &[CertificateDer<'_>],
        now: Timestamp,
        usage: Usage,
    ) -> Result<VerifiedX509Svid, X509SvidError> {
        self.verify_signed_by(None, chain, now, usage, &VerificationPolicy::default())
    }

    fn verify_signed_by(
        &mut self,
        authorities: Option<&BTreeSet<CertificateHash>>,
        chain: &[CertificateDer<'_>],
        now: Timestamp,
        usage: Usage,
        policy: &VerificationPolicy,
    ) -> Result<VerifiedX509Svid, X509SvidError> {
        let (leaf, spiffe_id) = check_leaf(chain)?;
        let trust_domain = spiffe_id.trust_domain();
        let bundle = self
            .bundles
            .get(trust_domain)
            .ok_or_else(|| X509SvidError::NoBundle(trust_domain.clone()))?;
        let anchors = self
            .anchors
            .entry(&bundle.trust_domain)
            .or_insert_with(|| PathAnchor::from_bundle(bundle));
        if anchors.is_empty() {
            return Err(X509SvidError::NoAuthorities(trust_domain.clone()));
        }
        let requirements = PathRequirements {
            now,
            usage,
            require_hybrid: policy.hybrid_required_domains.contains(trust_domain),
            refuse_tainted: policy.refuse_tainted,
            authorities,
        };
        verify_chain(chain, &leaf, spiffe_id, anchors, requirements)
    }
}

/// How far a node's clock may lag behind the server that issued its SVID.
const CLOCK_BEHIND_MAX: Duration = Duration::from_secs(60);

/// Verifies an SVID issued to this node or one of its workloads. An SVID that is about to become valid is also
/// accepted, so that a node with a slightly slow clock does not reject its own identity.
///
/// # Errors
/// See [`X509SvidError`].
pub fn verify_own_x509_svid(
    chain: &[CertificateDer<'_>],
    bundles: &BundleSet,
    now: Timestamp,
    usage: Usage,
) -> Result<VerifiedX509Svid, X509SvidError> {
    verify_allowing_slow_clock(now, |now| verify_x509_svid(chain, bundles, now, usage))
}

/// Calls `verify` with `now`, then retries with the start of the validity period if that is only slightly in the
/// future.
pub(crate) fn verify_allowing_slow_clock(
    now: Timestamp,
    verify: impl Fn(Timestamp) -> Result<VerifiedX509Svid, X509SvidError>,
) -> Result<VerifiedX509Svid, X509SvidError> {
    match verify(now) {
        Err(X509SvidError::NotYetValid { not_before })
            if not_before.since(now) <= CLOCK_BEHIND_MAX =>
        {
            verify(not_before)
        }
        result => result,
    }
}

/// Checks the chain's limits and all rules that depend only on the leaf.
pub(crate) fn check_leaf<'a>(
    chain: &'a [CertificateDer<'_>],
) -> Result<(Certificate<'a>, SpiffeId), X509SvidError> {
    let (leaf, intermediates) = chain.split_first().ok_or(X509SvidError::EmptyChain)?;
    if chain.len() > CHAIN_CERTIFICATES_MAX {
        return Err(X509SvidError::ChainTooLong {
            length: chain.len(),
        });
    }
    if let Some(large) = intermediates
        .iter()
        .find(|other| other.len() > CERTIFICATE_BYTES_MAX)
    {
        let too_large = CertificateError::TooLarge {
            length: large.len(),
        };
        return Err(X509SvidError::Intermediate(too_large));
    }
    let leaf = Certificate::parse(leaf).map_err(X509SvidError::Leaf)?;
    let spiffe_id = leaf_spiffe_id(&leaf.content)?;
    check_leaf_usage(&leaf.content)?;
    Ok((leaf, spiffe_id))
}

fn leaf_spiffe_id(leaf: &CertificateContent<'_>) -> Result<SpiffeId, X509SvidError> {
    let uri = match leaf.names.uris.as_slice() {
        [] => return Err(X509SvidError::NoSpiffeId),
        [uri] => uri,
        _ => return Err(X509SvidError::SeveralUris),
    };
    let spiffe_id = SpiffeId::parse(uri).map_err(X509SvidError::SpiffeId)?;
    if spiffe_id.has_path() {
        Ok(spiffe_id)
    } else {
        Err(X509SvidError::SpiffeIdWithoutPath)
    }
}

fn check_leaf_usage(leaf: &CertificateContent<'_>) -> Result<(), X509SvidError> {
    if leaf.is_ca() {
        return Err(X509SvidError::LeafIsCa);
    }
    let usage = leaf.key_usage.ok_or(X509SvidError::NoKeyUsage)?;
    if usage.key_cert_sign() || usage.crl_sign() {
        return Err(X509SvidError::LeafHasCaKeyUsage);
    }
    if !usage.digital_signature() {
        return Err(X509SvidError::NoDigitalSignature);
    }
    Ok(())
}
