//! One request to a third party: its route, retries and redirects.

use std::sync::Arc;
use std::time::Duration;

use ::http::{Method, Request, Response, StatusCode, Uri, header};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use mintmark_identity::entropy::draw_u64;
use rustls::ClientConfig;
use rustls_pki_types::CertificateDer;
use tokio::time::Instant;

use super::{ConnectionPool, WebClient, WebError};
use crate::backoff::Backoff;
use crate::dial::DialTarget;
use crate::http::address::Origin;
use crate::http::client::{HttpClient, HttpError, OpenConnection};
use crate::http::proxy::{Proxy, check_public};
use crate::http::retry::{Retries, is_temporary_status, retry_after};
use crate::network::PublicNetwork;
use crate::tls::client_certificate::ClientCertificate;
use crate::tls::failure::{TrustSource, explain_tls_failure};
use crate::tls::web::third_party_config;

const GET_ATTEMPTS: u32 = 3;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));
const REDIRECTS_MAX: usize = 5;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The redirects to follow. A redirect from HTTPS to HTTP is always an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redirects {
    /// Return a redirect as the response.
    Never,
    /// Follow download redirects. Headers are not forwarded to a different origin, and a different host must have a
    /// public address.
    Download,
    /// Follow 307 with the method, body and credentials, as the standby nodes of Vault and OpenBao require.
    Standby,
}

#[derive(Debug)]
enum Trust {
    System,
    Roots(Vec<CertificateDer<'static>>),
    Config(Arc<ClientConfig>),
}

/// A request and its target server. Each redirect creates a new hop.
#[derive(Clone)]
struct Hop {
    origin: Origin,
    request: Request<Bytes>,
    is_public_only: bool,
}

/// A request under construction; see [`WebClient::request`].
#[must_use = "a request does nothing until it is sent"]
pub struct WebRequest<'a> {
    client: &'a WebClient,
    first: Hop,
    trust: Trust,
    client_certificate: Option<&'a ClientCertificate>,
    retries: Retries,
    redirects: Redirects,
    is_direct: bool,
    pool: Option<&'a ConnectionPool>,
}

// The query, headers and body may contain secrets.
impl std::fmt::Debug for WebRequest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "WebRequest({})", self.first.origin)
    }
}

impl<'a> WebRequest<'a> {
    pub(super) fn new(client: &'a WebClient, origin: Origin, request: Request<Bytes>) -> Self {
        let retries = match request.method() == Method::GET {
            true => Retries {
                attempts: GET_ATTEMPTS,
                within: client.timeout,
            },
            false => Retries::NONE,
        };
        Self {
            client,
            first: Hop {
                origin,
                request,
                is_public_only: false,
            },
            trust: Trust::System,
            client_certificate: None,
            retries,
            redirects: Redirects::Never,
            is_direct: false,
            pool: None,
        }
    }

    /// Trusts only these CAs. `None` selects the system roots and `SSL_CERT_FILE`, which is the default.
    pub fn roots(mut self, roots: Option<Vec<CertificateDer<'static>>>) -> Self {
        self.trust = roots.map_or(Trust::System, Trust::Roots);
        self
    }

    /// Presents a certificate to servers that request one, including the targets of redirects.
    pub fn client_certificate(mut self, certificate: Option<&'a ClientCertificate>) -> Self {
        self.client_certificate = certificate;
        self
    }

    /// Uses the given TLS configuration unchanged, for connecting to a server that presents an SVID.
    pub fn tls_config(mut self, config: Arc<ClientConfig>) -> Self {
        self.trust = Trust::Config(config);
        self
    }

    /// Overrides the retry policy. By default, GET requests are attempted up to three times within the client's
    /// timeout, and other methods are attempted once.
    pub fn retries(mut self, retries: Retries) -> Self {
        self.retries = retries;
        self
    }

    /// Replaces the default, [`Redirects::Never`].
    pub fn redirects(mut self, redirects: Redirects) -> Self {
        self.redirects = redirects;
        self
    }

    /// Refuses loopback and private addresses, with or without a proxy. Use it for URLs from untrusted input.
    pub fn public_only(mut self, is_public_only: bool) -> Self {
        self.first.is_public_only = is_public_only;
        self
    }

    /// Bypasses any proxy. Use this for metadata services, which may be configured with a custom address.
    pub fn direct(mut self, is_direct: bool) -> Self {
        self.is_direct = is_direct;
        self
    }

    /// Reuses the pool's connections. The request must be idempotent.
    pub fn pool(mut self, pool: &'a ConnectionPool) -> Self {
        self.pool = Some(pool);
        self
    }

    /// Sends the request, and returns the outcome of the last attempt that completed.
    ///
    /// # Errors
    /// Returns a [`WebError`] if no response is received. An HTTP error status is returned as a normal response.
    pub fn send(self) -> BoxFuture<'a, Result<Response<Bytes>, WebError>> {
        Box::pin(async move {
            let (host, started, mut backoff) = (&self.client.host, Instant::now(), BACKOFF);
            let mut outcome = Box::pin(self.follow_redirects()).await;
            for _ in 1..self.retries.attempts {
                let requested = match &outcome {
                    Ok(response) if is_temporary_status(response.status()) => {
                        retry_after(response.headers(), host.clock.now())
                    }
                    Err(error) if error.is_temporary() => None,
                    _ => break,
                };
                let delay = backoff.next_delay(draw_u64(&*host.entropy));
                let delay = delay.max(requested.unwrap_or_default());
                let remaining = self.retries.within.saturating_sub(started.elapsed());
                if delay >= remaining {
                    break;
                }
                tokio::time::sleep(delay).await;
                let attempt = Box::pin(self.follow_redirects());
                match tokio::time::timeout(remaining.saturating_sub(delay), attempt).await {
                    Ok(next) => outcome = next,
                    Err(_) => break,
                }
            }
            outcome
        })
    }

    async fn follow_redirects(&self) -> Result<Response<Bytes>, WebError> {
        let mut hop = self.first.clone();
        for _ in 0..=REDIRECTS_MAX {
            let response = self.exchange(&hop).await?;
            let is_followed = match self.redirects {
                Redirects::Never => false,
                Redirects::Download => matches!(response.status().as_u16(), 301..=303 | 307 | 308),
                Redirects::Standby => response.status() == StatusCode::TEMPORARY_REDIRECT,
            };
            let location = response.headers().get(header::LOCATION);
            let Some(location) = location.filter(|_| is_followed) else {
                return Ok(response);
            };
            let location = String::from_utf8_lossy(location.as_bytes());
            let next = self.redirected(&hop, &location);
            hop = next.ok_or_else(|| WebError::Redirect {
                address: hop.origin.to_string(),
                location: location
                    .chars()
                    .take_while(|c| *c != '?')
                    .take(200)
                    .collect(),
            })?;
        }
        Err(WebError::TooManyRedirects {
            address: self.first.origin.to_string(),
        })
    }

    /// Returns the next hop, or `None` if the location is invalid or not encrypted as required.
    fn redirected(&self, hop: &Hop, location: &str) -> Option<Hop> {
        let base = url::Url::parse(&format!("{}{}", hop.origin, hop.request.uri())).ok()?;
        let (origin, path) = Origin::split_url(base.join(location).ok()?.as_str())?;
        let is_download = self.redirects == Redirects::Download;
        let allows_plaintext =
            !hop.origin.is_https && (is_download || origin.address.is_loopback());
        if !origin.is_https && !allows_plaintext {
            return None;
        }
        let mut next = hop.clone();
        if is_download && origin != hop.origin {
            next.request.headers_mut().clear();
            next.is_public_only |=
                !(origin.address.host()).eq_ignore_ascii_case(hop.origin.address.host());
        }
        *next.request.uri_mut() = path;
        next.origin = origin;
        Some(next)
    }

    async fn exchange(&self, hop: &Hop) -> Result<Response<Bytes>, WebError> {
        let (host, address) = (&self.client.host, &hop.origin.address);
        let setup = |source: BoxError| WebError::RequestSetup {
            address: hop.origin.to_string(),
            source,
        };
        let proxy = match self.is_direct {
            true => Ok(None),
            false => host.outbound.proxy_for(address, hop.origin.is_https),
        };
        let proxy = proxy.map_err(|error| setup(error.into()))?;
        if proxy.is_some() && hop.is_public_only {
            let checked = check_public(&*host.network, address).await;
            checked.map_err(|source| HttpError::Connect {
                target: address.to_string(),
                source,
            })?;
        }
        // A plaintext request to a proxy needs the rewriting in `route`.
        let pool = self.pool.filter(|_| proxy.is_none() || hop.origin.is_https);
        if let Some((client, open)) = pool.and_then(|pool| pool.take(&hop.origin)) {
            match send_pooled(pool, &hop.origin, client, Some(open), hop.request.clone()).await {
                // The server has closed the idle connection.
                Err(HttpError::ConnectionBroken { .. }) => {}
                outcome => return Ok(outcome?),
            }
        }
        let (client, request) = self.route(hop, proxy).map_err(setup)?;
        let trust = match self.trust {
            Trust::System => TrustSource::System,
            Trust::Roots(_) => TrustSource::Configured,
            Trust::Config(_) => TrustSource::Spiffe,
        };
        let outcome = send_pooled(pool, &hop.origin, client, None, request).await;
        let outcome = match (outcome, proxy) {
            (Ok(response), Some(proxy))
                if response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED =>
            {
                Err(HttpError::Connect {
                    target: address.to_string(),
                    source: proxy.refusal(response.status(), address),
                })
            }
            (outcome, _) => outcome,
        };
        outcome.map_err(|error| {
            let error = error.map_connect(|cause| explain_tls_failure(cause, host, address, trust));
            WebError::Http(match proxy {
                Some(proxy) => error.with_target(format!("{address} through {proxy}")),
                None => error,
            })
        })
    }

    /// Returns the client and the request for a direct connection, a tunnel, or a plaintext request to the proxy.
    fn route(
        &self,
        hop: &Hop,
        proxy: Option<&Proxy>,
    ) -> Result<(HttpClient, Request<Bytes>), BoxError> {
        let (host, address) = (&self.client.host, &hop.origin.address);
        let mut tls = match &self.trust {
            _ if !hop.origin.is_https => None,
            Trust::System => Some(third_party_config(host, address, None)?),
            Trust::Roots(roots) => Some(third_party_config(host, address, Some(roots.clone()))?),
            Trust::Config(config) => Some(ClientConfig::clone(config)),
        };
        if let (Some(certificate), Some(config)) = (self.client_certificate, &mut tls) {
            certificate.add_to(config);
        }
        let mut client = HttpClient {
            network: Arc::clone(&host.network),
            target: DialTarget::tcp(address.clone(), tls),
            timeout: self.client.timeout,
            response_bytes_max: self.client.response_bytes_max,
        };
        let mut request = hop.request.clone();
        match proxy {
            None if hop.is_public_only => client.network = Arc::new(PublicNetwork(client.network)),
            None => {}
            Some(proxy) if hop.origin.is_https => {
                client.network = proxy.tunnel(host, client.timeout)?;
            }
            // Proxies commonly allow tunnels only to port 443.
            Some(proxy) => {
                client.target = proxy.dial_target(host)?;
                *request.uri_mut() = Uri::try_from(format!("{}{}", hop.origin, request.uri()))?;
                if let Some(value) = proxy.authorization.clone() {
                    let headers = request.headers_mut();
                    headers.insert(header::PROXY_AUTHORIZATION, value);
                }
            }
        }
        Ok((client, request))
    }
}

/// Sends a request, and returns its connection to the pool.
async fn send_pooled(
    pool: Option<&ConnectionPool>,
    origin: &Origin,
    client: HttpClient,
    mut connection: Option<OpenConnection>,
    request: Request<Bytes>,
) -> Result<Response<Bytes>, HttpError> {
    let response = client.send_on(&mut connection, request).await?;
    if let (Some(pool), Some(connection)) = (pool, connection) {
        pool.put(origin, client, connection);
    }
    Ok(response)
}
