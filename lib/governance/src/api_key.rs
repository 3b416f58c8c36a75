//! API keys, which tools use to sign in.
//!
//! An [`ApiKey`] stores only hashes of its secrets; the tool holds the [`ApiKeySecret`]. Every secret expires, and at
//! most two are valid at a time. A tool's permissions are defined in `grant`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::{Entropy, draw_bytes};
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::selector::{Selector, Selectors};
use sha2::{Digest as _, Sha256};

use crate::operator::OperatorId;

/// Maximum lifetime of a secret.
pub const SECRET_LIFETIME_MAX: Duration = Duration::from_hours(90 * 24);
/// Maximum number of valid secrets per key. Two allow the old and new secrets to overlap during rotation.
pub const SECRETS_MAX: usize = 2;
/// Maximum length of a label in bytes.
pub const LABEL_BYTES_MAX: usize = 128;
/// The kind of an API key's selector, `key:id:<id>`.
pub const API_KEY_SELECTOR_KIND: &str = "key";
/// A fixed prefix lets secret scanners detect leaked keys.
const PREFIX: &str = "mmk_";

/// An API key as stored by the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiKey {
    /// Identifies both the key and the operator that signs in with it.
    pub id: OperatorId,
    /// A description of the key's purpose.
    pub label: String,
    /// The secrets, oldest first.
    pub secrets: Vec<HashedSecret>,
}

/// The stored form of one secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashedSecret {
    /// SHA-256 of the secret.
    pub sha256: [u8; 32],
    /// When the secret was created.
    pub created_at: Timestamp,
    /// When the secret expires.
    pub expires_at: Timestamp,
}

/// An error validating or rotating an API key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ApiKeyError {
    /// The label is blank, too long or contains control characters.
    #[error("label must be text of 1 to {LABEL_BYTES_MAX} bytes")]
    InvalidLabel,
    /// A secret has already expired, or its lifetime is too long.
    #[error("key must end after now, and within 90 days")]
    InvalidLifetime,
    /// The key already has two valid secrets.
    #[error("two secrets of this key are good; the older one ends at {until}")]
    RotationInProgress {
        /// When the first of the two secrets expires, after which a new secret can be added.
        until: Timestamp,
    },
}

impl HashedSecret {
    /// Checks that a new secret expires after its creation and within the maximum lifetime.
    ///
    /// # Errors
    /// [`ApiKeyError::InvalidLifetime`].
    pub fn validate(&self) -> Result<(), ApiKeyError> {
        let latest = self.created_at.saturating_add(SECRET_LIFETIME_MAX);
        match self.expires_at > self.created_at && self.expires_at <= latest {
            true => Ok(()),
            false => Err(ApiKeyError::InvalidLifetime),
        }
    }
}

impl ApiKey {
    /// Validates the key without consulting other state.
    ///
    /// # Errors
    /// The first violation found.
    pub fn validate(&self) -> Result<(), ApiKeyError> {
        let is_text = !self.label.contains(char::is_control) && !self.label.trim().is_empty();
        if !is_text || self.label.len() > LABEL_BYTES_MAX {
            return Err(ApiKeyError::InvalidLabel);
        }
        self.secrets.iter().try_for_each(HashedSecret::validate)
    }

    /// Returns the secrets that are valid at `now`.
    pub fn valid_secrets(&self, now: Timestamp) -> impl Iterator<Item = &HashedSecret> {
        self.secrets
            .iter()
            .filter(move |secret| now < secret.expires_at)
    }

    /// Returns the latest expiry among the secrets that are valid at `now`.
    #[must_use]
    pub fn valid_until(&self, now: Timestamp) -> Option<Timestamp> {
        self.valid_secrets(now)
            .map(|secret| secret.expires_at)
            .max()
    }

    /// Adds a secret and caps the expiry of the existing ones at `old_secret_expires_at`.
    ///
    /// # Errors
    /// If the new secret is invalid, or the key already has two valid secrets.
    pub fn rotate(
        &mut self,
        new_secret: HashedSecret,
        old_secret_expires_at: Timestamp,
        now: Timestamp,
    ) -> Result<(), ApiKeyError> {
        new_secret.validate()?;
        let mut kept: Vec<HashedSecret> = self.valid_secrets(now).copied().collect();
        if kept.len() >= SECRETS_MAX {
            let ends = kept.iter().map(|secret| secret.expires_at).min();
            let until = ends.unwrap_or(now);
            return Err(ApiKeyError::RotationInProgress { until });
        }
        for old in &mut kept {
            old.expires_at = old.expires_at.min(old_secret_expires_at);
        }
        kept.retain(|old| now < old.expires_at);
        kept.push(new_secret);
        self.secrets = kept;
        Ok(())
    }
}

/// A plaintext secret in the form `mmk_<id>_<256 bits>`.
#[derive(Clone)]
pub struct ApiKeySecret {
    /// The key that it belongs to.
    pub id: OperatorId,
    secret: SecretBytes,
}

impl ApiKeySecret {
    /// Generates a random secret for this key.
    #[must_use]
    pub fn generate(id: OperatorId, entropy: &dyn Entropy) -> Self {
        let secret = SecretBytes::new(draw_bytes::<32>(entropy).to_vec());
        Self { id, secret }
    }

    /// Returns the hash that the cluster stores.
    #[must_use]
    pub fn sha256(&self) -> [u8; 32] {
        Sha256::digest(self.secret.expose()).into()
    }

    /// Returns the plaintext, which is shown to the user only once.
    #[must_use]
    pub fn expose(&self) -> String {
        format!("{PREFIX}{}_{}", self.id, hex::encode(self.secret.expose()))
    }
}

impl fmt::Debug for ApiKeySecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ApiKeySecret({PREFIX}{}_…)", self.id)
    }
}

/// The string is not an API key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not an API key: one begins with mmk_, and has 101 characters")]
pub struct ParseApiKeyError;

impl FromStr for ApiKeySecret {
    type Err = ParseApiKeyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split_once('_'));
        let (id, secret) = parts.ok_or(ParseApiKeyError)?;
        let mut bytes = [0; 32];
        hex::decode_to_slice(secret, &mut bytes).map_err(|_| ParseApiKeyError)?;
        Ok(Self {
            id: id.parse().map_err(|_| ParseApiKeyError)?,
            secret: SecretBytes::new(bytes.to_vec()),
        })
    }
}

/// Returns the selector of a sign-in with this key.
#[must_use]
pub fn api_key_selector(id: &OperatorId) -> Option<Selector> {
    Selector::new(API_KEY_SELECTOR_KIND, format!("id:{id}")).ok()
}

/// Returns the selector that is common to all API key sign-ins.
pub fn api_key_flow_selector() -> Option<Selector> {
    Selector::new("flow", "key").ok()
}

/// Returns all selectors produced by a sign-in with this key. The privilege model matches grants against the same set.
#[must_use]
pub fn api_key_sign_in_selectors(id: &OperatorId) -> Selectors {
    let own = api_key_selector(id).into_iter();
    own.chain(api_key_flow_selector()).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::entropy::SeededEntropy;

    use super::*;

    const DAY: i64 = 86_400;

    fn secret(from: i64, until: i64) -> HashedSecret {
        HashedSecret {
            sha256: [u8::try_from(from % 250).unwrap(); 32],
            created_at: Timestamp::from_unix_secs(from),
            expires_at: Timestamp::from_unix_secs(until),
        }
    }

    fn key() -> ApiKey {
        ApiKey {
            id: OperatorId::from_bytes([7; 16]),
            label: "deployments".to_owned(),
            secrets: vec![secret(0, 30 * DAY)],
        }
    }

    #[test]
    fn the_text_of_a_key_is_read_back_and_never_shown() {
        let entropy = SeededEntropy::new(1);
        let drawn = ApiKeySecret::generate(key().id, &entropy);
        let text = drawn.expose();
        assert_eq!((text.len(), text.matches('_').count()), (101, 2));
        let read: ApiKeySecret = text.parse().unwrap();
        assert_eq!((read.id, read.sha256()), (drawn.id, drawn.sha256()));
        assert!(!format!("{read:?}").contains(&text[40..]));
        for wrong in [
            "",
            "mmk_",
            "mmk_a_b",
            &text[1..],
            &text[..100],
            &format!("{text}0"),
        ] {
            assert!(wrong.parse::<ApiKeySecret>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn every_secret_ends_within_ninety_days() {
        assert_eq!(key().validate(), Ok(()));
        for until in [0, 91 * DAY] {
            let secrets = vec![secret(0, until)];
            let wrong = ApiKey { secrets, ..key() };
            assert_eq!(wrong.validate(), Err(ApiKeyError::InvalidLifetime));
        }
        let label = " ".to_owned();
        assert_eq!(
            ApiKey { label, ..key() }.validate(),
            Err(ApiKeyError::InvalidLabel)
        );
    }

    #[test]
    fn two_secrets_overlap_and_a_third_waits() {
        let at = Timestamp::from_unix_secs;
        let mut key = key();
        key.rotate(secret(DAY, 60 * DAY), at(2 * DAY), at(DAY))
            .unwrap();
        assert_eq!(key.valid_secrets(at(DAY)).count(), 2);
        let refused = key.rotate(secret(DAY, 61 * DAY), at(2 * DAY), at(DAY));
        assert_eq!(
            refused,
            Err(ApiKeyError::RotationInProgress { until: at(2 * DAY) })
        );
        // The old secret has expired, so there is room for another.
        let now = at(2 * DAY);
        assert_eq!(key.valid_secrets(now).count(), 1);
        key.rotate(secret(2 * DAY, 62 * DAY), now, now).unwrap();
        assert_eq!(key.valid_secrets(now).count(), 1);
        assert_eq!(key.valid_until(now), Some(at(62 * DAY)));
        assert_eq!(key.valid_until(at(62 * DAY)), None);
    }
}
