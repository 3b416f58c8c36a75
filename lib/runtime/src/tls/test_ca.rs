//! A throwaway CA for tests. It issues only plain certificates. SPIFFE identities are handled by `mintmark_identity`.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
#[cfg(test)]
use rustls::ClientConfig;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

/// A self-signed CA.
pub struct TestCa(CertifiedIssuer<'static, KeyPair>);

impl TestCa {
    /// Generates a CA with a new key.
    #[allow(clippy::new_without_default, reason = "each CA is different")]
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        Self(CertifiedIssuer::self_signed(params, key).unwrap())
    }

    fn leaf(&self, name: &str) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new([name.to_owned()]).unwrap();
        let leaf = params.signed_by(&key, &self.0).unwrap();
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        (vec![leaf.der().clone()], key.into())
    }

    /// Issues a certificate for a client with this name.
    #[cfg(test)]
    pub(crate) fn certificate(&self, name: &str) -> CertificateDer<'static> {
        self.leaf(name).0.remove(0)
    }

    /// Returns the certificate of the CA.
    pub fn root(&self) -> CertificateDer<'static> {
        self.0.der().clone()
    }

    fn roots(&self) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.root()).unwrap();
        Arc::new(roots)
    }

    /// Returns the configuration for a server called `name`. Clients may present a certificate issued by this CA.
    pub fn server_config(&self, name: &str) -> Arc<ServerConfig> {
        let (chain, key) = self.leaf(name);
        let verifier = WebPkiClientVerifier::builder(self.roots())
            .allow_unauthenticated()
            .build()
            .unwrap();
        let config = ServerConfig::builder()
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key);
        Arc::new(config.unwrap())
    }

    /// Returns a client configuration, with a client certificate if `name` is given.
    #[cfg(test)]
    pub(crate) fn client(&self, name: Option<&str>) -> Arc<ClientConfig> {
        let builder = ClientConfig::builder().with_root_certificates(self.roots());
        Arc::new(match name {
            Some(name) => {
                let (chain, key) = self.leaf(name);
                builder.with_client_auth_cert(chain, key).unwrap()
            }
            None => builder.with_no_client_auth(),
        })
    }
}
