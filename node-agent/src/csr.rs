//! Generates P-256 keys and PKCS#10 requests.
//!
//! Each CSR uses its own key. The CSR includes the expected identity, although the server takes the identity from the
//! entry.

use mintmark_identity::spiffe_id::SpiffeId;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256, SanType};
use zeroize::Zeroizing;

#[derive(Debug, thiserror::Error)]
#[error("failed to generate a key or its certificate signing request")]
pub struct CsrError(#[from] rcgen::Error);

/// A key and a request signed with it.
pub struct KeyWithCsr {
    /// The private key, PKCS#8 DER.
    pub pkcs8: Zeroizing<Vec<u8>>,
    /// The public key, SubjectPublicKeyInfo DER.
    pub spki: Vec<u8>,
    /// The request, PKCS#10 DER.
    pub csr: Vec<u8>,
}

impl std::fmt::Debug for KeyWithCsr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewKey").finish_non_exhaustive()
    }
}

impl KeyWithCsr {
    /// Generates a key and a request for `id`.
    ///
    /// # Errors
    /// Fails on a cryptographic library error.
    pub fn for_id(id: &SpiffeId) -> Result<Self, CsrError> {
        Self::request(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?, Some(id))
    }

    /// Generates a key and a CSR without an identity, leaving the server to assign it.
    ///
    /// # Errors
    /// Fails on a cryptographic library error.
    pub fn without_id() -> Result<Self, CsrError> {
        Self::request(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?, None)
    }

    /// Builds a request for an existing key.
    ///
    /// # Errors
    /// Fails if `pkcs8` is not a valid PKCS#8 key.
    pub fn from_pkcs8(pkcs8: &[u8], id: Option<&SpiffeId>) -> Result<Self, CsrError> {
        Self::request(&KeyPair::try_from(pkcs8)?, id)
    }

    fn request(key: &KeyPair, id: Option<&SpiffeId>) -> Result<Self, CsrError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        if let Some(id) = id {
            params.subject_alt_names = vec![SanType::URI(id.as_str().try_into()?)];
        }
        let csr = params.serialize_request(key)?;
        Ok(Self {
            pkcs8: Zeroizing::new(key.serialize_der()),
            spki: rcgen::PublicKeyData::subject_public_key_info(key),
            csr: csr.der().to_vec(),
        })
    }
}
