//! Creates a self-signed certificate, or a CSR for another CA, for a key stored in a key service.

use std::cell::RefCell;

use mintmark_identity::entropy::Entropy;
use mintmark_identity::svid::x509::authority::prepare_root;
use mintmark_identity::svid::x509::structure::PublicKeyParts;
use mintmark_identity::svid::x509::{CaSubject, Serial};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use mintmark_key_services::{
    ErrorKind, KeyService, KeyServiceError, PublicKey, SignatureAlgorithm,
};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_signer::authority::upstream::{UpstreamCause, UpstreamError};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyUsagePurpose, SanType,
};

use super::KeyServiceAuthority;
use crate::certificate::{IssuerKey, sign_certificate};

impl KeyServiceAuthority {
    /// Returns a DER-encoded self-signed root certificate. The certificate is hybrid if an ML-DSA key is configured.
    ///
    /// # Errors
    /// If a key has the wrong type, or its service fails.
    pub async fn create_root(
        &self,
        trust_domain: &TrustDomain,
        validity: Validity,
        entropy: &dyn Entropy,
    ) -> Result<Vec<u8>, UpstreamError> {
        let service = &*self.signing_key.service;
        let native = (service, public_key(service, false).await?);
        let alternative = match &self.ml_dsa_key {
            Some(key) => Some((&*key.service, public_key(&*key.service, true).await?)),
            None => None,
        };
        let prepared = prepare_root(
            trust_domain,
            &native.1.spki,
            alternative.as_ref().map(|(_, key)| key.spki.as_slice()),
            Serial::draw(entropy),
            validity,
            &CaSubject::default(),
        );
        let sign = |role, message: Vec<u8>| {
            let (service, key) = match (role, &alternative) {
                (IssuerKey::Alternative, Some(alternative)) => alternative,
                _ => &native,
            };
            async move { Ok::<_, UpstreamError>(service.sign(key, &message).await?) }
        };
        sign_certificate(prepared.map_err(|error| unusable(&error))?, sign).await
    }

    /// Returns a DER-encoded PKCS#10 request that another CA can use to certify the signing key.
    ///
    /// # Errors
    /// If there is an ML-DSA key, the key has the wrong type, or its service fails.
    pub async fn create_csr(&self, trust_domain: &TrustDomain) -> Result<Vec<u8>, UpstreamError> {
        if self.ml_dsa_key.is_some() {
            let problem = "a CSR cannot carry a second key: remove `ml_dsa_key`, or create a self-signed root";
            return Err(UpstreamError::new(UpstreamCause::Configuration, problem));
        }
        let service = &*self.signing_key.service;
        let key = public_key(service, false).await?;
        let parts = PublicKeyParts::parse(&key.spki).map_err(|error| unusable(&error))?;
        let encode = |signature: &[u8]| {
            let signer = DetachedSigner {
                algorithm: key.algorithm,
                public_key: parts.key,
                signature,
                message: RefCell::default(),
            };
            let csr = csr_params(trust_domain).and_then(|csr| csr.serialize_request(&signer));
            let csr = csr.map_err(|error| unusable(&error))?;
            Ok::<_, UpstreamError>((signer.message.into_inner(), csr.der().to_vec()))
        };
        // `rcgen` signs synchronously, so the first pass only yields the message.
        let (message, _) = encode(&[])?;
        let (_, csr) = encode(&service.sign(&key, &message).await?)?;
        Ok(csr)
    }
}

async fn public_key(
    service: &dyn KeyService,
    is_ml_dsa: bool,
) -> Result<PublicKey, KeyServiceError> {
    let key = service.public_key().await?;
    let detail = match (is_ml_dsa, key.algorithm == SignatureAlgorithm::MlDsa65) {
        (true, false) => "`ml_dsa_key` must be an ML-DSA-65 key",
        (false, true) => "`signing_key` must be an ECDSA or RSA key",
        _ => return Ok(key),
    };
    let name = service.name();
    Err(KeyServiceError::new(ErrorKind::WrongKeyType, name, detail))
}

fn unusable(error: &dyn std::error::Error) -> UpstreamError {
    UpstreamError::new(UpstreamCause::Configuration, describe_with_causes(error))
}

fn csr_params(trust_domain: &TrustDomain) -> Result<CertificateParams, rcgen::Error> {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, "Mintmark");
    // RFC 5280 allows 64 characters.
    let common_name: String = trust_domain.as_str().chars().take(64).collect();
    name.push(DnType::CommonName, common_name);
    let mut params = CertificateParams::default();
    params.distinguished_name = name;
    params.subject_alt_names = vec![SanType::URI(trust_domain.id().as_str().try_into()?)];
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Captures the message that `rcgen` needs signed, and returns a precomputed signature.
struct DetachedSigner<'a> {
    algorithm: SignatureAlgorithm,
    public_key: &'a [u8],
    signature: &'a [u8],
    message: RefCell<Vec<u8>>,
}

impl rcgen::PublicKeyData for DetachedSigner<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.public_key
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        match self.algorithm {
            SignatureAlgorithm::EcdsaP256Sha256 => &rcgen::PKCS_ECDSA_P256_SHA256,
            SignatureAlgorithm::EcdsaP384Sha384 => &rcgen::PKCS_ECDSA_P384_SHA384,
            SignatureAlgorithm::RsaPkcs1Sha256 => &rcgen::PKCS_RSA_SHA256,
            SignatureAlgorithm::MlDsa65 => &rcgen::PKCS_ML_DSA_65,
        }
    }
}

impl rcgen::SigningKey for DetachedSigner<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.message.replace(message.to_vec());
        Ok(self.signature.to_vec())
    }
}
