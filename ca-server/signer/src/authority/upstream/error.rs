//! Upstream CA failures, classified by the required operator action.

use mintmark_key_services::{ErrorKind, KeyServiceError};
use mintmark_runtime::error_text::describe_with_causes;
use thiserror::Error;

/// The cause of a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpstreamCause {
    /// The upstream is unreachable, sealed, overloaded or slow.
    Unavailable,
    /// The credentials are missing, expired or wrong.
    Credentials,
    /// The upstream refused the request.
    Denied,
    /// The configured key or issuer does not exist.
    NotFound,
    KeyDisabled,
    /// The configured name refers to a key that differs from the pinned key.
    KeyChanged,
    /// A setting, or a file that it refers to, is unusable.
    Configuration,
    /// The upstream issued a certificate that failed validation.
    InvalidCertificate,
}

impl UpstreamCause {
    pub const ALL: [Self; 8] = [
        Self::Unavailable,
        Self::Credentials,
        Self::Denied,
        Self::NotFound,
        Self::KeyDisabled,
        Self::KeyChanged,
        Self::Configuration,
        Self::InvalidCertificate,
    ];

    /// Returns the name for metric labels and reports.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unavailable => "unavailable",
            Self::Credentials => "credentials",
            Self::Denied => "denied",
            Self::NotFound => "not_found",
            Self::KeyDisabled => "key_disabled",
            Self::KeyChanged => "key_changed",
            Self::Configuration => "configuration",
            Self::InvalidCertificate => "invalid_certificate",
        }
    }
}

/// An error from an upstream CA. The caller adds the upstream's name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{problem}")]
pub struct UpstreamError {
    pub cause: UpstreamCause,
    /// A description of the failure, and the next step.
    pub problem: String,
}

impl UpstreamError {
    #[must_use]
    pub fn new(cause: UpstreamCause, problem: impl Into<String>) -> Self {
        let problem = problem.into();
        Self { cause, problem }
    }

    /// Creates an error whose description consists of `error` and its chain of sources.
    #[must_use]
    pub fn caused_by(cause: UpstreamCause, error: &dyn std::error::Error) -> Self {
        Self::new(cause, describe_with_causes(error))
    }
}

impl From<KeyServiceError> for UpstreamError {
    fn from(error: KeyServiceError) -> Self {
        let cause = match error.kind {
            ErrorKind::Unavailable => UpstreamCause::Unavailable,
            ErrorKind::WrongCredentials => UpstreamCause::Credentials,
            ErrorKind::PermissionDenied => UpstreamCause::Denied,
            ErrorKind::KeyNotFound => UpstreamCause::NotFound,
            ErrorKind::KeyDisabled => UpstreamCause::KeyDisabled,
            ErrorKind::KeyChanged => UpstreamCause::KeyChanged,
            ErrorKind::WrongKeyType
            | ErrorKind::InvalidCiphertext
            | ErrorKind::Misconfigured
            | ErrorKind::InvalidResponse => UpstreamCause::Configuration,
        };
        Self::new(cause, error.to_string())
    }
}
