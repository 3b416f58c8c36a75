//! The interface to an upstream CA, which signs the cluster's X.509 authorities.
//!
//! The upstream receives a CSR and may be remote. Before its certificate is used, it is validated the way a relying party would validate an SVID
//! issued under it. The upstream's key never leaves its implementation.
//!
//! To add an upstream, implement [`UpstreamAuthority`] in its own file, run `conformance::check_upstream` against it,
//! and add it to the configuration.

#[cfg(test)]
mod conformance;
pub mod disk;
mod request;
#[cfg(test)]
mod tests;
pub mod watch;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::bundle::{Bundle, BundleCertificate, BundleSet};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::Entropy;
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::{
    CaCertificate, CaSubject, LeafRequest, LeafSubject, Serial, Usage, prepare_leaf,
    verify_x509_svid,
};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use mintmark_runtime::error_text::describe_with_causes;
use rustls_pki_types::CertificateDer;
use thiserror::Error;

pub use self::request::SigningRequest;

/// Maximum length of the issuer chain, including the root.
const UPSTREAM_CHAIN_MAX: usize = 4;
/// TTL of the throwaway authority that tests an upstream.
const TRIAL_AUTHORITY_TTL: Duration = Duration::from_hours(1);
/// How long an upstream may take to respond. Other rotation steps wait meanwhile, and a failed step is retried.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(30);

/// An error from an upstream authority.
#[derive(Debug, Error)]
pub enum UpstreamError {
    /// The upstream's files or its response are unusable.
    #[error("the upstream authority {name} cannot be used: {problem}")]
    Unusable {
        name: String,
        /// The problem and how to fix it.
        problem: String,
    },
    /// The cluster uses an upstream, but this server's configuration does not specify one.
    #[error(
        "the cluster's authorities are signed by an upstream authority, and this server's configuration names none: copy the \
         `upstream` section from another server, or set `upstream.none` to stop using an upstream authority"
    )]
    NotConfigured,
    /// The certificate that the upstream signed failed validation.
    #[error("the certificate from the upstream authority {name} does not verify: {problem}")]
    Rejected {
        name: String,
        /// The validation error.
        problem: String,
    },
}

/// An intermediate certificate signed by an upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedIntermediate {
    /// The DER certificate of the cluster's authority.
    pub certificate: Vec<u8>,
    /// The issuer chain, ending with the root.
    pub issuer_chain: Vec<Vec<u8>>,
}

/// A CA that signs the cluster's authorities.
#[async_trait]
pub trait UpstreamAuthority: Send + Sync + Debug {
    /// Returns the name used in logs and errors.
    fn name(&self) -> String;

    /// Checks that signing is possible, and returns the current signing certificate. Every server calls this
    /// periodically. When the certificate changes, the cluster prepares a new authority.
    async fn check_usable(&self) -> Result<CaCertificate, UpstreamError>;

    /// Signs an intermediate certificate. The caller validates the result, and may cancel the call at any point.
    async fn sign(&self, request: &SigningRequest) -> Result<SignedIntermediate, UpstreamError>;
}

/// Runs a call to `upstream`, and fails it after [`UPSTREAM_TIMEOUT`].
async fn with_timeout<T>(
    upstream: &dyn UpstreamAuthority,
    call: impl Future<Output = Result<T, UpstreamError>>,
) -> Result<T, UpstreamError> {
    let result = tokio::time::timeout(UPSTREAM_TIMEOUT, call).await;
    result.map_err(|_| UpstreamError::Unusable {
        name: upstream.name(),
        problem: format!("it did not respond within {} s", UPSTREAM_TIMEOUT.as_secs()),
    })?
}

/// Generates a key and has the upstream certify it.
pub(super) async fn certify_new_key(
    upstream: &dyn UpstreamAuthority,
    trust_domain: &TrustDomain,
    validity: Validity,
    subject: CaSubject,
    entropy: &dyn Entropy,
    now: Timestamp,
) -> Result<(AuthorityKey, SignedIntermediate), UpstreamError> {
    let failed = |error: &dyn std::error::Error| UpstreamError::Unusable {
        name: upstream.name(),
        problem: format!("cannot create a CSR: {}", describe_with_causes(error)),
    };
    let key = AuthorityKey::generate(false).map_err(|error| failed(&error))?;
    let serial = Serial::draw(entropy);
    let request = SigningRequest::new(key.native(), trust_domain, serial, validity, subject)
        .map_err(|error| failed(&error))?;
    let signed = sign_and_verify(upstream, &request, &key, entropy, now).await?;
    Ok((key, signed))
}

/// Tests an upstream by having it sign an authority whose key is then discarded.
///
/// # Errors
/// If the upstream fails to sign, or the result does not validate.
pub async fn sign_trial_authority(
    upstream: &dyn UpstreamAuthority,
    trust_domain: &TrustDomain,
    entropy: &dyn Entropy,
    now: Timestamp,
) -> Result<SignedIntermediate, UpstreamError> {
    let validity = Validity::issued_at(now, TRIAL_AUTHORITY_TTL);
    let subject = CaSubject::default();
    let certified = certify_new_key(upstream, trust_domain, validity, subject, entropy, now).await;
    certified.map(|(_key, signed)| signed)
}

/// Requests a signature from the upstream, and validates the result.
async fn sign_and_verify(
    upstream: &dyn UpstreamAuthority,
    request: &SigningRequest,
    key: &AuthorityKey,
    entropy: &dyn Entropy,
    now: Timestamp,
) -> Result<SignedIntermediate, UpstreamError> {
    let signed = with_timeout(upstream, upstream.sign(request)).await?;
    let verified = verify(&signed, &request.template().trust_domain, key, entropy, now);
    verified.map_err(|problem| UpstreamError::Rejected {
        name: upstream.name(),
        problem,
    })?;
    Ok(signed)
}

/// Checks that an SVID issued under `signed` verifies against the root alone.
///
/// Path length, name constraints and extended key usages apply only to a complete path, so this signs a trial leaf. It
/// is the only leaf without a `Committed`, and cannot have one: the authority is not in the state yet. The leaf is
/// unusable, because it and its private key are both dropped in this function.
fn verify(
    signed: &SignedIntermediate,
    trust_domain: &TrustDomain,
    key: &AuthorityKey,
    entropy: &dyn Entropy,
    now: Timestamp,
) -> Result<(), String> {
    let text = |error: &dyn std::error::Error| describe_with_causes(error);
    let (root, intermediates) = Some(&signed.issuer_chain)
        .filter(|chain| chain.len() <= UPSTREAM_CHAIN_MAX)
        .and_then(|chain| chain.split_last())
        .ok_or_else(|| {
            format!("the issuer chain must have 1 to {UPSTREAM_CHAIN_MAX} certificates")
        })?;
    let authority = CaCertificate::parse(&signed.certificate).map_err(|error| text(&error))?;
    if authority.spki() != key.native().spki_der() {
        return Err("it is for another key".to_owned());
    }
    if authority.trust_domain() != Some(trust_domain) {
        return Err(format!("it does not name {}", trust_domain.id()));
    }
    let leaf_key = SigningKey::generate(KeyAlgorithm::EcP256).map_err(|error| text(&error))?;
    let request = LeafRequest {
        spiffe_id: SpiffeId::server_id(trust_domain),
        public_key_spki: leaf_key.spki_der().to_vec(),
        serial: Serial::draw(entropy),
        validity: authority.validity(),
        dns_names: Vec::new(),
        subject: LeafSubject::empty(),
    };
    let prepared = prepare_leaf(&request, &authority).map_err(|error| text(&error))?;
    let leaf = prepared.sign(key).map_err(|error| text(&error))?;
    let mut bundle = Bundle::empty(trust_domain.clone());
    let anchor = BundleCertificate::parse(root).map_err(|error| text(&error))?;
    bundle.x509.push(anchor);
    let bundles: BundleSet = [bundle].into_iter().collect();
    let chain = [&leaf, &signed.certificate]
        .into_iter()
        .chain(intermediates);
    let chain: Vec<_> = chain
        .map(|der| CertificateDer::from(der.as_slice()))
        .collect();
    let verified = verify_x509_svid(&chain, &bundles, now, Usage::Either);
    verified.map(drop).map_err(|error| text(&error))
}

/// A server's upstream configuration.
#[derive(Debug, Clone, Default)]
pub enum UpstreamSetting {
    /// The configuration does not mention an upstream authority.
    #[default]
    Unset,
    /// The cluster had an upstream authority and no longer uses it.
    Disabled,
    /// Certificates are signed by this upstream authority.
    Authority(Arc<dyn UpstreamAuthority>),
}
