//! Generates the certificate that replaces a withdrawn SVID or trust anchor.
//!
//! Proxies and servers keep their last certificate if the next one is missing or malformed. A placeholder is
//! well-formed, so they load it, but it is self-signed, has expired and has no SPIFFE ID.

use rcgen::{Certificate, CertificateParams, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};

/// The common name of placeholders.
pub const PLACEHOLDER_NAME: &str = "withdrawn.invalid";

/// Generates a placeholder. Discard the key if the certificate is used as a trust anchor.
///
/// # Errors
/// If key generation or signing fails.
pub fn placeholder_certificate() -> Result<(Certificate, KeyPair), rcgen::Error> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, PLACEHOLDER_NAME);
    params.not_after = params.not_before;
    Ok((params.self_signed(&key)?, key))
}
