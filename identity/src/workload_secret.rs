//! Secrets that workloads get, such as passwords and API keys.
//!
//! Responsible for: [`WorkloadSecret`], what is known of a secret beside its value, and the rules for it.
//! Always holds: the name can stand in a vault record, a leaf of the audit log and a command line as it is.
//! Not here: values, which are sealed in the vault, and who may have them (`mintmark_state`).

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::Timestamp;
use crate::entry::EntryId;
use crate::scope::Scope;

/// The longest name in bytes.
pub const SECRET_NAME_MAX: usize = 64;
/// The largest value in bytes: every server holds all of them in memory, and each snapshot has them.
pub const SECRET_VALUE_MAX: usize = 16 * 1024;
/// The longest text that says whose a secret is.
pub const SECRET_OWNER_MAX: usize = 200;
/// Entries whose workloads get one secret.
pub const ENTRIES_PER_SECRET_MAX: usize = 1_000;

/// The name of a secret, unique in the trust domain. A clone shares the text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SecretName(Arc<str>);

/// The text cannot be the name of a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "name of a secret is 1 to 64 letters, digits, '.', '-' and '_', and begins with a letter or digit"
)]
pub struct SecretNameError;

impl SecretName {
    /// Checks `text` and takes it as a name.
    ///
    /// # Errors
    /// When the text is empty, too long, or holds another character.
    pub fn parse(text: &str) -> Result<Self, SecretNameError> {
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
        let begins = text.starts_with(|first: char| first.is_ascii_alphanumeric());
        if !begins || text.len() > SECRET_NAME_MAX || !text.bytes().all(is_allowed) {
            return Err(SecretNameError);
        }
        Ok(Self(text.into()))
    }

    /// The text of the name.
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

/// What is known of a secret beside its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkloadSecret {
    /// What workloads ask for it by.
    pub name: SecretName,
    /// Whoever has a role for all of this scope may manage the secret.
    pub scope: Scope,
    /// Who provides the next value: a team or an address.
    pub owner: String,
    /// How often the value is to be replaced; `None`: nobody is reminded.
    pub rotate_every: Option<Duration>,
    /// Rises with each value.
    pub version: u64,
    /// Since when it has this value.
    pub changed_at: Timestamp,
    /// Entries whose workloads get the value.
    pub entry_ids: BTreeSet<EntryId>,
}

/// The rule that a secret breaks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WorkloadSecretError {
    /// The owner cannot stand in one line.
    #[error("owner is one line of at most {SECRET_OWNER_MAX} bytes")]
    InvalidOwner,
}

impl WorkloadSecret {
    /// Checks every rule that does not need other state.
    ///
    /// # Errors
    /// The first rule that the secret breaks.
    pub fn validate(&self) -> Result<(), WorkloadSecretError> {
        if self.owner.len() > SECRET_OWNER_MAX || self.owner.contains(char::is_control) {
            return Err(WorkloadSecretError::InvalidOwner);
        }
        Ok(())
    }

    /// When the value should be replaced.
    #[must_use]
    pub fn rotation_due_at(&self) -> Option<Timestamp> {
        self.rotate_every
            .map(|period| self.changed_at.saturating_add(period))
    }
}

/// The vault record with one value of a secret. Vault records are bound to their names, so no value can stand in for
/// another one, or for another version.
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
