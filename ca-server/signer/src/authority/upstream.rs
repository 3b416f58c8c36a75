//! The interface to an upstream CA, which signs the cluster's X.509 authorities.
//!
//! The upstream receives a CSR and may be remote. Its certificate is used only after it has been validated against the
//! roots pinned in the configuration, the way a relying party would validate an SVID issued under it.
//!
//! The implementations are in `mintmark_upstreams`. Each must pass `conformance::check_upstream`.

#[cfg(any(test, feature = "testing"))]
pub mod conformance;
mod error;
mod history;
mod offline;
mod pinned;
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
use mintmark_identity::svid::x509::authority::post_quantum_authority;
use mintmark_identity::svid::x509::portability::check_portable_anchor;
use mintmark_identity::svid::x509::{
    CaCertificate, CaSubject, LeafRequest, LeafSubject, Serial, Usage, prepare_leaf,
    verify_x509_svid,
};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::{DurationText, Validity};
use mintmark_key_services::CredentialLifetime;
use mintmark_proto::mintmark::state::v1::Authority;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use rustls_pki_types::CertificateDer;
use zeroize::Zeroizing;

pub use self::error::{UpstreamCause, UpstreamError};
pub use self::offline::OfflineRoots;
pub use self::pinned::Pinned;
pub use self::request::SigningRequest;
pub use self::watch::UpstreamStatus;

/// TTL of the throwaway authority used to test a local upstream.
const TRIAL_AUTHORITY_TTL: Duration = Duration::from_hours(1);
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(30);
/// How far an upstream's clock may be ahead of this server's.
const UPSTREAM_CLOCK_AHEAD_MAX: Duration = Duration::from_secs(60);

/// An intermediate certificate signed by an upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedIntermediate {
    /// The DER certificate of the cluster's authority.
    pub certificate: Vec<u8>,
    /// Certificates that chain to a pinned root, in any order. May include the root and `certificate`.
    pub issuer_chain: Vec<Vec<u8>>,
}

/// A CA that signs the cluster's authorities.
#[async_trait]
pub trait UpstreamAuthority: Send + Sync + Debug {
    /// Returns the name used in logs and errors.
    fn name(&self) -> String;

    /// Reads the pinned certificates from local files. Every server calls this every few seconds, and the cluster
    /// prepares a new authority when they change.
    fn pinned(&self) -> Result<Pinned, UpstreamError>;

    /// Checks the credentials and the issuer, without signing anything.
    async fn check(&self) -> Result<(), UpstreamError>;

    /// Renews credentials that expire when they are not used, and reports how long they last.
    async fn keep_alive(&self) -> Result<CredentialLifetime, UpstreamError> {
        Ok(CredentialLifetime::default())
    }

    /// Ends the pause after a rejected login, at an operator's request.
    async fn allow_retry(&self) {}

    /// Makes one attempt to sign an intermediate certificate. The caller validates the result, retries, and may cancel
    /// the call at any point.
    async fn sign(&self, request: &SigningRequest) -> Result<SignedIntermediate, UpstreamError>;

    /// Returns how long a call may take.
    fn timeout(&self) -> Duration {
        UPSTREAM_TIMEOUT
    }

    /// Returns true if the key is stored on this server, in which case signing is cheap and leaves no external record.
    fn is_local(&self) -> bool {
        false
    }
}

/// A server's upstream configuration.
#[derive(Debug, Clone, Default)]
pub enum UpstreamSetting {
    /// The configuration does not mention an upstream CA.
    #[default]
    Unset,
    /// The cluster previously used an upstream CA, but it has been disabled.
    Disabled,
    /// An operator imports each certificate.
    Offline(OfflineRoots),
    /// This upstream CA signs on request.
    Authority(Arc<dyn UpstreamAuthority>),
}

impl UpstreamSetting {
    pub(super) async fn allow_retry(&self) {
        if let Self::Authority(upstream) = self {
            upstream.allow_retry().await;
        }
    }

    /// Returns true if this server is configured with a different issuer from the one that signed `authority`.
    pub(super) fn would_replace(&self, authority: &Authority) -> bool {
        let chain = &authority.upstream_chain;
        match self {
            Self::Unset | Self::Offline(_) => false,
            Self::Disabled => !chain.is_empty(),
            Self::Authority(upstream) => upstream.pinned().is_ok_and(|pins| !pins.accepts(chain)),
        }
    }
}

/// A certificate and its validated path to a pinned root.
#[derive(Debug)]
pub(super) struct ValidChain {
    pub certificate: CaCertificate,
    /// The issuer first, and the root last.
    pub issuers: Vec<Vec<u8>>,
    /// The period in which all of them are valid.
    pub validity: Validity,
}

/// Runs a call to `upstream`, and returns an error if it exceeds the upstream's timeout.
pub(crate) async fn with_timeout<T>(
    upstream: &dyn UpstreamAuthority,
    call: impl Future<Output = Result<T, UpstreamError>>,
) -> Result<T, UpstreamError> {
    let limit = upstream.timeout();
    tokio::time::timeout(limit, call).await.map_err(|_| {
        let problem = format!("it did not respond within {}", DurationText(limit));
        UpstreamError::new(UpstreamCause::Unavailable, problem)
    })?
}

/// Generates a key and has the upstream certify it.
pub(super) async fn certify_new_key(
    upstream: &dyn UpstreamAuthority,
    trust_domain: &TrustDomain,
    validity: Validity,
    subject: CaSubject,
    hybrid: bool,
    host: &Host,
) -> Result<(AuthorityKey, ValidChain), UpstreamError> {
    let pinned = upstream.pinned()?;
    pinned.check_can_sign(hybrid, host.clock.now())?;
    let failed = |error: &dyn std::error::Error| {
        UpstreamError::caused_by(UpstreamCause::Configuration, error)
    };
    let key = AuthorityKey::generate(hybrid).map_err(|error| failed(&error))?;
    let (native, alternative) = (key.native(), key.alternative());
    let serial = Serial::draw(&*host.entropy);
    let request = SigningRequest::new(native, alternative, trust_domain, serial, validity, subject);
    let request = request.map_err(|error| failed(&error))?;
    let signed = with_timeout(upstream, upstream.sign(&request)).await?;
    let now = host.clock.now();
    let chain = validate(&signed, &pinned, trust_domain, &key, &*host.entropy, now);
    let chain = chain.map_err(|problem| {
        let problem = format!("the certificate that it returned is invalid: {problem}");
        UpstreamError::new(UpstreamCause::InvalidCertificate, problem)
    })?;
    Ok((key, chain))
}

/// Tests an upstream. A local upstream signs a throwaway authority whose key is discarded. A remote upstream is checked
/// without signing anything.
///
/// # Errors
/// If the upstream could not sign the next authority.
pub async fn probe(
    upstream: &dyn UpstreamAuthority,
    trust_domain: &TrustDomain,
    host: &Host,
) -> Result<(), UpstreamError> {
    if !upstream.is_local() {
        return with_timeout(upstream, upstream.check()).await;
    }
    let validity = Validity::issued_at(host.clock.now(), TRIAL_AUTHORITY_TTL);
    let (subject, hybrid) = (CaSubject::default(), upstream.pinned()?.is_hybrid());
    let certified = certify_new_key(upstream, trust_domain, validity, subject, hybrid, host).await;
    certified.map(drop)
}

/// A key for an offline CA to certify.
struct RequestedKey {
    /// The private key, which the caller must seal.
    key: Zeroizing<Vec<u8>>,
    spki: Vec<u8>,
    csr: Vec<u8>,
    /// Empty unless one was requested.
    ml_dsa_root: Vec<u8>,
}

fn request_offline_key(
    trust_domain: &TrustDomain,
    subject: &CaSubject,
    ml_dsa_root_validity: Option<Validity>,
    entropy: &dyn Entropy,
) -> Result<RequestedKey, String> {
    let text = |error: &dyn std::error::Error| describe_with_causes(error);
    let mut key = AuthorityKey::generate(false).map_err(|error| text(&error))?;
    let mut ml_dsa_root = Vec::new();
    if let Some(validity) = ml_dsa_root_validity {
        key = key.with_post_quantum_key().map_err(|error| text(&error))?;
        ml_dsa_root =
            post_quantum_authority(trust_domain, &key, Serial::draw(entropy), validity, subject)
                .map_err(|error| text(&error))?;
    }
    let csr = request::offline_csr(key.native(), trust_domain, Serial::draw(entropy), subject);
    Ok(RequestedKey {
        key: key.to_bytes().map_err(|error| text(&error))?,
        spki: key.native().spki_der().to_vec(),
        csr: csr.map_err(|error| text(&error))?,
        ml_dsa_root,
    })
}

/// Validates an imported certificate against the serialized key for which it was requested.
fn validate_import(
    signed: &SignedIntermediate,
    pinned: &Pinned,
    trust_domain: &TrustDomain,
    key: &[u8],
    host: &Host,
) -> Result<ValidChain, String> {
    let key = AuthorityKey::from_bytes(key).map_err(|error| error.to_string())?;
    let now = host.clock.now();
    validate(signed, pinned, trust_domain, &key, &*host.entropy, now)
}

/// Finds a certification path from `signed` to a pinned root that SVIDs can be verified against.
fn validate(
    signed: &SignedIntermediate,
    pinned: &Pinned,
    trust_domain: &TrustDomain,
    key: &AuthorityKey,
    entropy: &dyn Entropy,
    now: Timestamp,
) -> Result<ValidChain, String> {
    let certificate = CaCertificate::parse(&signed.certificate).map_err(|error| {
        let problem = describe_with_causes(&error);
        format!("{problem}; it needs basicConstraints CA:TRUE and keyUsage keyCertSign")
    })?;
    let alternative = key.alternative().map(SigningKey::spki_der);
    if certificate.spki() != key.native().spki_der()
        || certificate.alternative_spki() != alternative
    {
        return Err("it is for another key".to_owned());
    }
    if let Some(other) = certificate
        .trust_domain()
        .filter(|one| *one != trust_domain)
    {
        return Err(format!("it is for trust domain {other}"));
    }
    let mut problem = "it does not chain to a pinned root: add the missing intermediates, or, if the CA has a new \
                       root, verify it and add it to the `roots` file"
        .to_owned();
    for issuers in pinned.candidate_paths(signed) {
        let verified = check_portable(pinned, &certificate, &issuers).and_then(|()| {
            verify_trial_leaf(&certificate, &issuers, trust_domain, key, entropy, now)
        });
        match verified {
            Ok(validity) => {
                return Ok(ValidChain {
                    certificate,
                    issuers,
                    validity,
                });
            }
            Err(found) => problem = found,
        }
    }
    Err(problem)
}

/// Rejects certificates that would cause go-spiffe to discard a workload's entire update. For an on-disk issuer, which
/// earlier releases accepted, `doctor` only reports a warning.
fn check_portable(
    pinned: &Pinned,
    certificate: &CaCertificate,
    issuers: &[Vec<u8>],
) -> Result<(), String> {
    let Pinned::Roots(_) = pinned else {
        return Ok(());
    };
    let issuers = issuers.iter().map(Vec::as_slice);
    let mut all = issuers.chain([certificate.certificate_der()]);
    let checked = all.try_for_each(check_portable_anchor);
    checked.map_err(|error| format!("Go programs cannot parse its chain: {error}"))
}

/// Checks that an SVID issued under `authority` verifies against the root alone, and returns the chain's validity.
///
/// Path length, name constraints and extended key usages can be checked only on a complete path, so this function signs
/// a test leaf certificate. It is the only leaf that is signed without a `Committed`, which cannot exist because the
/// authority is not yet in the state. The leaf can never be used, because both it and its private key are dropped
/// before the function returns.
fn verify_trial_leaf(
    authority: &CaCertificate,
    issuers: &[Vec<u8>],
    trust_domain: &TrustDomain,
    key: &AuthorityKey,
    entropy: &dyn Entropy,
    now: Timestamp,
) -> Result<Validity, String> {
    let text = |error: &dyn std::error::Error| describe_with_causes(error);
    let (root, intermediates) = issuers.split_last().ok_or("it has no issuer")?;
    let not_before = authority.validity().not_before;
    if not_before.since(now) > UPSTREAM_CLOCK_AHEAD_MAX {
        return Err(format!(
            "it is not valid before {not_before}; check the clock of the CA"
        ));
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
    let prepared = prepare_leaf(&request, authority).map_err(|error| text(&error))?;
    let leaf = prepared.sign(key).map_err(|error| text(&error))?;
    let mut bundle = Bundle::empty(trust_domain.clone());
    let anchor = BundleCertificate::parse(root).map_err(|error| text(&error))?;
    bundle.x509.push(anchor);
    let bundles: BundleSet = [bundle].into_iter().collect();
    let chain = [leaf.as_slice(), authority.certificate_der()]
        .into_iter()
        .chain(intermediates.iter().map(Vec::as_slice));
    let chain: Vec<_> = chain.map(CertificateDer::from).collect();
    // An SVID is used as both a client and a server certificate, and an extended key usage may allow only one of the
    // two.
    let verify = |usage| {
        let verified = verify_x509_svid(&chain, &bundles, now.max(not_before), usage);
        verified.map_err(|error| format!("SVIDs under it would be rejected: {}", text(&error)))
    };
    verify(Usage::Client)?;
    Ok(verify(Usage::Server)?.chain_validity)
}
