//! Verifies the sign-ins of users and tools.
//!
//! Signing in produces only selectors, and grants determine the resulting permissions. Limits are checked before any
//! cryptographic operation, and secrets are never logged. The RPCs are in `ca_server_api::services::sign_in`, and `apply()`
//! decides whether the operator is allowed to sign in.

pub mod api_key;
pub mod nonce;
pub mod oidc;
pub mod provider;

use mintmark_governance::id_token::IdTokenError;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selector;
use thiserror::Error;

use self::provider::ProviderError;

/// A sign-in failure.
#[derive(Debug, Error)]
pub enum SignInError {
    /// The cluster has no identity provider.
    #[error("no identity provider is configured: this cluster accepts only API keys for sign-in")]
    NoProvider,
    /// The provider is unreachable or returned an invalid response.
    #[error(transparent)]
    Provider(#[from] ProviderError),
    #[error("the ID token was rejected")]
    Token(#[from] IdTokenError),
    /// The ID token is bound to another key, or is being replayed.
    #[error("the ID token is not bound to this key, or has already been used")]
    TokenKeyMismatch,
    /// The ID token is too old for a renewal.
    #[error("the ID token was issued at {at}: renewal requires a new token")]
    TokenTooOld {
        /// When the token was issued.
        at: Timestamp,
    },
    /// The ID token's subject is not the session's user.
    #[error("the ID token and the session belong to different users")]
    SubjectMismatch,
    /// The provider sent the groups as a distributed claim.
    #[error(
        "the identity provider omitted the claim {claim:?} because the user is in too many groups: configure it \
         to send only the groups assigned to this client"
    )]
    GroupsNotInToken { claim: String },
    /// The API key is unknown, expired or revoked.
    #[error("the API key does not exist, has expired or was revoked")]
    InvalidApiKey,
    /// There is no session to renew.
    #[error("the session has ended")]
    SessionEnded,
}

impl SignInError {
    /// Returns true if the caller presented invalid credentials. These failures must be logged.
    #[must_use]
    pub const fn is_caller_fault(&self) -> bool {
        !matches!(
            self,
            Self::NoProvider | Self::Provider(_) | Self::SessionEnded
        )
    }
}

/// Builds a sign-in selector. An invalid selector can safely be dropped, because it cannot appear in any grant.
fn selector(kind: &str, parts: &[&str]) -> Option<Selector> {
    Selector::new(kind, parts.join(":")).ok()
}
