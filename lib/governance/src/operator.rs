//! Operators: the users and tools that have signed in.
//!
//! An [`Operator`] is identified by a random ID, never by a name. Sign-in is implemented in `ca-server`, and
//! permissions in `grant`.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
pub use mintmark_identity::random_id::OperatorId;
use mintmark_identity::selector::{Selector, Selectors};

use crate::grant::SPIFFE_SELECTOR_KIND;

/// Maximum number of selectors per sign-in. The limit is high because a user can belong to many groups.
pub const OPERATOR_SELECTORS_MAX: usize = 512;
/// The selector kind that uniquely identifies a user.
pub const PERSON_SELECTOR_KIND: &str = "oidc";
/// The prefix of that selector's value.
pub const PERSON_SELECTOR_PREFIX: &str = "sub:";
/// Selector that marks a silent sign-in, in which the provider reused an existing session instead of authenticating the
/// user.
pub const SILENT_SIGN_IN_SELECTOR: (&str, &str) = ("flow", "remembered");
/// How long after sign-in the session key can be used to approve critical actions.
pub const FRESH_SIGN_IN_AGE_MAX: Duration = Duration::from_mins(10);
/// Maximum length of a session.
pub const SESSION_LENGTH_MAX: Duration = Duration::from_hours(12);

/// A user or tool that has signed in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operator {
    /// The operator's ID, which is also the last segment of its SPIFFE ID.
    pub id: OperatorId,
    /// The selectors from the last sign-in.
    pub selectors: Selectors,
    /// Whether all access is denied until an admin reinstates the operator.
    pub suspended: bool,
    /// The time of the last sign-in.
    pub signed_in_at: Timestamp,
    /// When the session expires.
    pub session_until: Timestamp,
    /// SHA-256 of the session key. A user has only one session at a time, so selectors from one sign-in never apply to
    /// another. `None` for tools, which may have several concurrent sessions.
    pub session_key_sha256: Option<[u8; 32]>,
}

/// An error validating an operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OperatorError {
    /// The sign-in has too many selectors.
    #[error("sign-in shows {count} selectors; at most {OPERATOR_SELECTORS_MAX} are allowed")]
    TooManySelectors {
        /// Number of selectors.
        count: usize,
    },
    /// The sign-in has a selector that can only come from an SVID.
    #[error("sign-in shows {selector}, which only an SVID can show")]
    SpiffeSelector {
        /// The rejected selector.
        selector: Selector,
    },
    /// The session is too long, or expires before it starts.
    #[error("session must end after the sign-in, and within 12 hours")]
    InvalidSessionLength,
}

impl Operator {
    /// Validates the operator without consulting other state.
    ///
    /// # Errors
    /// The first violation found.
    pub fn validate(&self) -> Result<(), OperatorError> {
        let count = self.selectors.len();
        if count > OPERATOR_SELECTORS_MAX {
            return Err(OperatorError::TooManySelectors { count });
        }
        let of_svid = |selector: &&Selector| selector.kind() == SPIFFE_SELECTOR_KIND;
        if let Some(selector) = self.selectors.iter().find(of_svid) {
            let selector = selector.clone();
            return Err(OperatorError::SpiffeSelector { selector });
        }
        let latest = self.signed_in_at.saturating_add(SESSION_LENGTH_MAX);
        if self.session_until <= self.signed_in_at || self.session_until > latest {
            return Err(OperatorError::InvalidSessionLength);
        }
        Ok(())
    }

    /// Returns true if the key with this hash is valid for the current session's SVIDs.
    #[must_use]
    pub fn is_session_key(&self, key_sha256: Option<&[u8; 32]>) -> bool {
        self.session_key_sha256
            .as_ref()
            .is_none_or(|own| Some(own) == key_sha256)
    }

    /// Returns the selector that uniquely identifies the user.
    #[must_use]
    pub fn person_selector(&self) -> Option<&Selector> {
        let is_person = |one: &&Selector| {
            one.kind() == PERSON_SELECTOR_KIND && one.value().starts_with(PERSON_SELECTOR_PREFIX)
        };
        self.selectors.iter().find(is_person)
    }

    /// Returns true if the user recently authenticated with the provider. Silent sign-ins do not count.
    #[must_use]
    pub fn is_sign_in_fresh(&self, now: Timestamp) -> bool {
        let was_remembered = |one: &Selector| (one.kind(), one.value()) == SILENT_SIGN_IN_SELECTOR;
        now.since(self.signed_in_at) <= FRESH_SIGN_IN_AGE_MAX
            && !self.selectors.iter().any(was_remembered)
    }

    /// Returns true if the operator is not suspended and the session has not expired at `now`.
    #[must_use]
    pub fn is_active(&self, now: Timestamp) -> bool {
        !self.suspended && now < self.session_until
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_session_ends_within_twelve_hours() {
        let operator = |hours: i64, selector: &str| Operator {
            id: OperatorId::from_bytes([1; 16]),
            selectors: [selector.parse().unwrap()].into(),
            suspended: false,
            signed_in_at: Timestamp::from_unix_secs(0),
            session_until: Timestamp::from_unix_secs(hours * 3_600),
            session_key_sha256: None,
        };
        assert_eq!(operator(12, "oidc:group:a").validate(), Ok(()));
        for hours in [0, 13] {
            let refused = operator(hours, "oidc:group:a").validate();
            assert_eq!(refused, Err(OperatorError::InvalidSessionLength));
        }
        let forged = operator(1, "spiffe:id:spiffe://example.org/ops").validate();
        assert!(matches!(forged, Err(OperatorError::SpiffeSelector { .. })));
    }

    #[test]
    fn ids_are_hexadecimal_digits_in_one_spelling() {
        let id = OperatorId::from_bytes([0xab; 16]);
        assert_eq!(id.to_string(), "ab".repeat(16));
        assert_eq!(id.to_string().parse(), Ok(id));
        for wrong in [
            "",
            "ab",
            &"AB".repeat(16),
            &"zz".repeat(16),
            &"ab".repeat(17),
        ] {
            assert!(wrong.parse::<OperatorId>().is_err(), "{wrong}");
        }
    }
}
