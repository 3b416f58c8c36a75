//! Fetches the bundle of another trust domain.
//!
//! Always: the server shows who it is before it is asked, in the profile that was configured and no other, and so does every
//! server that it leads to; each fetch begins at the configured URL; answers are limited in time and size. No server leads
//! into a private network.
//!
//! Not here: when to fetch, and whether a bundle replaces the known one (`refresh`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use mintmark_identity::bundle::document::DocumentError;
use mintmark_identity::bundle::{Bundle, BundleSet};
use mintmark_identity::federation::{
    BundleEndpoint, EndpointProfile, EndpointUrl, EndpointUrlError,
};
use mintmark_identity::pem;
use mintmark_identity::svid::x509::VerificationPolicy;
use mintmark_identity::tls::{Authorizer, BundleTrustPolicy, tls_client_config};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::dial::DialTarget;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::http::client::{HttpClient, HttpError};
use mintmark_runtime::http::web::system_web_trust;
use mintmark_runtime::network::{Network, PublicNetwork};
use mintmark_runtime::tls::web::web_client_config;
use rustls::ClientConfig;
use thiserror::Error;

use super::settings::FetchSettings;
use crate::state::FEDERATED_BUNDLE_BYTES_MAX;

/// For each server, from connecting to the last byte of its answer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Redirects of one fetch.
const REDIRECTS_MAX: usize = 5;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why there is no bundle.
#[derive(Debug, Error)]
pub enum FetchError {
    /// This machine cannot ask.
    #[error("{url} cannot be asked")]
    ClientSetup {
        url: EndpointUrl,
        /// Why not.
        source: BoxError,
    },
    /// Who answers there could not be recognised.
    #[error(
        "there is no bundle of {0} yet, by which its endpoint shows who it is: paste a new line of `mintmark federation \
         invite`, or name a file with `mintmark federation accept --bundle FILE`"
    )]
    NoBundle(TrustDomain),
    /// No answer, or nobody who could show who it is.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// It says something else.
    #[error("{url} answers {status}, not with a bundle")]
    Status {
        url: EndpointUrl,
        status: http::StatusCode,
    },
    /// It leads to somewhere that is no bundle endpoint.
    #[error("{url} leads to a URL that {source}")]
    Redirect {
        url: EndpointUrl,
        source: EndpointUrlError,
    },
    /// It leads elsewhere, and this server does not follow.
    #[error("{0} leads to another URL, and `federation.redirects` forbids to follow")]
    RedirectForbidden(EndpointUrl),
    /// It leads in circles.
    #[error("{0} leads to more than {REDIRECTS_MAX} others")]
    TooManyRedirects(EndpointUrl),
    /// What it sends is something else.
    #[error("{url} sends something that is not a SPIFFE bundle")]
    Document {
        url: EndpointUrl,
        source: DocumentError,
    },
}

/// A bundle, and how it was found.
#[derive(Debug)]
pub struct FetchedBundle {
    pub bundle: Bundle,
    /// The URLs that the configured one led to.
    pub redirects: Vec<EndpointUrl>,
}

/// Fetches bundles.
#[derive(Debug, Clone)]
pub struct BundleFetcher {
    pub host: Host,
    pub settings: FetchSettings,
}

impl BundleFetcher {
    /// Fetches the bundle of `trust_domain`. In profile `https_spiffe`, `vouching` is the bundle of the trust domain that the
    /// endpoint belongs to.
    ///
    /// # Errors
    /// [`FetchError`].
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
                let bundle = read_bundle(trust_domain, &url, &answer)?;
                return Ok(FetchedBundle { bundle, redirects });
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

    /// How every server on the way has to show who it is.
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
        // Only an operator says that an endpoint is in a private network, never another server.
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

/// Where an answer leads, if it is a redirect.
fn location(answer: &Response<Bytes>) -> Option<&str> {
    if ![301, 302, 303, 307, 308].contains(&answer.status().as_u16()) {
        return None;
    }
    // Without one, the answer is no bundle.
    answer.headers().get(header::LOCATION)?.to_str().ok()
}

fn read_bundle(
    trust_domain: &TrustDomain,
    url: &EndpointUrl,
    answer: &Response<Bytes>,
) -> Result<Bundle, FetchError> {
    let (url, status) = (url.clone(), answer.status());
    if status != http::StatusCode::OK {
        return Err(FetchError::Status { url, status });
    }
    match Bundle::from_document(trust_domain, answer.body()) {
        Ok((bundle, skipped)) => {
            for key in skipped {
                tracing::debug!(%trust_domain, ?key, "a key of a bundle is not understood");
            }
            Ok(bundle)
        }
        Err(source) => Err(FetchError::Document { url, source }),
    }
}

#[cfg(test)]
mod tests;
