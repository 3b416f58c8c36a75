//! Parses responses, and classifies rejections.
//!
//! The error message is checked before the HTTP status, because the status is often misleading. For example, a retired
//! key version is reported with status 500.

use http::StatusCode;
use mintmark_runtime::http::vault::response_messages;
use serde::de::DeserializeOwned;

use crate::{ErrorKind, KeyServiceError};

/// Substrings of Vault and OpenBao error messages.
const MESSAGES: [(&str, ErrorKind); 17] = [
    ("invalid token", ErrorKind::WrongCredentials),
    ("missing client token", ErrorKind::WrongCredentials),
    ("key not found", ErrorKind::KeyNotFound),
    ("higher than the latest key version", ErrorKind::KeyNotFound),
    ("unable to find PKI issuer", ErrorKind::KeyNotFound),
    ("no default issuer", ErrorKind::KeyNotFound),
    ("(too old)", ErrorKind::KeyDisabled),
    ("less than the minimum encryption", ErrorKind::KeyDisabled),
    ("soft-deleted", ErrorKind::KeyDisabled),
    ("requested usage", ErrorKind::KeyDisabled),
    ("version is too new", ErrorKind::KeyChanged),
    ("non-AEAD", ErrorKind::WrongKeyType),
    ("does not support", ErrorKind::WrongKeyType),
    ("missing 'context'", ErrorKind::WrongKeyType),
    (
        "message authentication failed",
        ErrorKind::InvalidCiphertext,
    ),
    ("invalid ciphertext", ErrorKind::InvalidCiphertext),
    ("could not decode", ErrorKind::InvalidCiphertext),
];

/// Parses the response to a request for `path`. `name` is used in error messages.
///
/// # Errors
/// If the request was rejected, or the body is not a `T`.
pub fn parse_response<T: DeserializeOwned>(
    name: &str,
    path: &str,
    status: StatusCode,
    body: &[u8],
) -> Result<T, KeyServiceError> {
    if status.is_success() {
        // Discard serde's error message, since it may quote a secret value.
        return serde_json::from_slice(body).map_err(|_| {
            let detail = format!("the response to {path} lacks the expected JSON fields");
            KeyServiceError::new(ErrorKind::InvalidResponse, name, detail)
        });
    }
    let text = String::from_utf8_lossy(body);
    // A load balancer responds in plain text or HTML.
    let message = match text.starts_with('{') {
        true => response_messages(body).join(", "),
        false => text.to_string(),
    };
    let known = MESSAGES.iter().find(|(part, _)| message.contains(part));
    let kind = match (known, status.as_u16()) {
        (Some((_, kind)), _) => *kind,
        // Policy denials are reported as a list ("1 error occurred: …"). The bare message indicates an unknown token.
        (None, 403) if message == "permission denied" && !text.contains("occurred:") => {
            ErrorKind::WrongCredentials
        }
        (None, 401) => ErrorKind::WrongCredentials,
        (None, 403) => ErrorKind::PermissionDenied,
        (None, 404) => ErrorKind::KeyNotFound,
        // 412 means that a replica is lagging. 472 and 473 mean that the node is a standby.
        (None, 408 | 412 | 429 | 472 | 473 | 500..) => ErrorKind::Unavailable,
        (None, _) => ErrorKind::InvalidResponse,
    };
    let detail = format!("{path} returned {}: {message}", status.as_u16());
    let detail = detail.trim_end_matches([':', ' ']);
    Err(KeyServiceError::new(kind, name, detail))
}
