//! Fetches the bundle of another trust domain. `refresh` schedules fetches and stores the results.
//!
//! The endpoint and every redirect target are authenticated before the bundle is requested, using only the configured
//! profile. Each fetch starts at the configured URL. Responses are limited in time and size, and a redirect to another
//! host can never reach a private network.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Response, header};
use mintmark_identity::bundle::document::{DocumentError, SkippedKey};
use mintmark_identity::bundle::{Bundle, BundleSet};
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::federation::{
    BundleEndpoint, EndpointProfile, EndpointUrl, EndpointUrlError,
};
use mintmark_identity::pem;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::svid::x509::VerificationPolicy;
use mintmark_identity::tls::unverified_client::unverified_client_config;
use mintmark_identity::tls::{Authorizer, BundleTrustPolicy, tls_client_config};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code::{self, Code};
use mintmark_proto::size_limits::{BUNDLE_BYTES_MAX, STATEMENT_BYTES_MAX};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::http::web::{Retries, WebClient, WebError};
use mintmark_runtime::tls::system_roots::load_system_roots;
use mintmark_state::limit_skipped_keys;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use thiserror::Error;

use super::settings::FetchSettings;
use super::statement::{StatementRequest, VerifiedResponse, announced_pin};

/// Timeout per server, from connecting to the last byte of the response.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of redirects per fetch.
const REDIRECTS_MAX: usize = 5;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error fetching a bundle.
#[derive(Debug, Error)]
pub enum FetchError {
    /// The HTTPS client could not be set up.
    #[error("{url} cannot be asked")]
    ClientSetup {
        url: EndpointUrl,
        /// The underlying error.
        source: BoxError,
    },
    /// There is no bundle with which to authenticate the endpoint.
    #[error(
        "there is no bundle of {0} to authenticate its endpoint with: run `mintmark federation create` with a new \
         `--invitation FILE`, or with `--bundle FILE`"
    )]
    NoBundle(TrustDomain),
    /// The request failed, or the server could not be authenticated.
    #[error(transparent)]
    Http(#[from] WebError),
    /// The endpoint could not be authenticated, and proved that the pinned key is revoked.
    #[error("the partner has revoked its trust-domain key")]
    PinRevoked(#[source] WebError),
    /// The endpoint returned an unexpected HTTP status.
    #[error("{url} answers {status}, not with a bundle")]
    Status {
        url: EndpointUrl,
        status: http::StatusCode,
    },
    /// The redirect target is not a valid endpoint URL.
    #[error("{url} leads to a URL that {source}")]
    Redirect {
        url: EndpointUrl,
        source: EndpointUrlError,
    },
    /// The endpoint redirected, but redirects are disabled.
    #[error("{0} leads to another URL, and `federation.redirects` forbids to follow")]
    RedirectForbidden(EndpointUrl),
    /// The redirect limit was exceeded.
    #[error("{0} leads to more than {REDIRECTS_MAX} others")]
    TooManyRedirects(EndpointUrl),
    /// The response is not a SPIFFE bundle.
    #[error("{url} sends something that is not a SPIFFE bundle")]
    Document {
        url: EndpointUrl,
        source: DocumentError,
    },
}

impl FetchError {
    /// Returns the code that tells clients whether a new bundle or CA is needed.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::NoBundle(_) => code::PARTNER_UNTRUSTED,
            Self::Http(error) | Self::PinRevoked(error) if error.is_untrusted_issuer() => {
                code::PARTNER_UNTRUSTED
            }
            _ => code::PARTNER_FETCH_FAILED,
        }
    }
}

/// A bundle and the redirects that led to it.
#[derive(Debug)]
pub struct FetchedBundle {
    pub bundle: Bundle,
    /// The keys in the document that were omitted from `bundle`, and the reason for each.
    pub skipped_keys: Vec<String>,
    /// The redirect targets, in order.
    pub redirects: Vec<EndpointUrl>,
    /// The pin that a Mintmark endpoint announced.
    pub pin: Option<TrustDomainKeyPin>,
}

/// How an endpoint and its redirect targets are authenticated.
enum EndpointTrust {
    /// The CAs for the `https_web` profile, or `None` if only the system roots are trusted.
    Web(Option<Vec<CertificateDer<'static>>>),
    Tls(Arc<ClientConfig>),
}

/// A client for bundle endpoints.
#[derive(Debug, Clone)]
pub struct BundleFetcher {
    pub host: Host,
    pub settings: FetchSettings,
}

impl BundleFetcher {
    /// Fetches the bundle of `trust_domain`. With the `https_spiffe` profile, `endpoint_trust_bundle` is the bundle of
    /// the endpoint's own trust domain.
    ///
    /// # Errors
    /// See [`FetchError`].
    pub fn fetch<'a>(
        &'a self,
        trust_domain: &'a TrustDomain,
        endpoint: &'a BundleEndpoint,
        endpoint_trust_bundle: Option<Arc<Bundle>>,
    ) -> BoxFuture<'a, Result<FetchedBundle, FetchError>> {
        Box::pin(async move {
            let trust = self.trust(endpoint, endpoint_trust_bundle)?;
            let mut url = endpoint.url.clone();
            let mut redirects = Vec::new();
            loop {
                let answer = self.get(endpoint, &url, &trust, BUNDLE_BYTES_MAX).await?;
                let Some(location) = location(&answer) else {
                    let (bundle, skipped) = read_bundle(trust_domain, &url, &answer)?;
                    return Ok(FetchedBundle {
                        bundle,
                        skipped_keys: describe_skipped_keys(&skipped),
                        redirects,
                        pin: announced_pin(answer.headers()),
                    });
                };
                if !self.settings.allows_redirects {
                    return Err(FetchError::RedirectForbidden(url));
                }
                if redirects.len() >= REDIRECTS_MAX {
                    return Err(FetchError::TooManyRedirects(endpoint.url.clone()));
                }
                let next = url.resolve_redirect(location);
                url = next.map_err(|source| FetchError::Redirect { url, source })?;
                redirects.push(url.clone());
            }
        })
    }

    /// Fetches the successor of the `stored` bundle. If that bundle no longer authenticates the endpoint, a statement
    /// from the pinned key does.
    ///
    /// # Errors
    /// See [`FetchError`].
    pub fn fetch_with_pin<'a>(
        &'a self,
        endpoint: &'a BundleEndpoint,
        stored: &'a Arc<Bundle>,
        pin: TrustDomainKeyPin,
    ) -> BoxFuture<'a, Result<FetchedBundle, FetchError>> {
        Box::pin(async move {
            let fetch = |trusted| self.fetch(&stored.trust_domain, endpoint, Some(trusted));
            let error = match fetch(Arc::clone(stored)).await {
                Err(FetchError::Http(error)) if !error.is_temporary() => error,
                fetched => return fetched,
            };
            match self.fetch_statement(endpoint, stored, pin).await {
                Some(VerifiedResponse::CurrentBundle(current)) => fetch(current).await,
                Some(VerifiedResponse::KeyRevoked) => Err(FetchError::PinRevoked(error)),
                None => Err(error.into()),
            }
        })
    }

    async fn fetch_statement(
        &self,
        endpoint: &BundleEndpoint,
        stored: &Bundle,
        pin: TrustDomainKeyPin,
    ) -> Option<VerifiedResponse> {
        let nonce = draw_bytes(&*self.host.entropy);
        let request = StatementRequest { pin, nonce };
        let url = endpoint.url.resolve_redirect(&request.path()).ok()?;
        let tls = unverified_client_config(Arc::clone(&self.host.clock)).ok()?;
        let trust = EndpointTrust::Tls(Arc::new(tls));
        let response = self.get(endpoint, &url, &trust, STATEMENT_BYTES_MAX).await;
        request.verify(&response.ok()?, stored)
    }

    fn trust(
        &self,
        endpoint: &BundleEndpoint,
        endpoint_trust_bundle: Option<Arc<Bundle>>,
    ) -> Result<EndpointTrust, FetchError> {
        let clock = Arc::clone(&self.host.clock);
        let unable = |source: BoxError| FetchError::ClientSetup {
            url: endpoint.url.clone(),
            source,
        };
        match &endpoint.profile {
            EndpointProfile::HttpsWeb => {
                let Some(path) = &self.settings.ca else {
                    return Ok(EndpointTrust::Web(None));
                };
                let named =
                    |problem: String| unable(format!("{}: {problem}", path.display()).into());
                let content = self.host.disk.read(path);
                let content = content.map_err(|error| named(error.to_string()))?;
                let roots = pem::parse_certificates(&content);
                let mut roots = roots.map_err(|error| named(error.to_string()))?;
                roots.extend(load_system_roots(&self.host));
                Ok(EndpointTrust::Web(Some(roots)))
            }
            EndpointProfile::HttpsSpiffe(id) => {
                let endpoint_trust_bundle = endpoint_trust_bundle
                    .filter(|bundle| bundle.all_x509_authorities().next().is_some());
                let endpoint_trust_bundle = endpoint_trust_bundle
                    .ok_or_else(|| FetchError::NoBundle(id.trust_domain().clone()))?;
                let policy = BundleTrustPolicy {
                    bundles: Arc::new(Arc::new(BundleSet::from_iter([endpoint_trust_bundle]))),
                    policy: VerificationPolicy::default(),
                    authorizer: Authorizer::exactly(id.clone()),
                };
                let config =
                    tls_client_config(clock, policy).map_err(|error| unable(error.into()))?;
                Ok(EndpointTrust::Tls(Arc::new(config)))
            }
        }
    }

    async fn get(
        &self,
        endpoint: &BundleEndpoint,
        url: &EndpointUrl,
        trust: &EndpointTrust,
        response_bytes_max: usize,
    ) -> Result<Response<Bytes>, FetchError> {
        let unable = |source: BoxError| FetchError::ClientSetup {
            url: url.clone(),
            source,
        };
        let address: WebAddress = url
            .as_str()
            .parse()
            .map_err(|e| unable(BoxError::from(e)))?;
        // Only an operator can direct a fetch into a private network; a remote server cannot.
        let is_chosen_here = url.authority() == endpoint.url.authority();
        let allows_private = is_chosen_here && self.settings.allows_private_addresses;
        let web = WebClient {
            host: self.host.clone(),
            timeout: TIMEOUT,
            response_bytes_max,
        };
        let request = web.get_request(&address)?.public_only(!allows_private);
        let request = match trust {
            EndpointTrust::Web(roots) => request.roots(roots.clone()),
            EndpointTrust::Tls(config) => request.tls_config(Arc::clone(config)),
        };
        // `refresh` retries with its own backoff.
        Ok(request.retries(Retries::NONE).send().await?)
    }
}

/// Returns the target if the response is a redirect.
fn location(answer: &Response<Bytes>) -> Option<&str> {
    if ![301, 302, 303, 307, 308].contains(&answer.status().as_u16()) {
        return None;
    }
    // A redirect without a location is reported as an unexpected status.
    answer.headers().get(header::LOCATION)?.to_str().ok()
}

fn read_bundle(
    trust_domain: &TrustDomain,
    url: &EndpointUrl,
    answer: &Response<Bytes>,
) -> Result<(Bundle, Vec<SkippedKey>), FetchError> {
    let (url, status) = (url.clone(), answer.status());
    if status != http::StatusCode::OK {
        return Err(FetchError::Status { url, status });
    }
    Bundle::from_document(trust_domain, answer.body())
        .map_err(|source| FetchError::Document { url, source })
}

/// Describes the first few keys that were skipped in a document, and why.
#[must_use]
pub fn describe_skipped_keys(skipped: &[SkippedKey]) -> Vec<String> {
    let described: Vec<_> = skipped
        .iter()
        .map(|key| describe_with_causes(key))
        .collect();
    limit_skipped_keys(&described)
}

#[cfg(test)]
mod tests;
