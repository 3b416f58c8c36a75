//! TLS client configurations for servers with conventional certificates, such as a Kubernetes API or a log collector.
//! For SVIDs, see `mintmark_identity::tls`.
//!
//! Skipping a check must be explicit. This is the only place that can enable TLS 1.2, and only for a third party that
//! the operator has listed.

use std::sync::Arc;

use mintmark_identity::clock::Clock;
use mintmark_identity::tls::{crypto_provider, time_provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

use super::system_roots::load_system_roots;
use crate::host::Host;
use crate::network::Address;

/// The checks applied to a server's certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CertificateChecks {
    /// Verify the chain and the host name.
    #[default]
    All,
    /// Verify only the chain. For a local server that is reached at an address that its certificate does not list.
    IgnoreHostName,
    /// Accept any certificate.
    None,
}

/// Trusted roots, and the client certificate to present.
#[derive(Debug, Default)]
pub struct WebTrust {
    /// The roots that a server's certificate must chain to.
    pub roots: Vec<CertificateDer<'static>>,
    /// The checks to apply.
    pub checks: CertificateChecks,
    /// The client's certificate chain, leaf first, and its key.
    pub identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    /// Whether to offer TLS 1.2 in addition to TLS 1.3.
    pub allows_tls12: bool,
}

/// Builds the configuration for a third party under the host's outbound settings. `roots` replaces the system roots.
///
/// # Errors
/// If there are no usable roots.
pub fn third_party_config(
    host: &Host,
    address: &Address,
    roots: Option<Vec<CertificateDer<'static>>>,
) -> Result<ClientConfig, Error> {
    let is_system = roots.is_none();
    let roots = roots.unwrap_or_else(|| load_system_roots(host));
    if is_system && roots.is_empty() {
        let problem = host.outbound.ca_file_problem(&*host.disk);
        return Err(Error::General(problem.unwrap_or_else(|| {
            "this host has no root certificates; install the ca-certificates package, or set SSL_CERT_FILE".to_owned()
        })));
    }
    let trust = WebTrust {
        roots,
        allows_tls12: host.outbound.allows_tls12(address),
        ..WebTrust::default()
    };
    web_client_config(Arc::clone(&host.clock), trust)
}

/// Builds a client configuration that trusts only the given roots.
///
/// # Errors
/// If roots are required but missing, or the key does not match its certificate.
pub fn web_client_config(clock: Arc<dyn Clock>, trust: WebTrust) -> Result<ClientConfig, Error> {
    let provider = crypto_provider();
    let mut anchors = RootCertStore::empty();
    if trust.checks != CertificateChecks::None {
        for root in &trust.roots {
            anchors.add(root.clone())?;
        }
        if anchors.is_empty() {
            return Err(Error::General("no CA certificate was given".to_owned()));
        }
    }
    let verifier = WebVerifier {
        anchors,
        roots: trust.roots,
        checks: trust.checks,
        algorithms: provider.signature_verification_algorithms,
    };
    let versions: &[_] = match trust.allows_tls12 {
        true => &[&TLS13, &TLS12],
        false => &[&TLS13],
    };
    let builder = ClientConfig::builder_with_details(provider, time_provider(clock))
        .with_protocol_versions(versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    match trust.identity {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key),
        None => Ok(builder.with_no_client_auth()),
    }
}

/// Returns true if a certificate was rejected for being a CA, as those from `openssl req -x509` are.
pub(super) fn is_ca_used_as_leaf(error: &CertificateError) -> bool {
    let CertificateError::Other(other) = error else {
        return false;
    };
    matches!(
        other.0.downcast_ref(),
        Some(webpki::Error::CaUsedAsEndEntity)
    )
}

#[derive(Debug)]
struct WebVerifier {
    anchors: RootCertStore,
    roots: Vec<CertificateDer<'static>>,
    checks: CertificateChecks,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for WebVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.checks == CertificateChecks::None {
            return Ok(ServerCertVerified::assertion());
        }
        let leaf = ParsedCertificate::try_from(end_entity)?;
        let (anchors, algorithms) = (&self.anchors, self.algorithms.all);
        let is_root = || self.roots.iter().any(|root| **root == **end_entity);
        match verify_server_cert_signed_by_trust_anchor(
            &leaf,
            anchors,
            intermediates,
            now,
            algorithms,
        ) {
            // Like curl and Go, accept a server that presents a trusted root itself. The validity period has been
            // checked by this point.
            Err(Error::InvalidCertificate(error)) if is_ca_used_as_leaf(&error) && is_root() => {}
            verified => verified?,
        }
        if self.checks == CertificateChecks::All {
            verify_server_name(&leaf, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::time::Duration;

    use mintmark_identity::clock::{ManualClock, Timestamp};

    use super::*;
    use crate::tls::test_ca::TestCa;
    use crate::tls::{accept, connect};

    /// Returns whether a client that trusts `roots` and expects `name` accepts a server named `one`.
    async fn agrees(
        pki: &TestCa,
        roots: &TestCa,
        checks: CertificateChecks,
        name: &'static str,
    ) -> bool {
        let (client, server) = tokio::io::duplex(16 * 1024);
        let now = Timestamp::from_unix_secs(1_790_000_000);
        let trust = WebTrust {
            roots: vec![roots.root()],
            checks,
            ..WebTrust::default()
        };
        let config = web_client_config(Arc::new(ManualClock::new(now)), trust).unwrap();
        let limit = Duration::from_secs(5);
        let name = ServerName::try_from(name).unwrap();
        let (accepted, connected) = tokio::join!(
            accept(Box::new(server), pki.server_config("one"), limit),
            connect(Box::new(client), Arc::new(config), name, limit)
        );
        drop(accepted);
        connected.is_ok()
    }

    #[tokio::test]
    async fn only_the_check_that_was_named_is_left_out() {
        let (pki, other) = (TestCa::new(), TestCa::new());
        for (checks, outcomes) in [
            (CertificateChecks::All, [true, false, false]),
            (CertificateChecks::IgnoreHostName, [true, true, false]),
            (CertificateChecks::None, [true, true, true]),
        ] {
            let found = [
                agrees(&pki, &pki, checks, "one").await,
                agrees(&pki, &pki, checks, "two").await,
                agrees(&pki, &other, checks, "one").await,
            ];
            assert_eq!(found, outcomes, "{checks:?}");
        }
    }
}
