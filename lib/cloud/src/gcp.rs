//! Google Cloud: credentials, the metadata server, and the Compute Engine API.

pub mod compute;
mod credentials;
mod metadata;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use self::credentials::Credentials;
pub use self::metadata::{METADATA_ENDPOINT, MetadataServer};

/// The payload that the Mintmark agent sends to request a challenge. The SPIRE agent sends a token instead.
pub const CHALLENGE_REQUEST: &[u8] = b"mintmark-challenge-request-v1";

/// Returns the audience of a token that is bound to a challenge and to the agent's key.
#[must_use]
pub fn bound_audience(binding: &[u8; 32]) -> String {
    format!("mintmark-gcp-node-attestor-{}", hex::encode(binding))
}
