//! Metadata services, credentials and signed requests for AWS, Google Cloud and Azure.
//!
//! No connection is opened until a caller sends a request, and errors never contain credentials.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod aws;
pub mod azure;
mod client;
mod credential_cache;
pub mod gcp;
mod oauth;
pub mod pkcs7;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use mintmark_runtime::environment::Environment;

pub use self::client::{CloudClient, Endpoint, excerpt};
pub use self::credential_cache::CredentialCache;
pub use self::oauth::JsonApi;

/// An error from a cloud API call. Each message is self-contained and includes the name of the service.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CloudError {
    /// The service is unreachable, overloaded, or returned an invalid response. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// No credentials were found, or the credential source rejected the request.
    #[error("{0}")]
    Credentials(String),
    /// The service rejected the request.
    #[error("{service} returned {code} (HTTP {status}): {message}")]
    Rejected {
        service: &'static str,
        status: u16,
        /// The service's error code, such as `AccessDenied`.
        code: String,
        message: String,
    },
}
