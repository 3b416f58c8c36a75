//! TLS client configurations for servers with conventional certificates, such as a Kubernetes API or a log collector.
//! For SVIDs, see `mintmark_identity::tls`.
//!
//! Only the given roots are trusted, never the system's implicitly. Only TLS 1.3 is enabled, and skipping a check must
//! be explicit.

use std::sync::Arc;

use mintmark_identity::clock::Clock;
use mintmark_identity::tls::{crypto_provider, time_provider};
use mintmark_identity::tls13_signatures;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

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
}

/// Builds a client configuration.
///
/// # Errors
/// If roots are required but missing, or the key does not match its certificate.
pub fn web_client_config(clock: Arc<dyn Clock>, trust: WebTrust) -> Result<ClientConfig, Error> {
    let provider = crypto_provider();
    let verifier: Arc<dyn ServerCertVerifier> = match trust.checks {
        CertificateChecks::None => Arc::new(LaxVerifier { roots: None }),
        checks => {
            let mut roots = RootCertStore::empty();
            for root in trust.roots {
                roots.add(root)?;
            }
            let strict =
                WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                    .build()
                    .map_err(|error| Error::General(error.to_string()))?;
            if checks == CertificateChecks::All {
                strict
            } else {
                Arc::new(LaxVerifier {
                    roots: Some(strict),
                })
            }
        }
    };
    let builder = ClientConfig::builder_with_details(provider, time_provider(clock))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    match trust.identity {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key),
        None => Ok(builder.with_no_client_auth()),
    }
}

/// A verifier that ignores the host name, and accepts any certificate if there are no `roots`.
#[derive(Debug)]
struct LaxVerifier {
    roots: Option<Arc<WebPkiServerVerifier>>,
}

impl ServerCertVerifier for LaxVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else {
            return Ok(ServerCertVerified::assertion());
        };
        // The name is checked last, so a name error means that all other checks passed.
        match roots.verify_server_cert(end_entity, intermediates, name, ocsp, now) {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            verified => verified,
        }
    }

    tls13_signatures!();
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
            identity: None,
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
