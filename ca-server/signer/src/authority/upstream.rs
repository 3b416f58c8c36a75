//! The interface to an upstream CA, which signs the cluster's X.509 authorities.
//!
//! Before a certificate from the upstream is used, it is validated the way a relying party would validate an SVID
//! issued under it. The upstream's key never leaves its implementation.
//!
//! To add an upstream, implement [`UpstreamAuthority`] in its own file, run `conformance::check_upstream` against it,
//! and add it to the configuration.

#[cfg(test)]
pub mod conformance;
pub mod disk;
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
use mintmark_identity::svid::x509::prepare::IntermediateRequest;
use mintmark_identity::svid::x509::{
    CaCertificate, CaSubject, LeafRequest, LeafSubject, Serial, Usage, prepare_leaf,
    verify_x509_svid,
};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use mintmark_runtime::error_text::describe_with_causes;
use rustls_pki_types::CertificateDer;
use thiserror::Error;

/// Maximum length of the issuer chain, including the root.
pub const UPSTREAM_CHAIN_MAX: usize = 4;
/// TTL of the throwaway authority that tests an upstream.
const TRIAL_AUTHORITY_TTL: Duration = Duration::from_hours(1);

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
        "the cluster's authorities are signed by an upstream authority, and this server's configuration names none: add \
         `upstream.disk`, or set `upstream.none` to leave it for good"
    )]
    NotConfigured,
    /// The certificate that the upstream signed failed validation.
    #[error("what the upstream authority {name} signed does not verify: {problem}")]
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

    /// Returns the current signing certificate. When it changes, the cluster prepares a new authority.
    async fn certificate(&self) -> Result<CaCertificate, UpstreamError>;

    /// Like `certificate`, but also checks that signing is possible, to detect problems before a signature is needed.
    async fn check_usable(&self) -> Result<CaCertificate, UpstreamError> {
        self.certificate().await
    }

    /// Signs an intermediate certificate. The caller validates the result.
    async fn sign_and_verify(
        &self,
        request: IntermediateRequest,
    ) -> Result<SignedIntermediate, UpstreamError>;
}

/// Requests a signature from the upstream, and checks that an SVID issued under the result verifies against the root
/// alone.
///
/// # Errors
/// If the upstream fails to sign, or the result does not validate.
pub async fn sign(
    upstream: &dyn UpstreamAuthority,
    request: IntermediateRequest,
    key: &AuthorityKey,
    entropy: &dyn Entropy,
    now: Timestamp,
) -> Result<SignedIntermediate, UpstreamError> {
    let signed = upstream.sign_and_verify(request.clone()).await?;
    let rejected = |problem: String| UpstreamError::Rejected {
        name: upstream.name(),
        problem,
    };
    if signed.issuer_chain.is_empty() || signed.issuer_chain.len() > UPSTREAM_CHAIN_MAX {
        return Err(rejected(format!(
            "it has not 1 to {UPSTREAM_CHAIN_MAX} certificates above it"
        )));
    }
    let tried = try_out(&signed, &request, key, entropy, now);
    tried.map(|()| signed).map_err(rejected)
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
    let key = AuthorityKey::generate(false).map_err(|error| UpstreamError::Unusable {
        name: upstream.name(),
        problem: describe_with_causes(&error),
    })?;
    let request = IntermediateRequest {
        trust_domain: trust_domain.clone(),
        public_key_spki: key.native().spki_der().to_vec(),
        alternative_spki: None,
        serial: Serial::draw(entropy),
        validity: Validity::issued_at(now, TRIAL_AUTHORITY_TTL),
        subject: CaSubject::default(),
    };
    sign(upstream, request, &key, entropy, now).await
}

fn try_out(
    signed: &SignedIntermediate,
    request: &IntermediateRequest,
    key: &AuthorityKey,
    entropy: &dyn Entropy,
    now: Timestamp,
) -> Result<(), String> {
    let text = |error: &dyn std::error::Error| describe_with_causes(error);
    let authority = CaCertificate::parse(&signed.certificate).map_err(|error| text(&error))?;
    if authority.spki() != key.native().spki_der() {
        return Err("it is for another key".to_owned());
    }
    if authority.trust_domain() != Some(&request.trust_domain) {
        return Err(format!("it does not name {}", request.trust_domain.id()));
    }
    let workload = SigningKey::generate(KeyAlgorithm::EcP256).map_err(|error| text(&error))?;
    let leaf = LeafRequest {
        spiffe_id: mintmark_identity::spiffe_id::SpiffeId::server_id(&request.trust_domain),
        public_key_spki: workload.spki_der().to_vec(),
        serial: Serial::draw(entropy),
        validity: authority.validity(),
        dns_names: Vec::new(),
        subject: LeafSubject::empty(),
    };
    let leaf = prepare_leaf(&leaf, &authority).map_err(|error| text(&error))?;
    let leaf = leaf.sign(key).map_err(|error| text(&error))?;
    let (root, between) = signed.issuer_chain.split_last().ok_or("it has no root")?;
    let mut bundle = Bundle::empty(request.trust_domain.clone());
    let anchor = BundleCertificate::parse(root).map_err(|error| text(&error))?;
    bundle.x509.push(anchor);
    let mut bundles = BundleSet::default();
    bundles.insert(Arc::new(bundle));
    let all = [leaf.as_slice(), &signed.certificate];
    let all = all.into_iter().chain(between.iter().map(Vec::as_slice));
    let all: Vec<_> = all.map(CertificateDer::from).collect();
    let verified = verify_x509_svid(&all, &bundles, now, Usage::Either);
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
