//! Builds PKCS#10 requests for every key type, including ML-DSA, whose private keys `rcgen` cannot load.

use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_identity::svid::x509::structure::PublicKeyParts;
use rcgen::{CertificateParams, DistinguishedName, SanType};

/// Returns a DER request with an empty subject, signed by `key`.
///
/// # Errors
/// If a name is not ASCII, or signing fails.
pub fn signing_request(
    key: &SigningKey,
    uri: Option<&str>,
    dns_names: Vec<String>,
) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::new(dns_names)?;
    params.distinguished_name = DistinguishedName::new();
    if let Some(uri) = uri {
        params
            .subject_alt_names
            .insert(0, SanType::URI(uri.try_into()?));
    }
    Ok(params.serialize_request(&CsrKey(key))?.der().to_vec())
}

struct CsrKey<'a>(&'a SigningKey);

impl rcgen::PublicKeyData for CsrKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        PublicKeyParts::parse(self.0.spki_der()).map_or(&[], |parts| parts.key)
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        match self.0.algorithm() {
            KeyAlgorithm::EcP256 => &rcgen::PKCS_ECDSA_P256_SHA256,
            KeyAlgorithm::EcP384 => &rcgen::PKCS_ECDSA_P384_SHA384,
            KeyAlgorithm::Ed25519 => &rcgen::PKCS_ED25519,
            KeyAlgorithm::MlDsa65 => &rcgen::PKCS_ML_DSA_65,
            KeyAlgorithm::Rsa2048 => &rcgen::PKCS_RSA_SHA256,
        }
    }
}

impl rcgen::SigningKey for CsrKey<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.0
            .sign(message)
            .map_err(|_| rcgen::Error::RemoteKeyError)
    }
}
