//! Generates keys and PKCS#10 requests.
//!
//! Each CSR uses its own key. The CSR includes the expected identity, although the server takes the identity from the
//! entry.

use mintmark_identity::{
    key_manager::{KeyAlgorithm, KeyError, SigningKey},
    spiffe_id::SpiffeId,
};
use mintmark_runtime::csr::signing_request;
use zeroize::Zeroizing;

#[derive(Debug, thiserror::Error)]
pub enum CsrError {
    #[error("failed to generate or load a key")]
    Key(#[from] KeyError),
    #[error("failed to create a certificate signing request")]
    Request(#[from] rcgen::Error),
}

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
    /// Generates a key and a request. Without `id`, the server assigns the identity.
    ///
    /// # Errors
    /// Fails on a cryptographic library error.
    pub fn generate(algorithm: KeyAlgorithm, id: Option<&SpiffeId>) -> Result<Self, CsrError> {
        Self::request(&SigningKey::generate(algorithm)?, id)
    }

    /// Builds a request for an existing key.
    ///
    /// # Errors
    /// Fails if `pkcs8` is not a valid PKCS#8 key.
    pub fn from_pkcs8(pkcs8: &[u8], id: Option<&SpiffeId>) -> Result<Self, CsrError> {
        Self::request(&SigningKey::from_any_pkcs8(pkcs8)?, id)
    }

    fn request(key: &SigningKey, id: Option<&SpiffeId>) -> Result<Self, CsrError> {
        Ok(Self {
            pkcs8: key.to_pkcs8()?,
            spki: key.spki_der().to_vec(),
            csr: signing_request(key, id.map(SpiffeId::as_str), Vec::new())?,
        })
    }
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::agent::v1 as pb;
    use prost::Message;

    use super::*;
    use crate::rotation::BATCH_MAX;

    #[test]
    fn the_largest_batch_of_ml_dsa_requests_fits_the_limit_of_the_servers() {
        let id = format!("spiffe://example.org/{}", "a".repeat(2_027))
            .parse()
            .unwrap();
        let item = pb::issue_x509_request::Item {
            entry_id: "e".repeat(255),
            entry_revision: u64::MAX,
            csr: KeyWithCsr::generate(KeyAlgorithm::MlDsa65, Some(&id))
                .unwrap()
                .csr,
        };
        let request = pb::IssueX509Request {
            items: vec![item; BATCH_MAX],
            ..Default::default()
        };
        assert!(request.encoded_len() < 4 << 20);
    }
}
