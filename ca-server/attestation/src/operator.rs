//! Verifies sign-ins of people and tools.
//!
//! Always: evidence becomes selectors, and nothing else: what they are good for, grants say. Limits come before
//! cryptography, and no secret reaches the log.
//!
//! Not here: the wire (`ca_server::api::sign_in`), and whether somebody may sign in at all, which `apply()` decides.

pub mod api_key;
pub mod nonce;
pub mod oidc;
pub mod provider;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::id_token::IdTokenError;
use mintmark_identity::selector::Selector;
use thiserror::Error;

use self::provider::ProviderError;

/// Why somebody has not shown who they are.
#[derive(Debug, Error)]
pub enum SignInError {
    /// The cluster has no identity provider.
    #[error("no identity provider is set up: people sign in here with API keys only")]
    NoProvider,
    /// The provider cannot be asked, or answers nonsense.
    #[error(transparent)]
    Provider(#[from] ProviderError),
    /// The ID token is not accepted.
    #[error("the ID token is not accepted")]
    Token(#[from] IdTokenError),
    /// The ID token was made for another key, or is used a second time.
    #[error("the ID token was not made for this key, or was used already")]
    TokenKeyMismatch,
    /// The provider agreed too long ago.
    #[error("the ID token was issued at {at}: a renewal needs a new one")]
    TokenTooOld {
        /// When it was made.
        at: Timestamp,
    },
    /// The ID token is somebody else's than the session.
    #[error("the ID token is of another person than the session")]
    SubjectMismatch,
    /// The provider names groups elsewhere.
    #[error(
        "the provider left out the claim {claim:?}, because the person is in too many groups: let it send the groups \
         that are assigned to this client only"
    )]
    GroupsNotInToken { claim: String },
    /// The API key is not one of this cluster's that is good.
    #[error("the API key does not exist, has ended or was revoked")]
    InvalidApiKey,
    /// There is no session to renew.
    #[error("the session is over")]
    SessionEnded,
}

impl SignInError {
    /// Whether the caller showed something wrong, which the log has to tell.
    #[must_use]
    pub const fn is_caller_fault(&self) -> bool {
        !matches!(
            self,
            Self::NoProvider | Self::Provider(_) | Self::SessionEnded
        )
    }
}

/// A selector of a sign-in. What cannot be one cannot be in a grant either, so nothing is lost without it.
fn selector(kind: &str, parts: &[&str]) -> Option<Selector> {
    Selector::new(kind, parts.join(":")).ok()
}
