//! Creates the certificates of authorities and of the trust-domain key, and parses them as [`CaCertificate`].
//!
//! A parsed authority signs for at most one trust domain, and its SPIFFE ID has no path (X509-SVID section 3.2). See
//! `crate::authority_key` for keys and `anchor` for the checks applied to foreign anchors.

use super::anchor::{SigningCertificateError, check_signing_certificate};
use super::certificate::Certificate;
use super::prepare::{PreparedTbs, ProfileError, SignError};
use super::profile::{CertificateDraft, CertificateProfile, compute_key_id};
use super::serial::Serial;
use super::structure::{CertificateError, PublicKeyParts};
use super::subject::CaSubject;
use crate::authority_key::AuthorityKey;
use crate::hybrid::{AlternativeAlgorithm, HybridError, verify::alternative_spki};
use crate::key_manager::{KeyAlgorithm, SigningKey};
use crate::spiffe_id::{SpiffeId, SpiffeIdError};
use crate::trust_domain::TrustDomain;
use crate::validity::Validity;

/// An error parsing a CA certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CaCertificateError {
    /// The certificate cannot be parsed.
    #[error("certificate cannot be read")]
    Certificate(#[from] CertificateError),
    /// The certificate is not a signing certificate.
    #[error("certificate may not sign certificates")]
    NotSigningCertificate(#[from] SigningCertificateError),
    /// The certificate has several URI SANs.
    #[error("signing certificate has more than one URI name")]
    SeveralUris,
    /// The URI SAN is not a SPIFFE ID.
    #[error("URI name of the signing certificate is not a SPIFFE ID")]
    SpiffeId(#[source] SpiffeIdError),
    /// The SPIFFE ID has a path, which is only allowed for a leaf (X509-SVID section 3.2).
    #[error("SPIFFE ID of the signing certificate has a path")]
    SpiffeIdHasPath,
    /// The alternative key cannot be used.
    #[error("alternative key of the signing certificate cannot be used")]
    InvalidAlternativeKey(#[from] HybridError),
}

/// A parsed and validated signing certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaCertificate {
    certificate: Vec<u8>,
    id: String,
    key_id: Vec<u8>,
    subject: Vec<u8>,
    spki: Vec<u8>,
    alternative_spki: Option<Vec<u8>>,
    validity: Validity,
    trust_domain: Option<TrustDomain>,
    is_root: bool,
}

impl CaCertificate {
    /// Parses a signing certificate.
    ///
    /// # Errors
    /// See [`CaCertificateError`].
    pub fn parse(der: &[u8]) -> Result<Self, CaCertificateError> {
        let certificate = Certificate::parse(der)?;
        check_signing_certificate(&certificate.content)?;
        let tbs = &certificate.parts.tbs;
        let trust_domain = match certificate.content.names.uris.as_slice() {
            [] => None,
            [uri] => {
                let id = SpiffeId::parse(uri).map_err(CaCertificateError::SpiffeId)?;
                if id.has_path() {
                    return Err(CaCertificateError::SpiffeIdHasPath);
                }
                Some(id.trust_domain().clone())
            }
            _ => return Err(CaCertificateError::SeveralUris),
        };
        let key_id = match &certificate.content.subject_key_id {
            Some(id) => id.clone(),
            None => compute_key_id(tbs.spki).map_err(CertificateError::from)?,
        };
        Ok(Self {
            certificate: der.to_vec(),
            id: hex::encode(&key_id),
            key_id,
            subject: tbs.subject.to_vec(),
            spki: tbs.spki.to_vec(),
            alternative_spki: alternative_spki(tbs)?.map(<[u8]>::to_vec),
            validity: certificate.content.validity,
            trust_domain,
            is_root: certificate.is_self_issued(),
        })
    }

    /// Returns the certificate's DER encoding.
    #[must_use]
    pub fn certificate_der(&self) -> &[u8] {
        &self.certificate
    }

    /// Returns the authority's ID, which is its subject key identifier in hex, as in SPIRE.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the raw subject key identifier.
    #[must_use]
    pub fn key_id(&self) -> &[u8] {
        &self.key_id
    }

    /// Returns the DER-encoded subject, which is copied verbatim into the issuer field of certificates signed by this
    /// authority.
    #[must_use]
    pub fn subject(&self) -> &[u8] {
        &self.subject
    }

    /// Returns the key for native signatures, as a DER SubjectPublicKeyInfo.
    #[must_use]
    pub fn spki(&self) -> &[u8] {
        &self.spki
    }

    /// Returns the key for alternative signatures, if any, as a DER SubjectPublicKeyInfo.
    #[must_use]
    pub fn alternative_spki(&self) -> Option<&[u8]> {
        self.alternative_spki.as_deref()
    }

    /// Returns true if certificates signed by this authority carry an alternative signature.
    #[must_use]
    pub const fn is_hybrid(&self) -> bool {
        self.alternative_spki.is_some()
    }

    /// Returns the validity period. Certificates signed by this authority must fall within it.
    #[must_use]
    pub const fn validity(&self) -> Validity {
        self.validity
    }

    /// Returns the authority's trust domain, or `None` for a foreign authority without a SPIFFE ID.
    #[must_use]
    pub const fn trust_domain(&self) -> Option<&TrustDomain> {
        self.trust_domain.as_ref()
    }

    /// Returns true if the certificate is self-issued. Some verifiers, such as OpenSSL, accept only such anchors.
    #[must_use]
    pub const fn is_root(&self) -> bool {
        self.is_root
    }

    pub(crate) fn native_algorithm(&self) -> Option<KeyAlgorithm> {
        KeyAlgorithm::from_issuer_spki(&self.spki)
    }

    pub(crate) fn alternative_algorithm(&self) -> Option<AlternativeAlgorithm> {
        alternative_algorithm_of(self.alternative_spki()?)
    }
}

/// An error creating an authority's certificate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SelfSignError {
    /// The parameters violate the profile.
    #[error("certificate does not fit the profile of authorities")]
    Profile(#[from] ProfileError),
    /// Signing failed.
    #[error("failed to sign the certificate")]
    Sign(#[from] SignError),
}

/// Creates a self-signed certificate for an SVID-signing authority or for the trust-domain key. The two differ only in
/// `subject` and `validity`.
///
/// # Errors
/// See [`SelfSignError`].
pub fn self_signed_authority(
    trust_domain: &TrustDomain,
    key: &AuthorityKey,
    serial: Serial,
    validity: Validity,
    subject: &CaSubject,
) -> Result<Vec<u8>, SelfSignError> {
    let spki = key.native().spki_der();
    let alternative = key.alternative().map(SigningKey::spki_der);
    Ok(prepare_root(trust_domain, spki, alternative, serial, validity, subject)?.sign(key)?)
}

/// Creates the pure ML-DSA-65 root of an authority (RFC 9881). `serial` must differ from that of the classical
/// certificate, because it makes the subject unique.
///
/// # Errors
/// Fails if `key` has no key for such a root, or with any other [`SelfSignError`].
pub fn post_quantum_authority(
    trust_domain: &TrustDomain,
    key: &AuthorityKey,
    serial: Serial,
    validity: Validity,
    subject: &CaSubject,
) -> Result<Vec<u8>, SelfSignError> {
    let spki = key.post_quantum().ok_or(SignError::WrongKey)?.spki_der();
    Ok(prepare_root(trust_domain, spki, None, serial, validity, subject)?.sign(key)?)
}

/// Prepares a self-signed CA certificate for keys that may be stored elsewhere.
///
/// # Errors
/// See [`ProfileError`].
pub fn prepare_root(
    trust_domain: &TrustDomain,
    spki: &[u8],
    alternative_spki: Option<&[u8]>,
    serial: Serial,
    validity: Validity,
    subject: &CaSubject,
) -> Result<PreparedTbs, ProfileError> {
    let id = trust_domain.id();
    let subject = subject.to_der(serial)?;
    let alternative_algorithm = alternative_spki
        .map(|spki| alternative_algorithm_of(spki).ok_or(ProfileError::UnknownAuthorityKey));
    let draft = CertificateDraft {
        profile: CertificateProfile::Authority { alternative_spki },
        uri: id.as_str(),
        serial,
        validity,
        subject: &subject,
        spki,
        issuer: &subject,
        issuer_key_id: None,
        native_algorithm: KeyAlgorithm::from_issuer_spki(spki)
            .ok_or(ProfileError::UnknownAuthorityKey)?,
        alternative_algorithm: alternative_algorithm.transpose()?,
    };
    PreparedTbs::build(&draft, spki, alternative_spki)
}

fn alternative_algorithm_of(spki: &[u8]) -> Option<AlternativeAlgorithm> {
    AlternativeAlgorithm::from_algorithm_identifier(PublicKeyParts::parse(spki).ok()?.algorithm)
}
