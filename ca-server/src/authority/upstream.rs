//! Interface to an upstream authority, which signs the cluster's authorities.
//!
//! Always: what an upstream gives is checked as a relying party would check an SVID below it, before anybody else
//! hears of it; the upstream's key never leaves it.
//!
//! Not here: when an authority is made (`rotation`). To add an upstream, implement [`UpstreamAuthority`] in a file of
//! its own, run `conformance::check_upstream` on it, and name it in the configuration.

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

/// Certificates above the cluster's own authority, the root included.
pub const UPSTREAM_CHAIN_MAX: usize = 4;
/// Life of an authority that is made to see whether it can be.
const TRIAL_AUTHORITY_TTL: Duration = Duration::from_hours(1);

/// Why an upstream signs nothing.
#[derive(Debug, Error)]
pub enum UpstreamError {
    /// Its files or its answer cannot be used.
    #[error("the upstream authority {name} cannot be used: {problem}")]
    Unusable {
        name: String,
        /// What is wrong, and what would be right.
        problem: String,
    },
    /// The cluster has one, and this server's file names none.
    #[error(
        "the cluster's authorities are signed by an upstream authority, and this server's configuration names none: add \
         `upstream.disk`, or set `upstream.none` to leave it for good"
    )]
    NotConfigured,
    /// What it signed would not be accepted.
    #[error("what the upstream authority {name} signed does not verify: {problem}")]
    Rejected {
        name: String,
        /// What a relying party would say.
        problem: String,
    },
}

/// What an upstream signed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedIntermediate {
    /// Certificate of the cluster's authority, DER.
    pub certificate: Vec<u8>,
    /// The certificates above it, up to the root.
    pub issuer_chain: Vec<Vec<u8>>,
}

/// An authority above the cluster's own.
#[async_trait]
pub trait UpstreamAuthority: Send + Sync + Debug {
    /// What logs and errors call it.
    fn name(&self) -> String;

    /// The certificate that it would sign with now. When it changes, the cluster makes a new authority.
    async fn certificate(&self) -> Result<CaCertificate, UpstreamError>;

    /// The same, if it could sign now: whoever asks does not wait until a signature is needed.
    async fn check_usable(&self) -> Result<CaCertificate, UpstreamError> {
        self.certificate().await
    }

    /// Signs the certificate of an authority below it.
    async fn sign_and_verify(
        &self,
        request: IntermediateRequest,
    ) -> Result<SignedIntermediate, UpstreamError>;
}

/// Has an upstream sign, and checks what it gives: an SVID below it has to verify by its root alone.
///
/// # Errors
/// Why it cannot be used.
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

/// Has an upstream sign an authority whose key is dropped, to find out whether it could sign one that is needed.
///
/// # Errors
/// Why it cannot be used.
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

/// What a server's configuration says of an authority above the cluster's.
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
