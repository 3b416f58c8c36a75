//! Two-stage certificate issuance. [`prepare_leaf`] and related functions determine the exact bytes of a certificate,
//! and [`PreparedTbs::sign`] signs it.
//!
//! The hash committed between the two stages covers the same bytes that are later signed, and a prepared certificate
//! can only be signed once. Before it is returned, the signed certificate is re-parsed and its signatures are verified.
//! The native signature check is skipped if the caller verifies the chain. The replicated state determines whether a
//! certificate may be issued.

use std::borrow::Cow;

use der::Encode as _;
use der::asn1::BitString;
use sha2::{Digest as _, Sha256};

use super::authority::CaCertificate;
use super::csr::{AllowedKeyType, KeyNotAllowed};
use super::profile::{
    CertificateDraft, CertificateProfile, ProfileMismatch, build_tbs, check_profile,
    encode_alternative_signature_extension, is_encodable, native_algorithm_identifier,
};
use super::serial::Serial;
use super::structure::{
    CERTIFICATE_BYTES_MAX, CertificateError, CertificateParts, PublicKeyParts, TbsParts,
    encode_sequence, split_certificate,
};
use super::subject::{CaSubject, LeafSubject};
use crate::authority_key::AuthorityKey;
use crate::entry::{DNS_NAMES_MAX, is_dns_name};
use crate::hybrid::AlternativeAlgorithm;
use crate::hybrid::pretbs::{pre_tbs_certificate, with_extension, without_alternative_signature};
use crate::hybrid::verify::{HybridError, verify_alternative};
use crate::key_manager::{KeyAlgorithm, KeyError, SignatureError, SigningKey};
use crate::spiffe_id::SpiffeId;
use crate::trust_domain::TrustDomain;
use crate::validity::Validity;

/// Upper bound on the size of a classical signature plus the framing of both signatures.
const SIGNATURE_OVERHEAD_MAX: usize = 1_024;

/// The contents of an X.509-SVID. All fields come from the issuer's records, except for the public key, for which the
/// requester has provided proof of possession.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeafRequest {
    /// The SVID's SPIFFE ID.
    pub spiffe_id: SpiffeId,
    /// The workload's key, as a DER SubjectPublicKeyInfo.
    pub public_key_spki: Vec<u8>,
    /// A fresh serial number.
    pub serial: Serial,
    /// The validity period, in whole seconds. Must lie within the authority's validity period.
    pub validity: Validity,
    /// DNS SANs to add alongside the SPIFFE ID.
    pub dns_names: Vec<String>,
    /// The subject; see [`LeafSubject::for_dns_names`] for the default.
    pub subject: LeafSubject,
}

/// The contents of an intermediate CA certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IntermediateRequest {
    /// The trust domain that it signs for.
    pub trust_domain: TrustDomain,
    /// The key for native signatures, as a DER SubjectPublicKeyInfo.
    pub public_key_spki: Vec<u8>,
    /// The key for alternative signatures, which is required under a hybrid authority.
    pub alternative_spki: Option<Vec<u8>>,
    /// A fresh serial number.
    pub serial: Serial,
    /// The validity period, in whole seconds. Must lie within the issuer's validity period.
    pub validity: Validity,
    /// The subject, to which the serial number is added.
    pub subject: CaSubject,
}

/// An error preparing a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProfileError {
    /// A leaf's SPIFFE ID needs a path (X509-SVID section 3.1).
    #[error("SPIFFE ID of a leaf certificate has no path")]
    SpiffeIdWithoutPath,
    /// The authority does not sign for this trust domain (X509-SVID section 3.2).
    #[error("authority cannot sign for trust domain {0}")]
    ForeignTrustDomain(TrustDomain),
    /// The validity period is empty, is not in whole seconds, or cannot be represented in X.509.
    #[error("validity period cannot be encoded in a certificate")]
    UnencodableValidity,
    /// The validity period is not within the authority's validity period.
    #[error("validity period is outside the authority's validity period")]
    OutlivesAuthority,
    /// A DNS name is invalid.
    #[error("{0:?} is not a DNS name")]
    InvalidDnsName(String),
    /// The name constraints of the authority's chain forbid a DNS name.
    #[error("{0}")]
    ForbiddenDnsName(String),
    /// There are too many DNS names.
    #[error("more than {DNS_NAMES_MAX} DNS names")]
    TooManyDnsNames,
    /// The certificate would exceed the verifier's size limit.
    #[error("certificate would exceed {CERTIFICATE_BYTES_MAX} bytes")]
    TooLarge,
    /// The public key cannot be certified.
    #[error("public key is not allowed")]
    PublicKey(#[from] KeyNotAllowed),
    /// The public key is the same as the authority's key.
    #[error("public key is the authority's own key")]
    ReusesAuthorityKey,
    /// An intermediate under a hybrid authority has no alternative key, so nothing it signs would verify.
    #[error("an authority signed by a hybrid CA requires an alternative key")]
    NoAlternativeKey,
    /// The authority's key type is not supported for signing.
    #[error("authority has an unknown key type")]
    UnknownAuthorityKey,
    /// The encoded certificate violates the profile.
    #[error("prepared certificate violates its profile")]
    ProfileMismatch(#[from] ProfileMismatch),
    /// DER encoding failed.
    #[error("failed to encode the certificate")]
    Encoding(#[from] der::Error),
}

/// An error signing a prepared certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SignError {
    /// The key does not belong to the authority that the certificate was prepared for.
    #[error("key does not match the authority")]
    WrongKey,
    /// The signing operation failed.
    #[error("signing failed")]
    Key(#[from] KeyError),
    /// The signed certificate cannot be parsed.
    #[error("cannot parse the signed certificate")]
    Unreadable(#[from] CertificateError),
    /// The signed certificate differs from the prepared one.
    #[error("signed certificate differs from the prepared certificate")]
    TbsMismatch,
    /// The native signature does not verify, which indicates a fault in the key, the library or memory.
    #[error("invalid native signature")]
    InvalidNativeSignature(#[from] SignatureError),
    /// The alternative signature does not verify, which indicates a fault in the key, the library or memory.
    #[error("invalid alternative signature")]
    InvalidAlternativeSignature(#[from] HybridError),
    /// DER encoding failed.
    #[error("failed to encode the certificate")]
    Encoding(#[from] der::Error),
}

/// Prepares a leaf to be signed by `authority`.
///
/// # Errors
/// See [`ProfileError`].
pub fn prepare_leaf(
    request: &LeafRequest,
    authority: &CaCertificate,
) -> Result<PreparedTbs, ProfileError> {
    if !request.spiffe_id.has_path() {
        return Err(ProfileError::SpiffeIdWithoutPath);
    }
    if request.dns_names.len() > DNS_NAMES_MAX {
        return Err(ProfileError::TooManyDnsNames);
    }
    if let Some(name) = request.dns_names.iter().find(|name| !is_dns_name(name)) {
        return Err(ProfileError::InvalidDnsName(name.clone()));
    }
    AllowedKeyType::parse(&request.public_key_spki)?;
    let subject = request.subject.to_der()?;
    let profile = CertificateProfile::Leaf {
        dns_names: &request.dns_names,
    };
    let under = IssuerAndKey {
        authority,
        trust_domain: request.spiffe_id.trust_domain(),
        uri: request.spiffe_id.as_str(),
        serial: request.serial,
        validity: request.validity,
        subject: &subject,
        spki: &request.public_key_spki,
    };
    under.prepare(profile)
}

/// Prepares an intermediate CA certificate to be signed by `authority`.
///
/// # Errors
/// See [`ProfileError`].
pub fn prepare_intermediate(
    request: &IntermediateRequest,
    authority: &CaCertificate,
) -> Result<PreparedTbs, ProfileError> {
    let alternative_spki = request.alternative_spki.as_deref();
    if authority.is_hybrid() && alternative_spki.is_none() {
        return Err(ProfileError::NoAlternativeKey);
    }
    if KeyAlgorithm::from_spki(&request.public_key_spki).is_none() {
        return Err(ProfileError::UnknownAuthorityKey);
    }
    let subject = request.subject.to_der(request.serial)?;
    let id = request.trust_domain.id();
    let under = IssuerAndKey {
        authority,
        trust_domain: &request.trust_domain,
        uri: id.as_str(),
        serial: request.serial,
        validity: request.validity,
        subject: &subject,
        spki: &request.public_key_spki,
    };
    under.prepare(CertificateProfile::Authority { alternative_spki })
}

/// The inputs that leaves and intermediates have in common.
struct IssuerAndKey<'a> {
    authority: &'a CaCertificate,
    trust_domain: &'a TrustDomain,
    uri: &'a str,
    serial: Serial,
    validity: Validity,
    subject: &'a [u8],
    spki: &'a [u8],
}

impl IssuerAndKey<'_> {
    fn prepare(self, profile: CertificateProfile<'_>) -> Result<PreparedTbs, ProfileError> {
        let authority = self.authority;
        if authority
            .trust_domain()
            .is_some_and(|own| own != self.trust_domain)
        {
            return Err(ProfileError::ForeignTrustDomain(self.trust_domain.clone()));
        }
        let outer = authority.validity();
        if self.validity.not_before < outer.not_before || self.validity.not_after > outer.not_after
        {
            return Err(ProfileError::OutlivesAuthority);
        }
        if self.spki == authority.spki() {
            return Err(ProfileError::ReusesAuthorityKey);
        }
        let draft = CertificateDraft {
            profile,
            uri: self.uri,
            serial: self.serial,
            validity: self.validity,
            subject: self.subject,
            spki: self.spki,
            issuer: authority.subject(),
            issuer_key_id: Some(authority.key_id()),
            native_algorithm: authority
                .native_algorithm()
                .ok_or(ProfileError::UnknownAuthorityKey)?,
            alternative_algorithm: authority.alternative_algorithm(),
        };
        PreparedTbs::build(&draft, authority.spki(), authority.alternative_spki())
    }
}

/// A certificate that is final except for its signatures.
#[derive(Debug)]
pub struct PreparedTbs {
    tbs: Vec<u8>,
    svid_hash: [u8; 32],
    native: KeyAlgorithm,
    issuer_spki: Vec<u8>,
    issuer_alternative_spki: Option<Vec<u8>>,
}

impl PreparedTbs {
    pub(crate) fn build(
        draft: &CertificateDraft<'_>,
        issuer_spki: &[u8],
        issuer_alternative_spki: Option<&[u8]>,
    ) -> Result<Self, ProfileError> {
        if !is_encodable(draft.validity) {
            return Err(ProfileError::UnencodableValidity);
        }
        let tbs = build_tbs(draft)?;
        // Check the size now, so that an oversized certificate is rejected before it is committed rather than at
        // signing time.
        let alternative = draft
            .alternative_algorithm
            .map_or(0, |one| one.signature_length());
        let native = match draft.native_algorithm {
            KeyAlgorithm::MlDsa65 => AlternativeAlgorithm::MlDsa65.signature_length(),
            _ => 0,
        };
        let signatures = alternative
            .saturating_add(native)
            .saturating_add(SIGNATURE_OVERHEAD_MAX);
        if tbs.len().saturating_add(signatures) > CERTIFICATE_BYTES_MAX {
            return Err(ProfileError::TooLarge);
        }
        check_profile(&tbs, draft)?;
        Ok(Self {
            svid_hash: Sha256::digest(&tbs).into(),
            tbs,
            native: draft.native_algorithm,
            issuer_spki: issuer_spki.to_vec(),
            issuer_alternative_spki: issuer_alternative_spki.map(<[u8]>::to_vec),
        })
    }

    /// Returns the hash that is committed before signing: SHA-256 of the TBSCertificate without the alternative
    /// signature. [`svid_hash_of_certificate`] recomputes it from the certificate.
    #[must_use]
    pub const fn svid_hash(&self) -> [u8; 32] {
        self.svid_hash
    }

    /// Returns the TBSCertificate without the alternative signature.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.tbs
    }

    /// Returns true if the certificate will carry an alternative signature.
    #[must_use]
    pub const fn is_hybrid(&self) -> bool {
        self.issuer_alternative_spki.is_some()
    }

    /// Signs the certificate with the keys of the authority it was prepared for, and verifies the result before
    /// returning it.
    ///
    /// # Errors
    /// Returns [`SignError::WrongKey`] if the key belongs to a different authority. Any other error indicates a fault
    /// in the key, the library or memory.
    pub fn sign(self, key: &AuthorityKey) -> Result<Vec<u8>, SignError> {
        let (native, alternative) = key.keys_for(self.native);
        self.sign_with_keys(native, alternative)
    }

    /// Signs without verifying the native signature, for callers that go on to verify the whole chain as a relying
    /// party would. The redundant check would account for an eighth of a busy server's work.
    ///
    /// # Errors
    /// As for [`PreparedTbs::sign`].
    pub fn sign_without_native_check(self, key: &AuthorityKey) -> Result<Vec<u8>, SignError> {
        let (native, alternative) = key.keys_for(self.native);
        let (certificate, prepared) = self.sign_unchecked(native, alternative)?;
        prepared.check_content(&certificate)?;
        Ok(certificate)
    }

    /// Like [`PreparedTbs::sign`], for an external authority whose key types may differ from Mintmark's.
    ///
    /// # Errors
    /// As for [`PreparedTbs::sign`].
    pub fn sign_with_keys(
        self,
        native: &SigningKey,
        alternative: Option<&SigningKey>,
    ) -> Result<Vec<u8>, SignError> {
        let (certificate, prepared) = self.sign_unchecked(native, alternative)?;
        prepared.check(&certificate)?;
        Ok(certificate)
    }

    fn sign_unchecked(
        self,
        native: &SigningKey,
        alternative: Option<&SigningKey>,
    ) -> Result<(Vec<u8>, Self), SignError> {
        if native.spki_der() != self.issuer_spki
            || alternative.map(SigningKey::spki_der) != self.issuer_alternative_spki.as_deref()
        {
            return Err(SignError::WrongKey);
        }
        let alternative = match alternative.zip(self.alternative_message()?) {
            Some((key, message)) => Some(key.sign(&message)?),
            None => None,
        };
        let tbs = self.native_message(alternative.as_deref())?;
        let certificate = self.encode(&tbs, &native.sign(&tbs)?)?;
        Ok((certificate, self))
    }

    /// Returns the message to sign with the issuer's alternative key, if there is one. This is the first step in
    /// signing with external keys, followed by [`Self::native_message`] and [`Self::finish`].
    ///
    /// # Errors
    /// Only if the prepared bytes were corrupted.
    pub fn alternative_message(&self) -> Result<Option<Vec<u8>>, SignError> {
        if !self.is_hybrid() {
            return Ok(None);
        }
        Ok(Some(pre_tbs_certificate(&TbsParts::parse(&self.tbs)?)?))
    }

    /// Returns the message to sign with the issuer's native key. The message includes the alternative signature.
    ///
    /// # Errors
    /// Only if the prepared bytes were corrupted.
    pub fn native_message(
        &self,
        alternative_signature: Option<&[u8]>,
    ) -> Result<Cow<'_, [u8]>, SignError> {
        let Some(signature) = alternative_signature else {
            return Ok(Cow::Borrowed(&self.tbs));
        };
        let extension = encode_alternative_signature_extension(signature)?;
        let tbs = with_extension(&TbsParts::parse(&self.tbs)?, &extension)?;
        Ok(Cow::Owned(tbs))
    }

    /// Returns the certificate, after verifying its content and both signatures.
    ///
    /// # Errors
    /// Fails if the message does not match the prepared certificate, or if a signature was not made by the issuer.
    pub fn finish(&self, native_message: &[u8], signature: &[u8]) -> Result<Vec<u8>, SignError> {
        let certificate = self.encode(native_message, signature)?;
        self.check(&certificate)?;
        Ok(certificate)
    }

    fn encode(&self, tbs: &[u8], signature: &[u8]) -> der::Result<Vec<u8>> {
        let signature = BitString::from_bytes(signature)?.to_der()?;
        encode_sequence(&[tbs, &native_algorithm_identifier(self.native)?, &signature])
    }

    /// Checks that `certificate` matches the prepared certificate and is correctly signed.
    fn check(&self, certificate: &[u8]) -> Result<(), SignError> {
        self.check_content(certificate)?;
        let parts = CertificateParts::parse(certificate)?;
        let key = PublicKeyParts::parse(&self.issuer_spki)?.key;
        let algorithm = self.native.verification_algorithm();
        let verified = algorithm.verify_signature(key, parts.tbs.der, parts.signature);
        Ok(verified.map_err(|_| SignatureError::Mismatch)?)
    }

    /// Checks that `certificate` matches the prepared certificate. Also verifies the alternative
    /// signature, which a relying party with a classical anchor ignores.
    fn check_content(&self, certificate: &[u8]) -> Result<(), SignError> {
        let Some(alternative_spki) = &self.issuer_alternative_spki else {
            let [tbs, ..] = split_certificate(certificate)?;
            return self.check_hash(tbs);
        };
        let parts = CertificateParts::parse(certificate)?;
        self.check_hash(&without_alternative_signature(&parts.tbs)?)?;
        Ok(verify_alternative(&parts, alternative_spki)?)
    }

    /// Compares against the committed hash, in case the bytes in memory have been corrupted in the meantime.
    fn check_hash(&self, tbs: &[u8]) -> Result<(), SignError> {
        if <[u8; 32]>::from(Sha256::digest(tbs)) != self.svid_hash {
            return Err(SignError::TbsMismatch);
        }
        Ok(())
    }
}

/// Recomputes the hash that was committed before `certificate` was signed, as an auditor would. The hash covers the
/// TBSCertificate without altSignatureValue (extension 74).
///
/// # Errors
/// [`CertificateError`] if the bytes are not a certificate.
pub fn svid_hash_of_certificate(certificate: &[u8]) -> Result<[u8; 32], CertificateError> {
    let parts = CertificateParts::parse(certificate)?;
    Ok(Sha256::digest(without_alternative_signature(&parts.tbs)?).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Timestamp;
    use crate::entropy::SystemEntropy;
    use crate::svid::x509::self_signed_authority;

    fn prepared(key: &AuthorityKey, path: &str) -> PreparedTbs {
        let now = Timestamp::from_unix_secs(1_795_518_000);
        let validity = Validity::issued_at(now, std::time::Duration::from_secs(3_600));
        let serial = || Serial::draw(&SystemEntropy);
        let trust_domain = TrustDomain::parse("example.org").unwrap();
        let subject = CaSubject::default();
        let root = self_signed_authority(&trust_domain, key, serial(), validity, &subject);
        let authority = CaCertificate::parse(&root.unwrap()).unwrap();
        let leaf = SigningKey::generate(KeyAlgorithm::EcP256).unwrap();
        let request = LeafRequest {
            spiffe_id: SpiffeId::from_path(&trust_domain, path).unwrap(),
            public_key_spki: leaf.spki_der().to_vec(),
            serial: serial(),
            validity,
            dns_names: Vec::new(),
            subject: LeafSubject::default(),
        };
        prepare_leaf(&request, &authority).unwrap()
    }

    /// Signs `prepared` with `key`, bypassing all checks.
    fn sign_unchecked(prepared: &PreparedTbs, key: &AuthorityKey, alternative: &[u8]) -> Vec<u8> {
        let parts = TbsParts::parse(&prepared.tbs).unwrap();
        let tbs = with_extension(
            &parts,
            &encode_alternative_signature_extension(alternative).unwrap(),
        )
        .unwrap();
        let signature = BitString::from_bytes(&key.native().sign(&tbs).unwrap()).unwrap();
        let algorithm = native_algorithm_identifier(prepared.native).unwrap();
        encode_sequence(&[&tbs, &algorithm, &signature.to_der().unwrap()]).unwrap()
    }

    #[test]
    fn a_signature_that_went_wrong_is_never_handed_out() {
        let key = AuthorityKey::generate(true).unwrap();
        let prepared = prepared(&key, "/w");
        let message = pre_tbs_certificate(&TbsParts::parse(&prepared.tbs).unwrap()).unwrap();
        let alternative = key.alternative().unwrap().sign(&message).unwrap();
        let good = sign_unchecked(&prepared, &key, &alternative);
        assert_eq!(prepared.check(&good), Ok(()));

        let mut faulty = alternative.clone();
        faulty[100] ^= 1;
        let faulty = sign_unchecked(&prepared, &key, &faulty);
        let error = SignError::InvalidAlternativeSignature(HybridError::SignatureMismatch);
        assert_eq!(prepared.check(&faulty), Err(error));

        let other = AuthorityKey::generate(true).unwrap();
        let faulty = sign_unchecked(&prepared, &other, &alternative);
        let error = SignError::InvalidNativeSignature(SignatureError::Mismatch);
        assert_eq!(prepared.check(&faulty), Err(error));
    }

    #[test]
    fn what_was_not_prepared_is_never_handed_out() {
        let key = AuthorityKey::generate(true).unwrap();
        let (this, that) = (prepared(&key, "/this"), prepared(&key, "/that"));
        let signed = that.sign(&key).unwrap();
        assert_eq!(this.check(&signed), Err(SignError::TbsMismatch));
    }

    #[test]
    fn bytes_that_changed_after_their_hash_was_committed_are_never_handed_out() {
        for is_hybrid in [false, true] {
            let key = AuthorityKey::generate(is_hybrid).unwrap();
            let mut changed = prepared(&key, "/this");
            changed.tbs = prepared(&key, "/that").tbs;
            let signed = changed.sign_without_native_check(&key);
            assert_eq!(signed, Err(SignError::TbsMismatch));
        }
    }
}
