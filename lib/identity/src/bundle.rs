//! Trust bundles.
//!
//! A [`Bundle`] holds the authorities of one trust domain, and a [`BundleSet`] holds the bundles that a verifier
//! trusts. A bundle records its trust domain, although the bundle document does not (bundle specification section 3).
//! An SVID is verified only against the bundle of its own trust domain.

pub mod document;
pub mod portable;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use der::{Reader as _, SliceReader};
use rustls_pki_types::CertificateDer;

use self::document::{SkipReason, SkippedKey};
use crate::clock::Timestamp;
use crate::jose::JwsAlgorithm;
use crate::jose::jwk::{Jwk, JwkError};
use crate::svid::x509::anchor::{self, AnchorError};
use crate::trust_domain::TrustDomain;

/// The refresh interval used when a bundle has no refresh hint (bundle specification section 6.1).
pub const DEFAULT_REFRESH_PERIOD: Duration = Duration::from_secs(300);
/// Maximum length of a `kid` in bytes. It identifies a key and is not meant to carry data.
pub const KID_BYTES_MAX: usize = 1_024;

/// A trust anchor for X.509-SVIDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BundleCertificate {
    /// The certificate in DER.
    pub certificate: Vec<u8>,
    /// Whether the authority is tainted: still trusted, but no longer to be used.
    pub tainted: bool,
    public_key: Jwk,
    id: String,
}

impl BundleCertificate {
    /// Parses a trust anchor, which must be a signing certificate.
    ///
    /// # Errors
    /// If the certificate is not a valid anchor.
    pub fn parse(certificate: &[u8]) -> Result<Self, AnchorError> {
        let (public_key, id) = anchor::check_anchor(certificate)?;
        Ok(Self {
            certificate: certificate.to_vec(),
            tainted: false,
            public_key,
            id,
        })
    }

    /// Parses concatenated DER certificates, as sent by the Workload API. Empty input yields no anchors.
    ///
    /// # Errors
    /// The error of the first invalid certificate.
    pub fn parse_concatenated(certificates: &[u8]) -> Result<Vec<Self>, AnchorError> {
        let mut reader = SliceReader::new(certificates).map_err(AnchorError::Malformed)?;
        let mut anchors = Vec::new();
        while !reader.is_finished() {
            let certificate = reader.tlv_bytes().map_err(AnchorError::Malformed)?;
            anchors.push(Self::parse(certificate)?);
        }
        Ok(anchors)
    }

    /// The subject key identifier in hexadecimal, as in [`VerifiedX509Svid::anchor_id`].
    ///
    /// [`VerifiedX509Svid::anchor_id`]: crate::svid::x509::VerifiedX509Svid::anchor_id
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns true if the anchor's own key is ML-DSA-65. A hybrid anchor does not count.
    #[must_use]
    pub const fn is_post_quantum(&self) -> bool {
        self.public_key.is_ml_dsa()
    }

    /// The anchor's public key.
    #[must_use]
    pub const fn public_key(&self) -> &Jwk {
        &self.public_key
    }
}

/// A key that verifies JWT-SVIDs or WIT-SVIDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtAuthority {
    /// When the key expires. Bundle documents do not carry this.
    pub expires_at: Option<Timestamp>,
    /// Whether the authority is tainted: still trusted, but no longer to be used.
    pub tainted: bool,
    kid: String,
    spki: Vec<u8>,
    public_key: Jwk,
}

/// An error parsing a JWT authority.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JwtAuthorityError {
    /// The key ID is empty or too long.
    #[error("kid is missing, empty or longer than 1024 bytes")]
    InvalidKid,
    /// The public key is malformed or of an unknown type.
    #[error("public key cannot be used")]
    PublicKey(#[source] JwkError),
    /// JWT-SVID section 2.1 has no signature algorithm for this key type.
    #[error("public key is of a kind that does not sign tokens")]
    UnsupportedKeyType,
}

impl JwtAuthority {
    /// Creates an authority from a key ID and a DER SubjectPublicKeyInfo.
    ///
    /// # Errors
    /// If either is invalid.
    pub fn parse(kid: &str, spki: &[u8]) -> Result<Self, JwtAuthorityError> {
        if !(1..=KID_BYTES_MAX).contains(&kid.len()) {
            return Err(JwtAuthorityError::InvalidKid);
        }
        let public_key = Jwk::from_spki(spki).map_err(JwtAuthorityError::PublicKey)?;
        if JwsAlgorithm::for_key(&public_key).is_none() {
            return Err(JwtAuthorityError::UnsupportedKeyType);
        }
        let (kid, spki) = (kid.to_owned(), spki.to_vec());
        Ok(Self {
            expires_at: None,
            tainted: false,
            kid,
            spki,
            public_key,
        })
    }

    /// The key ID that tokens use to refer to this key.
    #[must_use]
    pub fn kid(&self) -> &str {
        &self.kid
    }

    /// The public key as a DER SubjectPublicKeyInfo.
    #[must_use]
    pub fn public_key_spki(&self) -> &[u8] {
        &self.spki
    }

    /// The public key.
    #[must_use]
    pub const fn public_key(&self) -> &Jwk {
        &self.public_key
    }
}

/// The authorities of one trust domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bundle {
    /// The trust domain that the authorities belong to.
    pub trust_domain: TrustDomain,
    /// Classical and hybrid authorities for X.509-SVIDs.
    pub x509: Vec<BundleCertificate>,
    /// ML-DSA-65 authorities for X.509-SVIDs. They are separate because some consumers reject a bundle that has one.
    pub post_quantum: Vec<BundleCertificate>,
    /// Authorities for JWT-SVIDs.
    pub jwt: Vec<JwtAuthority>,
    /// Authorities for WIT-SVIDs.
    pub wit: Vec<JwtAuthority>,
    /// A sequence number that increases with every change.
    pub sequence: Option<u64>,
    /// How often consumers should poll for changes.
    pub refresh_hint: Option<Duration>,
}

impl Bundle {
    /// Creates a bundle with no authorities. Verification against it always fails.
    #[must_use]
    pub const fn empty(trust_domain: TrustDomain) -> Self {
        Self {
            trust_domain,
            x509: Vec::new(),
            post_quantum: Vec::new(),
            jwt: Vec::new(),
            wit: Vec::new(),
            sequence: None,
            refresh_hint: None,
        }
    }

    /// Whether there is no authority of any kind.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.x509.is_empty()
            && self.post_quantum.is_empty()
            && self.jwt.is_empty()
            && self.wit.is_empty()
    }

    /// Returns true if the bundles differ in anything other than their sequence number, in which case publishing this
    /// bundle requires a new sequence number (bundle specification section 4.1.1).
    #[must_use]
    pub fn differs_from(&self, other: &Self) -> bool {
        self.trust_domain != other.trust_domain
            || self.x509 != other.x509
            || self.post_quantum != other.post_quantum
            || self.jwt != other.jwt
            || self.wit != other.wit
            || self.refresh_hint != other.refresh_hint
    }

    /// Iterates over the classical X.509 authorities, and then over the ML-DSA ones.
    pub fn all_x509_authorities(&self) -> impl Iterator<Item = &BundleCertificate> + Clone {
        self.x509.iter().chain(&self.post_quantum)
    }

    /// Returns a copy without the classical X.509 authorities.
    #[must_use]
    pub fn post_quantum_only(&self) -> Self {
        Self {
            x509: Vec::new(),
            ..self.clone()
        }
    }

    /// Adds an anchor to the list for its key type.
    pub fn add_x509_authority(&mut self, anchor: BundleCertificate) {
        match anchor.is_post_quantum() {
            true => self.post_quantum.push(anchor),
            false => self.x509.push(anchor),
        }
    }

    /// Builds a bundle from CA certificates, and also returns those that were skipped for an unsupported algorithm.
    ///
    /// # Errors
    /// Fails if a certificate is invalid for another reason, or if all of them would be skipped.
    pub fn from_certificates(
        trust_domain: &TrustDomain,
        certificates: &[CertificateDer<'_>],
    ) -> Result<(Self, Vec<SkippedKey>), AnchorError> {
        let mut bundle = Self::empty(trust_domain.clone());
        let mut skipped = Vec::new();
        for (index, certificate) in certificates.iter().enumerate() {
            let may_skip = skipped.len().saturating_add(1) < certificates.len();
            match BundleCertificate::parse(certificate) {
                Ok(anchor) => bundle.add_x509_authority(anchor),
                Err(error) if may_skip && error.is_unsupported_algorithm() => {
                    let reason = SkipReason::InvalidAnchor(error);
                    skipped.push(SkippedKey { index, reason });
                }
                Err(error) => return Err(error),
            }
        }
        Ok((bundle, skipped))
    }

    /// Returns the JWT authority with this key ID.
    #[must_use]
    pub fn jwt_authority(&self, kid: &str) -> Option<&JwtAuthority> {
        self.jwt.iter().find(|authority| authority.kid() == kid)
    }

    /// Returns the anchors as concatenated DER certificates, as sent by the Workload API.
    #[must_use]
    pub fn x509_der_concat(&self) -> Vec<u8> {
        self.all_x509_authorities()
            .flat_map(|anchor| anchor.certificate.iter().copied())
            .collect()
    }

    /// Returns the refresh hint, or the default if there is none.
    #[must_use]
    pub fn refresh_period(&self) -> Duration {
        self.refresh_hint.unwrap_or(DEFAULT_REFRESH_PERIOD)
    }

    fn shares_authority_with(&self, other: &Self) -> bool {
        let x509 = |mine: &BundleCertificate| {
            other
                .all_x509_authorities()
                .any(|o| o.public_key == mine.public_key)
        };
        let keys = |mine: &JwtAuthority| {
            let theirs = other.jwt.iter().chain(&other.wit);
            theirs.into_iter().any(|o| o.public_key == mine.public_key)
        };
        self.all_x509_authorities().any(x509) || self.jwt.iter().chain(&self.wit).any(keys)
    }
}

/// The bundles that a verifier trusts, keyed by trust domain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BundleSet(BTreeMap<TrustDomain, Arc<Bundle>>);

impl BundleSet {
    /// Creates an empty set, against which no SVID verifies.
    #[must_use]
    pub const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Returns the bundle of a trust domain.
    #[must_use]
    pub fn get(&self, trust_domain: &TrustDomain) -> Option<&Arc<Bundle>> {
        self.0.get(trust_domain)
    }

    /// Inserts a bundle under its trust domain and returns the bundle that it replaces.
    pub fn insert(&mut self, bundle: impl Into<Arc<Bundle>>) -> Option<Arc<Bundle>> {
        let bundle = bundle.into();
        self.0.insert(bundle.trust_domain.clone(), bundle)
    }

    /// Removes the bundle of a trust domain.
    pub fn remove(&mut self, trust_domain: &TrustDomain) -> Option<Arc<Bundle>> {
        self.0.remove(trust_domain)
    }

    /// Iterates over the bundles, ordered by trust domain name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Bundle>> {
        self.0.values()
    }

    /// Returns the number of bundles.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if the set has no bundles.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns another trust domain that shares an authority key with `bundle`, if any.
    ///
    /// SPIFFE allows shared keys but advises great caution (bundle specification section 6.2), so users who add such a
    /// bundle should be warned. Our verifiers reject intermediates that specify another trust domain, but cannot tell
    /// which domain an intermediate belongs to if it does not specify one.
    #[must_use]
    pub fn domain_sharing_authority_with(&self, bundle: &Bundle) -> Option<&TrustDomain> {
        let others = self
            .iter()
            .filter(|other| other.trust_domain != bundle.trust_domain);
        others
            .into_iter()
            .find(|other| other.shares_authority_with(bundle))
            .map(|other| &other.trust_domain)
    }
}

impl FromIterator<Arc<Bundle>> for BundleSet {
    fn from_iter<I: IntoIterator<Item = Arc<Bundle>>>(bundles: I) -> Self {
        Self(
            bundles
                .into_iter()
                .map(|bundle| (bundle.trust_domain.clone(), bundle))
                .collect(),
        )
    }
}

impl FromIterator<Bundle> for BundleSet {
    fn from_iter<I: IntoIterator<Item = Bundle>>(bundles: I) -> Self {
        bundles.into_iter().map(Arc::new).collect()
    }
}
