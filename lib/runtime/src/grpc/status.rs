//! Describes and classifies the transport errors behind a failed gRPC call.

use std::error::Error as _;
use std::io;

use rustls::{AlertDescription, CertificateError, Error};
use tonic::Status;

use crate::error_text::append_causes;

/// Formats a status, including the underlying transport errors.
#[must_use]
pub fn describe_with_causes(status: &Status) -> String {
    let words = format!("{:?}: {}", status.code(), status.message());
    append_causes(words, status)
}

/// Returns true if the server's certificate was signed by an unknown authority, or it has none that we accept.
#[must_use]
pub fn is_unknown_authority(status: &Status) -> bool {
    tls_error(status) == Some(&Error::InvalidCertificate(CertificateError::UnknownIssuer))
        || lacks_required_algorithm(status)
}

/// Returns true if the server's certificate failed verification for any reason.
#[must_use]
pub fn is_server_unverified(status: &Status) -> bool {
    matches!(tls_error(status), Some(Error::InvalidCertificate(_)))
        || lacks_required_algorithm(status)
}

/// Returns true if the server cannot use the algorithms that we offered, as when it has no ML-DSA SVID. The alert is
/// unauthenticated, so it never justifies offering others.
#[must_use]
pub fn lacks_required_algorithm(status: &Status) -> bool {
    tls_error(status) == Some(&Error::AlertReceived(AlertDescription::HandshakeFailure))
}

/// Returns true if the server rejected the client certificate.
#[must_use]
pub fn is_certificate_rejected(status: &Status) -> bool {
    matches!(tls_error(status), Some(Error::AlertReceived(_)))
}

/// Returns true if the server aborted the handshake because it has no certificate to present.
#[must_use]
pub fn is_server_without_certificate(status: &Status) -> bool {
    tls_error(status) == Some(&Error::AlertReceived(AlertDescription::AccessDenied))
}

/// Returns the TLS error that caused a call to fail, if any.
fn tls_error(status: &Status) -> Option<&Error> {
    let mut causes = std::iter::successors(status.source(), |error| (*error).source());
    causes.find_map(|cause| match cause.downcast_ref::<io::Error>() {
        // `io::Error::source` skips the wrapped error, so unwrap it explicitly.
        Some(error) => error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<Error>()),
        None => cause.downcast_ref::<Error>(),
    })
}
