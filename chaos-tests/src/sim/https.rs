//! HTTPS for the fakes of third-party services.

use std::sync::Arc;

use axum::Router;
use mintmark_identity::pem;
use mintmark_runtime::Host;
use mintmark_runtime::drain::drain;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::task::Tasks;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls_pki_types::PrivatePkcs8KeyDer;

/// Returns the TLS configuration for these machines, and their CA certificate.
pub fn create_tls(machines: &[&str]) -> (Arc<ServerConfig>, String) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let names: Vec<String> = machines.iter().map(|&name| name.to_owned()).collect();
    let params = CertificateParams::new(names).unwrap();
    let chain = vec![params.signed_by(&key, &ca).unwrap().der().clone()];
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let config = ServerConfig::builder().with_no_client_auth();
    let config = config.with_single_cert(chain, key.into()).unwrap();
    (Arc::new(config), pem::encode_certificates([ca.der()]))
}

/// Serves until the machine stops.
pub async fn serve_https(
    host: Host,
    port: u16,
    tls: Arc<ServerConfig>,
    router: Router,
) -> turmoil::Result {
    let mut server = HttpServer::new(router);
    server.tls = Some(Arc::new(move || Arc::clone(&tls)));
    let address = format!("0.0.0.0:{port}").parse().unwrap();
    let listener = host.network.listen(&address).await?;
    let (tasks, (_trigger, watch)) = (Tasks::new(), drain());
    server.serve(listener, &tasks, watch).await;
    Ok(())
}
