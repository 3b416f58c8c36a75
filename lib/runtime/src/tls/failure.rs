//! Explains why a TLS handshake with a third party failed, and how to fix it.

use std::io;

use mintmark_identity::svid::x509::X509SvidError;
use mintmark_identity::tls::PeerRejected;
use rustls::{AlertDescription, CertificateError, Error, PeerIncompatible};

use super::web::is_ca_used_as_leaf;
use crate::host::Host;
use crate::http::outbound::TLS12_HOSTS_VARIABLE;
use crate::network::Address;

/// The source of the CAs used to verify a server. It determines which next step is suggested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrustSource {
    /// The system roots and `SSL_CERT_FILE`.
    System,
    /// A CA file that was configured for this server.
    Configured,
    /// A SPIFFE bundle. Such connections always use TLS 1.3.
    Spiffe,
}

#[derive(Debug, thiserror::Error)]
#[error("{what} ({error}); {next_step}")]
struct ExplainedFailure {
    what: &'static str,
    error: io::Error,
    next_step: String,
}

/// Returns true if a handshake failed because no trusted authority signed the server's certificate.
#[must_use]
pub fn is_untrusted_issuer(error: &io::Error) -> bool {
    let Some(inner) = error.get_ref() else {
        return false;
    };
    if let Some(explained) = inner.downcast_ref::<ExplainedFailure>() {
        return is_untrusted_issuer(&explained.error);
    }
    let Some(Error::InvalidCertificate(problem)) = inner.downcast_ref() else {
        return false;
    };
    match problem {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => true,
        CertificateError::Other(other) => matches!(
            other.0.downcast_ref(),
            Some(PeerRejected::Svid(X509SvidError::Signature))
        ),
        _ => false,
    }
}

/// Rewrites a handshake error, keeping its kind and the TLS library's text. Other errors are returned unchanged.
#[must_use]
pub fn explain_tls_failure(
    error: io::Error,
    host: &Host,
    address: &Address,
    trust: TrustSource,
) -> io::Error {
    let version_step = || match trust {
        TrustSource::Spiffe => "enable TLS 1.3 on the server".to_owned(),
        _ if host.outbound.allows_tls12(address) => {
            "enable TLS 1.3 on the server, or TLS 1.2 with ECDHE and AES-GCM".to_owned()
        }
        _ => format!(
            "enable TLS 1.3 on the server, or allow TLS 1.2 by setting {TLS12_HOSTS_VARIABLE}={} for the process that connects",
            address.host()
        ),
    };
    let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
    let explanation = match cause {
        Some(
            Error::AlertReceived(AlertDescription::ProtocolVersion)
            | Error::PeerIncompatible(
                PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig
                | PeerIncompatible::ServerDoesNotSupportTls12Or13,
            ),
        ) => Some(("the server does not support TLS 1.3", version_step())),
        Some(Error::AlertReceived(
            AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity,
        )) => Some((
            "the server accepts none of the offered TLS versions and ciphers, or requires a client certificate",
            version_step(),
        )),
        Some(Error::InvalidMessage(_)) => Some((
            "the server did not respond with TLS",
            "check the port, and that it serves HTTPS".to_owned(),
        )),
        Some(Error::InvalidCertificate(problem)) if trust != TrustSource::Spiffe => {
            explain_certificate(problem, host, trust)
        }
        // Some load balancers hang up instead of sending an alert.
        None if error.kind() == io::ErrorKind::UnexpectedEof => Some((
            "the server closed the connection during the TLS handshake",
            format!("if that persists, {}", version_step()),
        )),
        _ => None,
    };
    match explanation {
        Some((what, next_step)) => io::Error::new(
            error.kind(),
            ExplainedFailure {
                what,
                error,
                next_step,
            },
        ),
        None => error,
    }
}

fn explain_certificate(
    problem: &CertificateError,
    host: &Host,
    trust: TrustSource,
) -> Option<(&'static str, String)> {
    let add = |what: &str| match trust {
        TrustSource::System => host.outbound.ca_file_problem(&*host.disk).map_or_else(
            || format!("add {what} to a PEM file, and set SSL_CERT_FILE to that file"),
            |problem| problem.to_string(),
        ),
        _ => format!("add {what} to the CA file that is configured for this server"),
    };
    Some(match problem {
        // A bad signature usually means that a trusted CA has the same name but a different key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => (
            "the server's certificate is from an untrusted certificate authority, or lacks an intermediate",
            add("the CA's certificate"),
        ),
        problem if is_ca_used_as_leaf(problem) => (
            "the server presents a self-signed or CA certificate that is not trusted",
            add("that certificate"),
        ),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => (
            "the server's certificate has expired",
            "renew it, or correct this host's clock".to_owned(),
        ),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => (
            "the server's certificate is not valid yet",
            "correct this host's clock".to_owned(),
        ),
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => (
            "the server's certificate is for another host",
            "use one of its subject alternative names, or reissue it with this one; the common name is ignored"
                .to_owned(),
        ),
        _ => return None,
    })
}
