//! Operators: people and tools that signed in.
//!
//! Responsible for: [`Operator`], its id, and the rules that one must keep.
//! Always holds: an operator is named by random digits, never by a name.
//! Not here: how somebody signs in (`ca-server`), and what an operator may do (`grant`).

use std::time::Duration;

use crate::clock::Timestamp;
use crate::grant::SPIFFE_SELECTOR_KIND;
pub use crate::random_id::OperatorId;
use crate::selector::{Selector, Selectors};

/// The most selectors that a sign-in may show: a person is in many groups.
pub const OPERATOR_SELECTORS_MAX: usize = 512;
/// The kind of the selector that tells a person from all others.
pub const PERSON_SELECTOR_KIND: &str = "oidc";
/// How its value begins.
pub const PERSON_SELECTOR_PREFIX: &str = "sub:";
/// What a sign-in shows for which the provider did not ask who sits there, because it remembered.
pub const SILENT_SIGN_IN_SELECTOR: (&str, &str) = ("flow", "remembered");
/// So long after a sign-in its key approves critical actions.
pub const FRESH_SIGN_IN_AGE_MAX: Duration = Duration::from_mins(10);
/// The longest time between a sign-in and the next.
pub const SESSION_LENGTH_MAX: Duration = Duration::from_hours(12);

/// Somebody who signed in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operator {
    /// Names the operator, as the last segment of the SPIFFE ID does.
    pub id: OperatorId,
    /// What the last sign-in showed.
    pub selectors: Selectors,
    /// Whether nothing is granted until an admin lets the operator back in.
    pub suspended: bool,
    /// When the last sign-in was.
    pub signed_in_at: Timestamp,
    /// When the next one is due.
    pub session_until: Timestamp,
    /// SHA-256 of the key that the session is for. A person has one session at a time, so that what one sign-in showed
    /// says nothing of another. A tool may have several: `None`.
    pub session_key_sha256: Option<[u8; 32]>,
}

/// The rule that an operator breaks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OperatorError {
    /// More selectors than a sign-in may show.
    #[error("sign-in shows {count} selectors; at most {OPERATOR_SELECTORS_MAX} are allowed")]
    TooManySelectors {
        /// Number of selectors.
        count: usize,
    },
    /// A selector that only an SVID can show.
    #[error("sign-in shows {selector}, which only an SVID can show")]
    SpiffeSelector {
        /// The one that is not allowed.
        selector: Selector,
    },
    /// The session is too long, or ends before it begins.
    #[error("session must end after the sign-in, and within 12 hours")]
    InvalidSessionLength,
}

impl Operator {
    /// Checks every rule that does not need other state.
    ///
    /// # Errors
    /// The first rule that the operator breaks.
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

    /// Whether an SVID for the key with this hash is one of the session.
    #[must_use]
    pub fn is_session_key(&self, key_sha256: Option<&[u8; 32]>) -> bool {
        self.session_key_sha256
            .as_ref()
            .is_none_or(|own| Some(own) == key_sha256)
    }

    /// What tells a person from all others, whatever else a sign-in shows.
    #[must_use]
    pub fn person_selector(&self) -> Option<&Selector> {
        let is_person = |one: &&Selector| {
            one.kind() == PERSON_SELECTOR_KIND && one.value().starts_with(PERSON_SELECTOR_PREFIX)
        };
        self.selectors.iter().find(is_person)
    }

    /// Whether the person showed the provider a moment ago who they are.
    #[must_use]
    pub fn is_sign_in_fresh(&self, now: Timestamp) -> bool {
        let was_remembered = |one: &Selector| (one.kind(), one.value()) == SILENT_SIGN_IN_SELECTOR;
        now.since(self.signed_in_at) <= FRESH_SIGN_IN_AGE_MAX
            && !self.selectors.iter().any(was_remembered)
    }

    /// Whether the operator may do anything at `now`.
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
