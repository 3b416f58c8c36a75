//! Metadata of the secrets that are delivered to workloads, such as passwords and API keys.
//!
//! [`WorkloadSecret`] names can be used in vault records, audit events and command lines without escaping. Values are
//! sealed in the vault, and `mintmark_state` controls access to them.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::EntryId;
use mintmark_identity::scope::Scope;

/// Maximum length of a name in bytes.
pub const SECRET_NAME_MAX: usize = 64;
/// Maximum size of a value in bytes. Every server keeps all values in memory, and every snapshot includes them.
pub const SECRET_VALUE_MAX: usize = 16 * 1024;
/// Maximum length of the owner in bytes.
pub const SECRET_OWNER_MAX: usize = 200;
/// Maximum number of entries per secret.
pub const ENTRIES_PER_SECRET_MAX: usize = 1_000;

/// The name of a secret, unique in the trust domain. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SecretName(Arc<str>);

/// The string is not a valid secret name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "name of a secret is 1 to 64 letters, digits, '.', '-' and '_', and begins with a letter or digit"
)]
pub struct SecretNameError;

impl SecretName {
    /// Parses a secret name.
    ///
    /// # Errors
    /// Fails if `text` is empty, is too long or contains a disallowed character.
    pub fn parse(text: &str) -> Result<Self, SecretNameError> {
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
        let begins = text.starts_with(|first: char| first.is_ascii_alphanumeric());
        if !begins || text.len() > SECRET_NAME_MAX || !text.bytes().all(is_allowed) {
            return Err(SecretNameError);
        }
        Ok(Self(text.into()))
    }

    /// Returns the name as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for SecretName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for SecretName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

impl FromStr for SecretName {
    type Err = SecretNameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text)
    }
}

/// The metadata of a secret, without its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkloadSecret {
    /// The name by which workloads request it.
    pub name: SecretName,
    /// Managing the secret requires a role that covers this whole scope.
    pub scope: Scope,
    /// The team or contact that is responsible for rotating the value.
    pub owner: String,
    /// How often the value should be rotated; `None` disables reminders.
    pub rotate_every: Option<Duration>,
    /// Increases with every new value.
    pub version: u64,
    /// When the value last changed.
    pub changed_at: Timestamp,
    /// The entries whose workloads receive the value.
    pub entry_ids: BTreeSet<EntryId>,
}

/// An error validating a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WorkloadSecretError {
    /// The owner is too long or contains control characters.
    #[error("owner is one line of at most {SECRET_OWNER_MAX} bytes")]
    InvalidOwner,
}

impl WorkloadSecret {
    /// Validates the secret without consulting other state.
    ///
    /// # Errors
    /// The first violation found.
    pub fn validate(&self) -> Result<(), WorkloadSecretError> {
        if self.owner.len() > SECRET_OWNER_MAX || self.owner.contains(char::is_control) {
            return Err(WorkloadSecretError::InvalidOwner);
        }
        Ok(())
    }

    /// Returns when the value is due for rotation.
    #[must_use]
    pub fn rotation_due_at(&self) -> Option<Timestamp> {
        self.rotate_every
            .map(|period| self.changed_at.saturating_add(period))
    }
}

/// Returns the vault record name for a version of a secret. Records are bound to their names, so a value cannot be
/// swapped with that of another secret or version.
#[must_use]
pub fn secret_vault_record_name(name: &SecretName, version: u64) -> String {
    format!("secret/{name}/{version}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_name_is_short_and_plain() {
        let longest = "x".repeat(SECRET_NAME_MAX);
        for good in ["a", "DB.password-2_old", "9", &longest] {
            assert_eq!(SecretName::parse(good).unwrap().as_str(), good);
        }
        let too_long = "x".repeat(SECRET_NAME_MAX + 1);
        for bad in ["", "a/b", "a b", "-a", ".a", "é", "a:b", "a\n", &too_long] {
            assert_eq!(SecretName::parse(bad), Err(SecretNameError), "{bad:?}");
        }
    }

    #[test]
    fn a_secret_is_due_a_period_after_its_last_value() {
        let mut secret = WorkloadSecret {
            name: "db".parse().unwrap(),
            scope: Scope::whole_trust_domain(),
            owner: "team payments".to_owned(),
            rotate_every: None,
            version: 1,
            changed_at: Timestamp::from_unix_secs(100),
            entry_ids: BTreeSet::new(),
        };
        assert_eq!(
            (secret.validate(), secret.rotation_due_at()),
            (Ok(()), None)
        );
        secret.rotate_every = Some(Duration::from_secs(60));
        assert_eq!(
            secret.rotation_due_at(),
            Some(Timestamp::from_unix_secs(160))
        );
        secret.owner = "two\nlines".to_owned();
        assert_eq!(secret.validate(), Err(WorkloadSecretError::InvalidOwner));
    }
}
