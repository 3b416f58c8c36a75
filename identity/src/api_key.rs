//! API keys: what tools sign in with.
//!
//! Responsible for: [`ApiKey`], the rules that one must keep, and [`ApiKeySecret`], the text that a tool has.
//! Always holds: a key knows only hashes of its secrets; each secret has an end, and no more than two are good at a time.
//! Not here: what a tool may do (`grant`), and giving it an SVID (`ca-server`).

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use sha2::{Digest as _, Sha256};

use crate::clock::Timestamp;
use crate::entropy::{Entropy, draw_bytes};
use crate::operator::OperatorId;
use crate::secret::SecretBytes;

/// The longest life of a secret.
pub const SECRET_LIFETIME_MAX: Duration = Duration::from_hours(90 * 24);
/// Secrets of one key that are good at a time: the new one, and the one that it replaces.
pub const SECRETS_MAX: usize = 2;
/// The longest label in bytes.
pub const LABEL_BYTES_MAX: usize = 128;
/// The kind of the selector that a key shows: `key:id:` and its id.
pub const API_KEY_SELECTOR_KIND: &str = "key";
/// What the text of a key begins with, so that scanners for secrets find it.
const PREFIX: &str = "mmk_";

/// A key, as the cluster knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiKey {
    /// Names the key, and the operator that signs in with it.
    pub id: OperatorId,
    /// What it is for, in words.
    pub label: String,
    /// The secrets, the oldest first.
    pub secrets: Vec<HashedSecret>,
}

/// One secret of a key, as the cluster knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashedSecret {
    /// SHA-256 of the secret.
    pub sha256: [u8; 32],
    /// When it was made.
    pub created_at: Timestamp,
    /// When it ends.
    pub expires_at: Timestamp,
}

/// The rule that a key breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ApiKeyError {
    /// The label is too long, or not text.
    #[error("label must be text of 1 to {LABEL_BYTES_MAX} bytes")]
    InvalidLabel,
    /// A secret ends too late, or has ended already.
    #[error("key must end after now, and within 90 days")]
    InvalidLifetime,
    /// Both secrets are good still.
    #[error("two secrets of this key are good; the older one ends at {until}")]
    RotationInProgress {
        /// When there is room for another.
        until: Timestamp,
    },
}

impl HashedSecret {
    /// Checks that a new secret has an end, and a near one.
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
    /// Checks every rule that does not need other state.
    ///
    /// # Errors
    /// The first rule that the key breaks.
    pub fn validate(&self) -> Result<(), ApiKeyError> {
        let is_text = !self.label.contains(char::is_control) && !self.label.trim().is_empty();
        if !is_text || self.label.len() > LABEL_BYTES_MAX {
            return Err(ApiKeyError::InvalidLabel);
        }
        self.secrets.iter().try_for_each(HashedSecret::validate)
    }

    /// The secrets that open something at `now`.
    pub fn valid_secrets(&self, now: Timestamp) -> impl Iterator<Item = &HashedSecret> {
        self.secrets
            .iter()
            .filter(move |secret| now < secret.expires_at)
    }

    /// When the last secret ends, if one is good at `now`.
    #[must_use]
    pub fn valid_until(&self, now: Timestamp) -> Option<Timestamp> {
        self.valid_secrets(now)
            .map(|secret| secret.expires_at)
            .max()
    }

    /// Adds a secret. Those before it end at `old_secret_expires_at` at the latest.
    ///
    /// # Errors
    /// When there is no room for it, or it breaks a rule.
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

/// A secret as a tool has it: `mmk_<id>_<256 bits>`.
#[derive(Clone)]
pub struct ApiKeySecret {
    /// The key that it belongs to.
    pub id: OperatorId,
    secret: SecretBytes,
}

impl ApiKeySecret {
    /// Draws a secret for this key.
    #[must_use]
    pub fn generate(id: OperatorId, entropy: &dyn Entropy) -> Self {
        let secret = SecretBytes::new(draw_bytes::<32>(entropy).to_vec());
        Self { id, secret }
    }

    /// What the cluster keeps of it.
    #[must_use]
    pub fn sha256(&self) -> [u8; 32] {
        Sha256::digest(self.secret.expose()).into()
    }

    /// The text to hand out, once.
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

/// The text is not an API key.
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::entropy::SeededEntropy;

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
        // The old secret has ended, so there is room for another.
        let now = at(2 * DAY);
        assert_eq!(key.valid_secrets(now).count(), 1);
        key.rotate(secret(2 * DAY, 62 * DAY), now, now).unwrap();
        assert_eq!(key.valid_secrets(now).count(), 1);
        assert_eq!(key.valid_until(now), Some(at(62 * DAY)));
        assert_eq!(key.valid_until(at(62 * DAY)), None);
    }
}
