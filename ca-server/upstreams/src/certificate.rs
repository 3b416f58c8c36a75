//! Builds certificates for upstreams that can only sign raw bytes, such as a key file or a key service.

use mintmark_identity::svid::x509::prepare::{SignError, prepare_intermediate};
use mintmark_identity::svid::x509::{CaCertificate, PreparedTbs};
use mintmark_signer::authority::upstream::{
    SignedIntermediate, SigningRequest, UpstreamCause, UpstreamError,
};

/// One of the two keys of a hybrid issuer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IssuerKey {
    /// The ECDSA or RSA key.
    Native,
    /// The ML-DSA key.
    Alternative,
}

/// Signs the requested certificate under `chain`, which starts with the signing certificate.
///
/// # Errors
/// If the chain cannot issue the requested certificate, or for the same reasons as [`sign_certificate`].
pub async fn sign_intermediate<F: Future<Output = Result<Vec<u8>, UpstreamError>>>(
    request: &SigningRequest,
    chain: &[CaCertificate],
    sign: impl Fn(IssuerKey, Vec<u8>) -> F,
) -> Result<SignedIntermediate, UpstreamError> {
    let cause = UpstreamCause::Configuration;
    let issuer = chain.first();
    let issuer = issuer.ok_or_else(|| UpstreamError::new(cause, "it contains no certificate"))?;
    let mut template = request.template().clone();
    for certificate in chain {
        template.validity = template.validity.intersection(certificate.validity());
    }
    let prepared = prepare_intermediate(&template, issuer);
    let prepared = prepared.map_err(|error| UpstreamError::caused_by(cause, &error))?;
    let issuers = chain.iter().map(|one| one.certificate_der().to_vec());
    Ok(SignedIntermediate {
        issuer_chain: issuers.collect(),
        certificate: sign_certificate(prepared, sign).await?,
    })
}

/// Signs and assembles a certificate. `sign` receives the full message, and must return the signature in its X.509
/// encoding.
///
/// # Errors
/// If `sign` fails, or a signature does not verify against the issuer's key.
pub async fn sign_certificate<F: Future<Output = Result<Vec<u8>, UpstreamError>>>(
    prepared: PreparedTbs,
    sign: impl Fn(IssuerKey, Vec<u8>) -> F,
) -> Result<Vec<u8>, UpstreamError> {
    let failed = |error: SignError| {
        let cause = match error {
            SignError::InvalidNativeSignature(_) | SignError::InvalidAlternativeSignature(_) => {
                UpstreamCause::KeyChanged
            }
            _ => UpstreamCause::Configuration,
        };
        UpstreamError::caused_by(cause, &error)
    };
    let alternative = match prepared.alternative_message().map_err(failed)? {
        Some(message) => Some(sign(IssuerKey::Alternative, message).await?),
        None => None,
    };
    let message = prepared.native_message(alternative.as_deref());
    let message = message.map_err(failed)?;
    let signature = sign(IssuerKey::Native, message.to_vec()).await?;
    prepared.finish(&message, &signature).map_err(failed)
}
