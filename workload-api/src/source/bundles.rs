//! Trust bundles, typed by the kind of SVID that they verify.
//!
//! X.509 authorities verify only X.509-SVIDs, and JWT keys verify only JWT-SVIDs (Workload API, sections 5.2.1, 5.2.2
//! and 6.2.2). [`X509Bundles`] and [`JwtBundles`] are distinct types so that they cannot be mixed up. Unusable
//! authorities are skipped.
//!
//! [`BundleSource`] keeps X.509 bundles up to date for verifiers that have no identity of their own.
//! [`JwtSource`](super::jwt::JwtSource) does the same for JWT bundles.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::bundle::{Bundle, BundleCertificate, BundleSet};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::jwt::{Audience, JwtSvidError, VerifiedJwtSvid, verify_jwt_svid};
use mintmark_identity::svid::x509::verify::{
    Usage, VerifiedX509Svid, X509SvidError, verify_own_x509_svid, verify_x509_svid,
};
use mintmark_identity::tls;
use mintmark_identity::trust_domain::TrustDomain;
use rustls_pki_types::CertificateDer;

use super::{Settings, SourceTask, UpdateFeed, Watch};
use crate::client::x509::X509BundlesStream;
use crate::client::{Client, X509Authorities};
use crate::error::{ClientError, SourceError};
use crate::limits::Limits;

/// X.509 authorities by trust domain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct X509Bundles(Arc<BundleSet>);

impl X509Bundles {
    pub(crate) fn new(
        bundles: &BTreeMap<TrustDomain, X509Authorities>,
        limits: &Limits,
    ) -> Result<Self, ClientError> {
        limits.check_bundles(bundles.len())?;
        let bundles: Result<BundleSet, ClientError> = bundles
            .iter()
            .map(|(domain, authorities)| x509_bundle(domain, authorities, limits))
            .collect();
        Ok(Self(Arc::new(bundles?)))
    }

    /// Verifies a chain, leaf first, against the bundle of the leaf's trust domain.
    ///
    /// # Errors
    /// Fails if the chain is not a valid X.509-SVID, or if there is no bundle for its trust domain.
    pub fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        now: Timestamp,
        usage: Usage,
    ) -> Result<VerifiedX509Svid, X509SvidError> {
        verify_x509_svid(chain, &self.0, now, usage)
    }

    /// Verifies an SVID of this process, tolerating a validity period that starts slightly in the future.
    pub(super) fn verify_own_svid(
        &self,
        chain: &[CertificateDer<'_>],
        now: Timestamp,
    ) -> Result<VerifiedX509Svid, X509SvidError> {
        verify_own_x509_svid(chain, &self.0, now, Usage::Either)
    }

    /// Returns the DER certificates of a trust domain's authorities, or `None` if there is no bundle for it.
    #[must_use]
    pub fn authorities(&self, trust_domain: &TrustDomain) -> Option<Vec<&[u8]>> {
        let bundle = self.0.get(trust_domain)?;
        Some(
            bundle
                .all_x509_authorities()
                .map(|anchor| anchor.certificate.as_slice())
                .collect(),
        )
    }

    /// Returns the trust domains that have a bundle.
    pub fn trust_domains(&self) -> impl Iterator<Item = &TrustDomain> {
        self.0.iter().map(|bundle| &bundle.trust_domain)
    }

    /// Returns the bundles in the form that other Mintmark crates use. The set contains only X.509 authorities.
    #[must_use]
    pub const fn as_set(&self) -> &Arc<BundleSet> {
        &self.0
    }
}

fn x509_bundle(
    domain: &TrustDomain,
    authorities: &X509Authorities,
    limits: &Limits,
) -> Result<Bundle, ClientError> {
    limits.check_authorities(authorities.len())?;
    let mut bundle = Bundle::empty(domain.clone());
    for der in authorities {
        match BundleCertificate::parse(der) {
            Ok(anchor) => bundle.add_x509_authority(anchor),
            Err(error) => {
                tracing::debug!(trust_domain = %domain, %error, "skipping an X.509 authority");
            }
        }
    }
    Ok(bundle)
}

/// JWT keys by trust domain.
///
/// These keys verify only tokens, and X.509 bundles cannot be used in their place:
///
/// ```compile_fail,E0308
/// use mintmark_workload_api::source::bundles::{JwtBundles, X509Bundles};
///
/// fn the_wrong_bundles(bundles: X509Bundles) -> JwtBundles {
///     bundles
/// }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JwtBundles(BundleSet);

impl JwtBundles {
    pub(crate) fn new(
        bundles: &BTreeMap<TrustDomain, Vec<u8>>,
        limits: &Limits,
    ) -> Result<Self, ClientError> {
        limits.check_bundles(bundles.len())?;
        let bundles: Result<BundleSet, ClientError> = bundles
            .iter()
            .map(|(domain, jwks)| jwt_bundle(domain, jwks, limits))
            .collect();
        Ok(Self(bundles?))
    }

    /// Verifies a token against the bundle of its subject's trust domain. Its audience must include one of
    /// `expected_audience`, and `leeway` is the allowed clock skew.
    ///
    /// # Errors
    /// Fails if the token is invalid, or if there is no bundle for its trust domain.
    pub fn verify(
        &self,
        token: &str,
        expected_audience: &Audience,
        now: Timestamp,
        leeway: Duration,
    ) -> Result<VerifiedJwtSvid, JwtSvidError> {
        verify_jwt_svid(token, expected_audience, &self.0, now, leeway)
    }

    /// Returns the trust domains that have a bundle.
    pub fn trust_domains(&self) -> impl Iterator<Item = &TrustDomain> {
        self.0.iter().map(|bundle| &bundle.trust_domain)
    }
}

fn jwt_bundle(domain: &TrustDomain, jwks: &[u8], limits: &Limits) -> Result<Bundle, ClientError> {
    let (bundle, skipped) = Bundle::from_workload_api_jwks(domain, jwks)
        .map_err(|error| ClientError::malformed("bundles", error.to_string()))?;
    limits.check_authorities(bundle.jwt.len())?;
    for key in skipped {
        tracing::debug!(trust_domain = %domain, index = key.index, error = %key.reason, "skipping a JWT key");
    }
    Ok(bundle)
}

/// Automatically updated X.509 bundles, for verifiers without an identity. Clones share their state.
#[derive(Debug, Clone)]
pub struct BundleSource(Arc<SourceTask<X509Bundles>>);

impl BundleSource {
    /// Subscribes to the agent and waits for the first bundles.
    ///
    /// # Errors
    /// [`SourceError::Refused`] if the agent rejects the request permanently, or [`SourceError::NotReady`] on timeout.
    pub async fn start(settings: Settings) -> Result<Self, SourceError> {
        Ok(Self(Arc::new(SourceTask::start(Bundles, settings).await?)))
    }

    /// Subscribes to the agent without waiting for the first bundles.
    #[must_use]
    pub fn spawn(settings: Settings) -> Self {
        Self(Arc::new(SourceTask::spawn(Bundles, settings)))
    }

    /// Returns the current bundles.
    ///
    /// # Errors
    /// [`SourceError::Withdrawn`] if the agent has withdrawn them.
    pub fn bundles(&self) -> Result<Arc<X509Bundles>, SourceError> {
        self.0.value()
    }

    /// Returns the reason why the bundles may be stale, or `None` if the source is healthy.
    #[must_use]
    pub fn problem(&self) -> Option<Arc<ClientError>> {
        self.0.problem()
    }

    /// Subscribes to this source's events.
    #[must_use]
    pub fn watch(&self) -> Watch<X509Bundles> {
        self.0.watch()
    }
}

impl tls::BundleSource for BundleSource {
    fn bundles(&self) -> Arc<BundleSet> {
        self.0
            .value()
            .map(|bundles| Arc::clone(bundles.as_set()))
            .unwrap_or_default()
    }
}

struct Bundles;

impl UpdateFeed for Bundles {
    type Value = X509Bundles;
    type Stream = X509BundlesStream;

    async fn open(&self, mut client: Client) -> Result<X509BundlesStream, ClientError> {
        client.watch_x509_bundles().await
    }

    async fn next(
        &self,
        stream: &mut X509BundlesStream,
        settings: &Settings,
    ) -> Result<X509Bundles, ClientError> {
        X509Bundles::new(&stream.next().await?, &settings.limits)
    }
}
