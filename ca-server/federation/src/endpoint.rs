//! The bundle endpoint, from which other trust domains fetch this cluster's bundle.
//!
//! It serves the latest bundle and does not request a client certificate. A server that may be stale responds with 503
//! instead of an old bundle.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{Method, StatusCode, header};
use mintmark_access::own_svid::OwnSvid;
use mintmark_consensus::Consensus;
use mintmark_identity::federation::{BundleEndpoint, EndpointProfile, EndpointUrl};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::tls::{TlsConfigError, public_server_config, server_certificate_resolver};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_records::federation::POST_QUANTUM_SUFFIX;
use mintmark_runtime::host::Host;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::http::{ConnectionInfo, HttpServer};
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use mintmark_runtime::network::ConnectionPeer;
use mintmark_runtime::task::Tasks;
use prost::Message as _;
use rustls::server::ResolvesServerCert;
use tokio::sync::mpsc;

use super::endpoint_svid::EndpointSvid;
use super::pollers::spawn_poll_recorder;
use super::settings::{BundleEndpointConfig, FederationSettings};
use crate::statement::{PIN_HEADER, SignStatement, StatementRequest, pin_for_partners};
use crate::web_certificate::{WebCertificateOptions, spawn_web_certificate};

/// The handles that the endpoint needs.
#[derive(Clone)]
pub struct BundleEndpointServer {
    pub host: Host,
    pub consensus: Consensus,
    pub own_svid: OwnSvid,
    pub job_failures: JobFailures,
    pub tasks: Tasks,
    pub sign_statement: SignStatement,
    /// Returns true if this server has recently heard from a quorum.
    pub is_fresh: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl BundleEndpointServer {
    /// Builds the HTTPS server.
    ///
    /// # Errors
    /// Fails if the TLS configuration cannot be built, which does not happen in practice.
    pub fn start(
        self,
        config: &BundleEndpointConfig,
        url: &EndpointUrl,
    ) -> Result<HttpServer, TlsConfigError> {
        let clock = || Arc::clone(&self.host.clock);
        let certificate: Arc<dyn ResolvesServerCert> = match &config.certificate {
            None => server_certificate_resolver(Arc::new(EndpointSvid {
                own_svid: self.own_svid.clone(),
                consensus: self.consensus.clone(),
                clock: clock(),
            })),
            Some(files) => {
                let host = url.as_str().parse::<WebAddress>();
                let host = host.map(|address| address.host_and_port().host().to_owned());
                let options = WebCertificateOptions {
                    files: files.clone(),
                    public_hostname: Some(host.unwrap_or_default()),
                    job: ServerJob::BundleEndpoint,
                };
                Arc::new(spawn_web_certificate(
                    &self.host,
                    &self.job_failures,
                    &self.tasks,
                    options,
                ))
            }
        };
        let tls = Arc::new(public_server_config(clock(), certificate)?);
        let polls = spawn_poll_recorder(self.consensus.clone(), clock(), &self.tasks);
        Ok(HttpServer {
            tls: Some(Arc::new(move || Arc::clone(&tls))),
            ..HttpServer::new(router(self, polls, url))
        })
    }
}

/// Describes this server's endpoint as other trust domains see it. `address` is the listen address.
#[must_use]
pub fn describe_endpoint(
    settings: &FederationSettings,
    trust_domain: &TrustDomain,
    address: Option<&str>,
) -> Option<BundleEndpoint> {
    let offered = settings.bundle_endpoint.as_ref()?;
    let bound = || EndpointUrl::parse(&format!("https://{}/", address?)).ok();
    let profile = match offered.certificate {
        Some(_) => EndpointProfile::HttpsWeb,
        None => EndpointProfile::HttpsSpiffe(SpiffeId::server_id(trust_domain)),
    };
    Some(BundleEndpoint {
        url: offered.url.clone().or_else(bound)?,
        profile,
    })
}

/// Serves the bundle at both `/` and the URL's path, since a reverse proxy may or may not strip the path.
fn router(server: BundleEndpointServer, polls: mpsc::Sender<IpAddr>, url: &EndpointUrl) -> Router {
    let path = url.as_str().parse::<WebAddress>();
    let path = path.map(|address| address.path().split('?').next().unwrap_or("/").to_owned());
    let path = path.unwrap_or_else(|_| "/".to_owned());
    Router::new().fallback(move |request: Request| async move {
        let statement = StatementRequest::from_path(request.uri().path());
        if let Some(statement) = statement.filter(|_| request.method() == Method::GET) {
            return serve_statement(&server, statement).await;
        }
        let Some(with_ml_dsa) = includes_ml_dsa(&path, request.uri().path()) else {
            return StatusCode::NOT_FOUND.into_response();
        };
        match *request.method() {
            Method::GET => {
                if let Some(address) = client_address(&request) {
                    // Dropping the poll is safe if the queue is full, because the queued polls will be recorded
                    // shortly.
                    let _ = polls.try_send(address);
                }
                serve_bundle(&server, with_ml_dsa)
            }
            // HEAD requests come from health checks, so they do not count as polls.
            Method::HEAD => serve_bundle(&server, with_ml_dsa),
            _ => {
                let allowed = [(header::ALLOW, "GET, HEAD")];
                (StatusCode::METHOD_NOT_ALLOWED, allowed).into_response()
            }
        }
    })
}

/// Returns whether the bundle at the `requested` path has the ML-DSA roots, or `None` if nothing is served there.
fn includes_ml_dsa(configured: &str, requested: &str) -> Option<bool> {
    if ["/", configured].contains(&requested) {
        return Some(false);
    }
    let base = requested.strip_suffix(POST_QUANTUM_SUFFIX)?;
    ["", configured.trim_end_matches('/')]
        .contains(&base)
        .then_some(true)
}

fn client_address(request: &Request) -> Option<IpAddr> {
    match &request.extensions().get::<ConnectionInfo>()?.peer {
        ConnectionPeer::Tcp(address) => Some(address.ip().to_canonical()),
        ConnectionPeer::Unix(_) => None,
    }
}

async fn serve_statement(server: &BundleEndpointServer, request: StatementRequest) -> Response {
    if let Some(refusal) = server.consensus.read(|state| request.refusal(state)) {
        return refusal;
    }
    if (server.is_fresh)()
        && let Some(signed) = (server.sign_statement)(request.nonce.to_vec()).await
    {
        return signed.encode_to_vec().into_response();
    }
    StatusCode::SERVICE_UNAVAILABLE.into_response()
}

fn serve_bundle(server: &BundleEndpointServer, with_ml_dsa: bool) -> Response {
    let (bundle, pin) = server
        .consensus
        .read(|state| (state.trust_bundle(), pin_for_partners(state)));
    let bundle = bundle.filter(|bundle| !bundle.is_empty());
    match bundle {
        Some(bundle) if (server.is_fresh)() => {
            let headers = [
                (header::CONTENT_TYPE, "application/json"),
                (header::CACHE_CONTROL, "no-cache"),
            ];
            let document = if with_ml_dsa {
                bundle.to_post_quantum_document()
            } else {
                bundle.to_classical_document()
            };
            let pin = pin.map(|pin| [(PIN_HEADER, hex::encode(pin))]);
            (headers, pin, document).into_response()
        }
        _ => {
            let text = "This server may be out of date. Retry later, or use another server.\n";
            (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    /// The TLS 1.3 suites of Mozilla's intermediate configuration.
    const CIPHER_SUITES: [&str; 3] = [
        "TLS13_AES_128_GCM_SHA256",
        "TLS13_AES_256_GCM_SHA384",
        "TLS13_CHACHA20_POLY1305_SHA256",
    ];

    #[test]
    fn fed_12_the_endpoint_offers_only_good_cipher_suites() {
        let clock = Arc::new(mintmark_identity::clock::SystemClock);
        let shown = server_certificate_resolver(Arc::new(OwnSvid::default()));
        let config = public_server_config(clock, shown).unwrap();
        let suites = config.crypto_provider().cipher_suites.iter();
        // Older TLS versions are disabled, so the other suites are never offered.
        let suites = suites.filter(|one| one.tls13().is_some());
        let suites: Vec<_> = suites.map(|one| format!("{:?}", one.suite())).collect();
        assert!(!suites.is_empty());
        for suite in suites {
            assert!(CIPHER_SUITES.contains(&suite.as_str()), "{suite}");
        }
    }

    #[test]
    fn ml_dsa_roots_are_served_only_under_their_own_path() {
        for (requested, expected) in [
            ("/", Some(false)),
            ("/bundle/", Some(false)),
            ("/post-quantum", Some(true)),
            ("/bundle/post-quantum", Some(true)),
            ("/other/post-quantum", None),
        ] {
            assert_eq!(
                includes_ml_dsa("/bundle/", requested),
                expected,
                "{requested}"
            );
        }
    }
}
