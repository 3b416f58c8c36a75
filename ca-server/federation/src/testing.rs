//! Bundle endpoints of other trust domains, for tests: each shows a certificate and gives an answer, whatever it is asked.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "tests")]

use std::sync::{Arc, Mutex, MutexGuard};

use axum::Router;
use axum::response::IntoResponse as _;
use http::{StatusCode, header};
use mintmark_identity::bundle::{Bundle, BundleCertificate};
use mintmark_identity::tls::public_server_config;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::drain::{DrainTrigger, drain};
use mintmark_runtime::host::Host;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::network::Address;
use mintmark_runtime::task::Tasks;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, SanType, date_time_ymd,
};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

/// The trust domain that tests federate with.
pub const PARTNER_TRUST_DOMAIN: &str = "partner.test";
/// The years in which certificates are valid, unless a test wants others.
pub const VALIDITY_YEARS: (i32, i32) = (2_020, 2_040);

/// An authority that signs whatever a test wants.
pub struct FakeAuthority(CertifiedIssuer<'static, KeyPair>);

impl Default for FakeAuthority {
    fn default() -> Self {
        Self::new()
    }
}

impl FakeAuthority {
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.distinguished_name.push(DnType::CommonName, "a CA");
        let key = KeyPair::generate().unwrap();
        Self(CertifiedIssuer::self_signed(params, key).unwrap())
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// The bundle of this trust domain, with this authority alone.
    pub fn bundle(&self, domain: &str, sequence: u64) -> Bundle {
        let anchor = BundleCertificate::parse(self.0.der()).unwrap();
        Bundle {
            sequence: Some(sequence),
            x509: vec![anchor],
            ..Bundle::empty(TrustDomain::parse(domain).unwrap())
        }
    }

    /// A certificate for this SPIFFE ID, address or host.
    pub fn sign(&self, name: &str, years: (i32, i32)) -> Arc<CertifiedKey> {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![match (name.starts_with("spiffe://"), name.parse()) {
            (true, _) => SanType::URI(name.try_into().unwrap()),
            (false, Ok(address)) => SanType::IpAddress(address),
            (false, Err(_)) => SanType::DnsName(name.try_into().unwrap()),
        }];
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;
        params.not_before = date_time_ymd(years.0, 1, 1);
        params.not_after = date_time_ymd(years.1, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let key = any_supported_type(&key).unwrap();
        Arc::new(CertifiedKey::new(vec![certificate.der().clone()], key))
    }
}

/// How an endpoint behaves now, and how often it was asked.
#[derive(Debug)]
pub struct FakeEndpointBehaviour {
    pub certificate: Arc<CertifiedKey>,
    pub status: u16,
    /// Where it leads, if anywhere.
    pub location: Option<String>,
    pub body: Vec<u8>,
    pub request_count: u32,
}

/// An endpoint that runs; a clone is the same.
#[derive(Debug, Clone)]
pub struct FakeEndpoint(Arc<Mutex<FakeEndpointBehaviour>>);

impl ResolvesServerCert for FakeEndpoint {
    fn resolve(&self, _client_hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.behaviour().certificate))
    }
}

impl FakeEndpoint {
    /// Listens at this host and port of a network in memory.
    pub async fn start(
        (host, tasks): (&Host, &Tasks),
        (name, port): (&str, u16),
        certificate: Arc<CertifiedKey>,
        bundle: &Bundle,
    ) -> Self {
        let endpoint = Self(Arc::new(Mutex::new(FakeEndpointBehaviour {
            certificate,
            status: 200,
            location: None,
            body: bundle.to_document(),
            request_count: 0,
        })));
        let shown = Arc::new(endpoint.clone());
        let tls = Arc::new(public_server_config(Arc::clone(&host.clock), shown).unwrap());
        let answering = endpoint.clone();
        let router = Router::new().fallback(move || async move { answering.answer() });
        let server = HttpServer {
            tls: Some(Arc::new(move || Arc::clone(&tls))),
            ..HttpServer::new(router)
        };
        let address = Address::new(name, port).unwrap();
        let listener = host.network.listen(&address).await.unwrap();
        let own_tasks = tasks.clone();
        tasks.spawn("endpoint", async move {
            let (trigger, watch): (DrainTrigger, _) = drain();
            server.serve(listener, &own_tasks, watch).await;
            drop(trigger);
        });
        endpoint
    }

    pub fn behaviour(&self) -> MutexGuard<'_, FakeEndpointBehaviour> {
        self.0.lock().unwrap()
    }

    fn answer(&self) -> axum::response::Response {
        let mut behaviour = self.behaviour();
        behaviour.request_count += 1;
        let status = StatusCode::from_u16(behaviour.status).unwrap();
        let mut answer = (status, behaviour.body.clone()).into_response();
        if let Some(location) = &behaviour.location {
            let location = location.parse().unwrap();
            answer.headers_mut().insert(header::LOCATION, location);
        }
        answer
    }
}
