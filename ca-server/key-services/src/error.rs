//! Key service failures, classified by the required operator action.

use std::error::Error;
use std::fmt;

use mintmark_proto::code::{self, Code};
use mintmark_runtime::error_text::describe_with_causes;

/// Maximum length of the error detail, which may include text from a response.
const DETAIL_CHARS_MAX: usize = 600;

/// The cause of a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErrorKind {
    /// The service is unreachable, sealed, overloaded or failing.
    Unavailable,
    /// The credentials are missing, expired or wrong.
    WrongCredentials,
    /// The credentials are valid, but do not allow the operation.
    PermissionDenied,
    /// No key has the configured name.
    KeyNotFound,
    /// The key or its version is disabled, retired or scheduled for deletion.
    KeyDisabled,
    /// The name now refers to a different key, because an alias was reassigned or the key was replaced.
    KeyChanged,
    /// The key's type does not support the operation.
    WrongKeyType,
    /// The ciphertext is corrupt, or was created with different associated data.
    InvalidCiphertext,
    /// The configuration, or a file or program that it references, is unusable.
    Misconfigured,
    /// The response is malformed or an unexpected rejection.
    InvalidResponse,
}

impl ErrorKind {
    /// Returns the stable error code.
    #[must_use]
    pub const fn code(self) -> Code {
        self.row().0
    }

    /// Returns the name for metric labels and JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        self.row().1
    }

    /// Returns the next step for an operator.
    #[must_use]
    pub fn advice(self) -> &'static str {
        self.code()
            .advice()
            .unwrap_or_default()
            .trim_end_matches('.')
    }

    /// The code, label and summary.
    const fn row(self) -> (Code, &'static str, &'static str) {
        match self {
            Self::Unavailable => (
                code::KEY_SERVICE_UNAVAILABLE,
                "unavailable",
                "is unavailable",
            ),
            Self::WrongCredentials => (
                code::KEY_SERVICE_CREDENTIALS,
                "wrong_credentials",
                "has no valid credentials",
            ),
            Self::PermissionDenied => (
                code::KEY_SERVICE_DENIED,
                "permission_denied",
                "denied the operation",
            ),
            Self::KeyNotFound => (code::KEY_NOT_FOUND, "key_not_found", "was not found"),
            Self::KeyDisabled => (code::KEY_DISABLED, "key_disabled", "is disabled"),
            Self::KeyChanged => (
                code::KEY_CHANGED,
                "key_changed",
                "is not the key that was used before",
            ),
            Self::WrongKeyType => (code::WRONG_KEY_TYPE, "wrong_key_type", "has the wrong type"),
            Self::InvalidCiphertext => (
                code::CIPHERTEXT_INVALID,
                "invalid_ciphertext",
                "cannot decrypt the wrapped key",
            ),
            Self::Misconfigured => (
                code::KEY_SERVICE_MISCONFIGURED,
                "misconfigured",
                "is misconfigured",
            ),
            Self::InvalidResponse => (
                code::KEY_SERVICE_RESPONSE,
                "invalid_response",
                "returned an unexpected response",
            ),
        }
    }
}

/// A failed call to a key service. It never contains key material or credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyServiceError {
    /// The cause.
    pub kind: ErrorKind,
    /// The key, as [`crate::KeyService::name`] returns it.
    pub key: String,
    /// The error reported by the service or the client.
    pub detail: String,
}

impl KeyServiceError {
    /// Creates an error. `detail` is truncated and stripped of control characters, so it can safely include text from a
    /// response.
    #[must_use]
    pub fn new(kind: ErrorKind, key: impl Into<String>, detail: impl fmt::Display) -> Self {
        let detail = detail.to_string();
        let words = detail.split(|c: char| c.is_control() || c.is_whitespace());
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
        Self {
            kind,
            key: key.into(),
            detail: words.join(" ").chars().take(DETAIL_CHARS_MAX).collect(),
        }
    }

    /// Creates an error whose detail is `cause` with all its sources.
    #[must_use]
    pub fn caused_by(kind: ErrorKind, key: impl Into<String>, cause: &dyn Error) -> Self {
        Self::new(kind, key, describe_with_causes(cause))
    }
}

impl fmt::Display for KeyServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (code, _, summary) = self.kind.row();
        let advice = self.kind.advice();
        let detail = self.detail.trim_end_matches('.');
        write!(f, "{code}: {} {summary}: {detail}. {advice}", self.key)
    }
}

impl Error for KeyServiceError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_a_code_of_its_own() {
        for (kind, code) in [
            (ErrorKind::Unavailable, "MM-1460"),
            (ErrorKind::WrongCredentials, "MM-1461"),
            (ErrorKind::PermissionDenied, "MM-1462"),
            (ErrorKind::KeyNotFound, "MM-1463"),
            (ErrorKind::KeyDisabled, "MM-1464"),
            (ErrorKind::KeyChanged, "MM-1465"),
            (ErrorKind::WrongKeyType, "MM-1466"),
            (ErrorKind::InvalidCiphertext, "MM-1467"),
            (ErrorKind::Misconfigured, "MM-1468"),
            (ErrorKind::InvalidResponse, "MM-1469"),
        ] {
            let message = KeyServiceError::new(kind, "the key", "detail").to_string();
            assert!(message.starts_with(code), "{message}");
        }
    }
}
