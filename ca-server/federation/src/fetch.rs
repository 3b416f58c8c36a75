//! Fetches the bundle of another trust domain. `refresh` schedules fetches and stores the results.
//!
//! The endpoint and every redirect target are authenticated before the request is sent, using only the configured
//! profile. Each fetch starts at the configured URL. Responses are limited in time and size, and a redirect to another
//! host can never reach a private network.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use mintmark_identity::bundle::document::{DocumentError, SkippedKey};
use mintmark_identity::bundle::{Bundle, BundleSet};
use mintmark_identity::federation::{
    BundleEndpoint, EndpointProfile, EndpointUrl, EndpointUrlError,
};
use mintmark_identity::pem;
use mintmark_identity::svid::x509::VerificationPolicy;
use mintmark_identity::tls::{Authorizer, BundleTrustPolicy, tls_client_config};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::dial::DialTarget;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::http::client::{HttpClient, HttpError};
use mintmark_runtime::http::web::system_web_trust;
use mintmark_runtime::network::{Network, PublicNetwork};
use mintmark_runtime::tls::web::web_client_config;
use mintmark_state::{FEDERATED_BUNDLE_BYTES_MAX, limit_skipped_keys};
use rustls::ClientConfig;
use thiserror::Error;

use super::settings::FetchSettings;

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
        "there is no bundle of {0} to authenticate its endpoint with: run `mintmark federation accept` with a new \
         `--invitation FILE`, or with `--bundle FILE`"
    )]
    NoBundle(TrustDomain),
    /// The request failed, or the server could not be authenticated.
    #[error(transparent)]
    Http(#[from] HttpError),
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

/// A bundle and the redirects that led to it.
#[derive(Debug)]
pub struct FetchedBundle {
    pub bundle: Bundle,
    /// The keys of the document that are not in `bundle`, each with the reason.
    pub skipped_keys: Vec<String>,
    /// The redirect targets, in order.
    pub redirects: Vec<EndpointUrl>,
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
    pub async fn fetch(
        &self,
        trust_domain: &TrustDomain,
        endpoint: &BundleEndpoint,
        endpoint_trust_bundle: Option<Arc<Bundle>>,
    ) -> Result<FetchedBundle, FetchError> {
        let tls = Arc::new(self.tls(endpoint, endpoint_trust_bundle)?);
        let mut url = endpoint.url.clone();
        let mut redirects = Vec::new();
        loop {
            let answer = self.ask(endpoint, &url, &tls).await?;
            let Some(location) = location(&answer) else {
                let (bundle, skipped) = read_bundle(trust_domain, &url, &answer)?;
                return Ok(FetchedBundle {
                    bundle,
                    skipped_keys: describe_skipped_keys(&skipped),
                    redirects,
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
    }

    /// Builds the TLS configuration that authenticates the endpoint and all redirect targets.
    fn tls(
        &self,
        endpoint: &BundleEndpoint,
        endpoint_trust_bundle: Option<Arc<Bundle>>,
    ) -> Result<ClientConfig, FetchError> {
        let clock = Arc::clone(&self.host.clock);
        let unable = |source: BoxError| FetchError::ClientSetup {
            url: endpoint.url.clone(),
            source,
        };
        match &endpoint.profile {
            EndpointProfile::HttpsWeb => {
                let mut trust = system_web_trust(&self.host);
                if let Some(path) = &self.settings.ca {
                    let named = |problem: String| format!("{}: {problem}", path.display());
                    let content = self.host.disk.read(path);
                    let content =
                        content.map_err(|error| unable(named(error.to_string()).into()))?;
                    let roots = pem::parse_certificates(&content);
                    trust
                        .roots
                        .extend(roots.map_err(|error| unable(named(error.to_string()).into()))?);
                }
                web_client_config(clock, trust).map_err(|error| unable(error.into()))
            }
            EndpointProfile::HttpsSpiffe(id) => {
                let endpoint_trust_bundle =
                    endpoint_trust_bundle.filter(|bundle| !bundle.x509.is_empty());
                let endpoint_trust_bundle = endpoint_trust_bundle
                    .ok_or_else(|| FetchError::NoBundle(id.trust_domain().clone()))?;
                let policy = BundleTrustPolicy {
                    bundles: Arc::new(Arc::new(BundleSet::from_iter([endpoint_trust_bundle]))),
                    policy: VerificationPolicy::default(),
                    authorizer: Authorizer::exactly(id.clone()),
                };
                tls_client_config(clock, policy).map_err(|error| unable(error.into()))
            }
        }
    }

    async fn ask(
        &self,
        endpoint: &BundleEndpoint,
        url: &EndpointUrl,
        tls: &Arc<ClientConfig>,
    ) -> Result<Response<Bytes>, FetchError> {
        let unable = |source: BoxError| FetchError::ClientSetup {
            url: url.clone(),
            source,
        };
        let address: WebAddress = url
            .as_str()
            .parse()
            .map_err(|e| unable(BoxError::from(e)))?;
        let tls = Arc::clone(tls);
        // Only an operator can direct a fetch into a private network; a remote server cannot.
        let is_chosen_here = url.authority() == endpoint.url.authority();
        let network: Arc<dyn Network> =
            match is_chosen_here && self.settings.allows_private_addresses {
                true => Arc::clone(&self.host.network),
                false => Arc::new(PublicNetwork(Arc::clone(&self.host.network))),
            };
        let client = HttpClient {
            network,
            target: DialTarget::Tcp {
                address: address.host_and_port().clone(),
                tls: Some(Arc::new(move || Arc::clone(&tls))),
            },
            timeout: TIMEOUT,
            response_bytes_max: FEDERATED_BUNDLE_BYTES_MAX,
        };
        let mut request = Request::new(Bytes::new());
        let path = address.path().parse();
        *request.uri_mut() = path.map_err(|error: http::uri::InvalidUri| unable(error.into()))?;
        let json = HeaderValue::from_static("application/json");
        request.headers_mut().insert(header::ACCEPT, json);
        Ok(client.send(request).await?)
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

/// Describes the first few skipped keys of a document, each with the reason.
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
