//! Grants, which assign roles to operators.
//!
//! A [`Grant`] has one or more selectors, and a caller must match all of them. Callers are identified only by selectors
//! derived from a sign-in or an SVID. Grants are stored and looked up in `ca-server/state`.

use std::str::FromStr;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::random_id;
use mintmark_identity::scope::Scope;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;

use crate::role::OperatorRole;

/// Maximum number of selectors per grant.
pub const GRANT_SELECTORS_MAX: usize = 16;
/// Maximum length of the basis in bytes.
pub const GRANT_BASIS_BYTES_MAX: usize = 256;
/// The selector type for SVID holders, as in `spiffe:id:spiffe://example.org/ci`.
pub const SPIFFE_SELECTOR_KIND: &str = "spiffe";
const SPIFFE_VALUE_PREFIX: &str = "id:";

random_id! {
    /// The ID of a grant: 128 random bits, written as 32 hexadecimal digits.
    GrantId, "a grant's id has 32 hexadecimal digits in lower case"
}

/// A role assignment with a scope and an optional time limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The ID of the grant.
    pub id: GrantId,
    /// The selectors that a caller must match, all of which are required.
    pub who: Selectors,
    /// The granted role.
    pub role: OperatorRole,
    /// Where it applies.
    pub scope: Scope,
    /// When the grant expires, or `None` if it has no expiry.
    pub until: Option<Timestamp>,
    /// When the grant lapses unless it is confirmed in a review.
    pub review_by: Option<Timestamp>,
    /// The justification, such as a ticket number.
    pub basis: String,
    /// When it was created.
    pub created_at: Timestamp,
}

/// An error validating a grant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GrantError {
    /// The grant has no selector, so it would match every caller.
    #[error("grant names no selector; at least one is needed")]
    NoSelector,
    /// The grant has too many selectors.
    #[error("grant has {count} selectors; at most {GRANT_SELECTORS_MAX} are allowed")]
    TooManySelectors {
        /// Number of selectors.
        count: usize,
    },
    /// A `spiffe` selector does not contain the SPIFFE ID of an operator or a workload.
    #[error(
        "selector {selector} must be spiffe:id: with the SPIFFE ID of a workload or an operator"
    )]
    InvalidSpiffeSelector {
        /// The rejected selector.
        selector: Selector,
    },
    /// The role allows reading or revoking across the whole trust domain, so it cannot have a narrower scope.
    #[error("role {role} applies everywhere; its scope must be /")]
    RoleRequiresRootScope {
        /// The role that applies everywhere.
        role: OperatorRole,
    },
    /// The basis is too long or contains control characters.
    #[error("basis must be text of at most {GRANT_BASIS_BYTES_MAX} bytes")]
    InvalidBasis,
}

impl Grant {
    /// Validates the grant without consulting other state.
    ///
    /// # Errors
    /// The first violation found.
    pub fn validate(&self) -> Result<(), GrantError> {
        let count = self.who.len();
        if count == 0 {
            return Err(GrantError::NoSelector);
        }
        if count > GRANT_SELECTORS_MAX {
            return Err(GrantError::TooManySelectors { count });
        }
        let is_wrong = |selector: &&Selector| {
            selector.kind() == SPIFFE_SELECTOR_KIND
                && named(selector).is_none_or(|id| !id.has_path() || id.is_reserved())
        };
        if let Some(selector) = self.who.iter().find(is_wrong) {
            let selector = selector.clone();
            return Err(GrantError::InvalidSpiffeSelector { selector });
        }
        if !self.role.can_be_scoped() && !self.scope.is_whole_trust_domain() {
            return Err(GrantError::RoleRequiresRootScope { role: self.role });
        }
        if self.basis.len() > GRANT_BASIS_BYTES_MAX || self.basis.contains(char::is_control) {
            return Err(GrantError::InvalidBasis);
        }
        Ok(())
    }

    /// Returns true if the grant is in effect at `now`: it has not expired, and no review is overdue.
    #[must_use]
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.end().is_none_or(|end| now < end)
    }

    /// Returns true if this grant lasts at least as long as `other`.
    #[must_use]
    pub fn outlasts(&self, other: &Self) -> bool {
        match (self.end(), other.end()) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(own), Some(others)) => own >= others,
        }
    }

    /// Returns true if this grant expires no later than `other`, assuming that both are confirmed at every review.
    #[must_use]
    pub fn ends_no_later_than(&self, other: &Self) -> bool {
        let keeps_limit = |limit: Timestamp| self.until.is_some_and(|own| own <= limit);
        other.outlasts(self) && other.until.is_none_or(keeps_limit)
    }

    fn end(&self) -> Option<Timestamp> {
        self.until.into_iter().chain(self.review_by).min()
    }

    /// Returns true if a caller with these selectors holds the grant.
    #[must_use]
    pub fn is_held_by(&self, caller_selectors: &Selectors) -> bool {
        !self.who.is_empty() && self.who.is_subset(caller_selectors)
    }

    /// Returns the SPIFFE IDs in the grant's selectors.
    pub fn holder_spiffe_ids(&self) -> impl Iterator<Item = SpiffeId> {
        self.who.iter().filter_map(named)
    }
}

/// Returns the selector for the holder of an SVID with this ID, or `None` if the ID is too long for a selector.
#[must_use]
pub fn spiffe_id_selector(id: &SpiffeId) -> Option<Selector> {
    Selector::new(SPIFFE_SELECTOR_KIND, format!("{SPIFFE_VALUE_PREFIX}{id}")).ok()
}

/// Extracts the SPIFFE ID from a `spiffe:id:` selector.
fn named(selector: &Selector) -> Option<SpiffeId> {
    if selector.kind() != SPIFFE_SELECTOR_KIND {
        return None;
    }
    let id = selector.value().strip_prefix(SPIFFE_VALUE_PREFIX)?;
    SpiffeId::from_str(id).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn grant(who: &[&str], role: OperatorRole, scope: &str) -> Grant {
        Grant {
            id: GrantId::from_bytes([7; 16]),
            who: who.iter().map(|one| one.parse().unwrap()).collect(),
            role,
            scope: scope.parse().unwrap(),
            until: None,
            review_by: None,
            basis: String::new(),
            created_at: Timestamp::UNIX_EPOCH,
        }
    }

    #[test]
    fn a_grant_must_name_somebody() {
        assert_eq!(
            grant(&[], OperatorRole::Tenant, "/acme").validate(),
            Err(GrantError::NoSelector)
        );
        let leads = grant(&["oidc:group:acme-leads"], OperatorRole::Tenant, "/acme");
        assert_eq!(leads.validate(), Ok(()));
        for wrong in [
            "spiffe:id:example.org/ci",
            "spiffe:spiffe://example.org/ci",
            "spiffe:id:spiffe://example.org",
            "spiffe:id:spiffe://example.org/spire/agent/a/b",
        ] {
            let found = grant(&[wrong], OperatorRole::Tenant, "/acme").validate();
            assert!(
                matches!(found, Err(GrantError::InvalidSpiffeSelector { .. })),
                "{wrong}"
            );
        }
    }

    #[test]
    fn only_tenants_and_developers_have_a_part() {
        for role in OperatorRole::ALL {
            let part = grant(&["key:id:1"], role, "/acme").validate();
            assert_eq!(part.is_ok(), role.can_be_scoped(), "{role}");
            assert_eq!(grant(&["key:id:1"], role, "/").validate(), Ok(()));
        }
    }

    #[test]
    fn all_selectors_must_be_shown() {
        let both = grant(
            &["oidc:group:a", "factor:webauthn"],
            OperatorRole::Tenant,
            "/acme",
        );
        let caller_selectors =
            |texts: &[&str]| texts.iter().map(|one| one.parse().unwrap()).collect();
        assert!(both.is_held_by(&caller_selectors(&[
            "factor:webauthn",
            "oidc:group:a",
            "x:y"
        ])));
        assert!(!both.is_held_by(&caller_selectors(&["oidc:group:a"])));
        assert!(!grant(&[], OperatorRole::Admin, "/").is_held_by(&caller_selectors(&["x:y"])));
    }

    #[test]
    fn a_grant_ends_at_its_end_or_at_an_overdue_review() {
        let at = Timestamp::from_unix_secs;
        let mut grant = grant(&["key:id:1"], OperatorRole::Auditor, "/");
        assert!(grant.is_live(at(1_000)));
        grant.until = Some(at(10));
        assert!(grant.is_live(at(9)) && !grant.is_live(at(10)));
        grant.review_by = Some(at(5));
        assert!(grant.is_live(at(4)) && !grant.is_live(at(5)));
    }
}
