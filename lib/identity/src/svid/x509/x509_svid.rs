//! [`X509Svid`], the credential that a workload, agent or server presents.
//!
//! The leaf satisfies the SVID rules, the intermediates are signing certificates, and the private key matches the leaf.
//! A bad SVID is therefore detected on receipt instead of in the first handshake (X509-SVID section 5.2, X509-N6). The
//! chain is not verified against an anchor; peers do that with their own bundles.

use std::fmt;
use std::sync::Arc;

use der::{Reader as _, SliceReader};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::certificate::Certificate;
use super::structure::CertificateError;
use super::verify::{X509SvidError, check_leaf};
use crate::secret::SecretBytes;
use crate::spiffe_id::SpiffeId;
use crate::validity::Validity;

/// An error loading a received SVID.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum X509SvidLoadError {
    /// The concatenated certificates cannot be split.
    #[error("certificate chain is not a sequence of DER certificates")]
    Malformed(#[source] der::Error),
    /// The leaf is not a valid SVID.
    #[error("leaf is not an X.509-SVID")]
    Leaf(#[from] X509SvidError),
    /// An intermediate cannot be parsed.
    #[error("cannot parse an intermediate certificate")]
    Intermediate(#[source] CertificateError),
    /// An intermediate is not a signing certificate.
    #[error(
        "intermediate certificate is not allowed to sign certificates: cA or keyCertSign is not set"
    )]
    IntermediateNotSigning,
    /// The private key cannot be parsed.
    #[error("private key is malformed or has an unknown type")]
    PrivateKey,
    /// The private key does not match the leaf.
    #[error("private key does not match the certificate")]
    KeyMismatch,
}

/// An X.509-SVID with its private key.
#[derive(Clone)]
pub struct X509Svid {
    spiffe_id: SpiffeId,
    validity: Validity,
    serial: String,
    private_key: SecretBytes,
    certified: Arc<CertifiedKey>,
}

impl X509Svid {
    /// Loads an SVID from concatenated DER certificates, leaf first, and a PKCS#8 private key.
    ///
    /// # Errors
    /// See [`X509SvidLoadError`].
    pub fn parse(chain: &[u8], private_key: SecretBytes) -> Result<Self, X509SvidLoadError> {
        Self::new(
            split(chain).map_err(X509SvidLoadError::Malformed)?,
            private_key,
        )
    }

    /// Loads an SVID from a list of certificates, leaf first, and a PKCS#8 private key.
    ///
    /// # Errors
    /// See [`X509SvidLoadError`].
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        private_key: SecretBytes,
    ) -> Result<Self, X509SvidLoadError> {
        let (leaf, spiffe_id) = check_leaf(&chain)?;
        for intermediate in chain.iter().skip(1) {
            check_intermediate(intermediate)?;
        }
        let pkcs8 = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(private_key.expose()));
        // The provider's interface takes a copy of the key, which this avoids where it can.
        #[cfg(feature = "tls")]
        let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&pkcs8);
        #[cfg(not(feature = "tls"))]
        let key = crate::tls::crypto_provider()
            .key_provider
            .load_private_key(pkcs8.clone_key());
        let key = key.map_err(|_| X509SvidLoadError::PrivateKey)?;
        let public = key.public_key().ok_or(X509SvidLoadError::PrivateKey)?;
        if public.as_ref() != leaf.parts.tbs.spki {
            return Err(X509SvidLoadError::KeyMismatch);
        }
        Ok(Self {
            spiffe_id,
            validity: leaf.content.validity,
            serial: leaf.content.serial.clone(),
            private_key,
            certified: Arc::new(CertifiedKey::new(chain, key)),
        })
    }

    /// Returns the SVID's SPIFFE ID.
    #[must_use]
    pub const fn spiffe_id(&self) -> &SpiffeId {
        &self.spiffe_id
    }

    /// Returns the leaf's validity period.
    #[must_use]
    pub const fn validity(&self) -> Validity {
        self.validity
    }

    /// Returns the leaf's serial number in lowercase hex.
    #[must_use]
    pub fn serial(&self) -> &str {
        &self.serial
    }

    /// Returns the certificates, leaf first.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.certified.cert
    }

    /// Returns true if the key is an ML-DSA-65 key.
    #[must_use]
    pub fn is_post_quantum(&self) -> bool {
        let schemes = [rustls::SignatureScheme::ML_DSA_65];
        self.certified.key.choose_scheme(&schemes).is_some()
    }

    /// Returns the PKCS#8 private key.
    #[must_use]
    pub const fn private_key(&self) -> &SecretBytes {
        &self.private_key
    }

    /// Returns the chain and key in the form that rustls uses.
    #[must_use]
    pub const fn certified_key(&self) -> &Arc<CertifiedKey> {
        &self.certified
    }
}

impl fmt::Debug for X509Svid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("X509Svid")
            .field("spiffe_id", &self.spiffe_id)
            .field("serial", &self.serial)
            .field("not_after", &self.validity.not_after)
            .finish_non_exhaustive()
    }
}

fn check_intermediate(der: &[u8]) -> Result<(), X509SvidLoadError> {
    let certificate = Certificate::parse(der).map_err(X509SvidLoadError::Intermediate)?;
    let usage = certificate.content.key_usage;
    if certificate.content.is_ca() && usage.is_some_and(|usage| usage.key_cert_sign()) {
        Ok(())
    } else {
        Err(X509SvidLoadError::IntermediateNotSigning)
    }
}

fn split(chain: &[u8]) -> der::Result<Vec<CertificateDer<'static>>> {
    let mut reader = SliceReader::new(chain)?;
    let mut certificates = Vec::new();
    while !reader.is_finished() {
        certificates.push(CertificateDer::from(reader.tlv_bytes()?.to_vec()));
    }
    Ok(certificates)
}
