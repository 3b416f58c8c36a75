//! Authenticates tools by API key.
//!
//! Secrets are only compared by hash. Unknown, expired and revoked keys all produce the same error. The rules for API
//! keys are in `mintmark_governance::api_key`.

use mintmark_governance::api_key::ApiKeySecret;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selectors;
use mintmark_state::{State, api_key_sign_in_selectors};

use super::SignInError;

/// Verifies a secret, and returns the key's selectors and the expiry of that secret.
///
/// # Errors
/// `SignInError::InvalidApiKey`.
pub fn verify(
    secret: &ApiKeySecret,
    state: &State,
    now: Timestamp,
) -> Result<(Selectors, Timestamp), SignInError> {
    let key = state
        .api_key(&secret.id)
        .ok_or(SignInError::InvalidApiKey)?;
    let sha256 = secret.sha256();
    let mut good = key.valid_secrets(now);
    let fits = good.find(|one| one.sha256 == sha256);
    let until = fits.ok_or(SignInError::InvalidApiKey)?.expires_at;
    Ok((api_key_sign_in_selectors(&secret.id), until))
}
