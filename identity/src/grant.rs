//! Grants: who has which role, where, and until when.
//!
//! Responsible for: [`Grant`], its id, and the rules that one must keep.
//! Always holds: a grant names at least one selector, and all of them must be shown; nobody is named in it but by
//! what a sign-in or an SVID shows.
//! Not here: storing grants, and finding those of a caller (`ca-server/state`).

use std::str::FromStr;

use crate::clock::Timestamp;
use crate::random_id::random_id;
use crate::role::OperatorRole;
use crate::scope::Scope;
use crate::selector::{Selector, Selectors};
use crate::spiffe_id::SpiffeId;

/// The most selectors of one grant.
pub const GRANT_SELECTORS_MAX: usize = 16;
/// The longest basis in bytes.
pub const GRANT_BASIS_BYTES_MAX: usize = 256;
/// The kind of the selector that an SVID shows: `spiffe:id:spiffe://example.org/ci`.
pub const SPIFFE_SELECTOR_KIND: &str = "spiffe";
const SPIFFE_VALUE_PREFIX: &str = "id:";

random_id! {
    /// The id of a grant: 128 random bits, written as 32 hexadecimal digits.
    GrantId, "a grant's id has 32 hexadecimal digits in lower case"
}

/// Who has which role, where, and until when.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// Names the grant.
    pub id: GrantId,
    /// What has to be shown, all of it.
    pub who: Selectors,
    /// What it allows.
    pub role: OperatorRole,
    /// Where it applies.
    pub scope: Scope,
    /// When it ends; `None` if it never does.
    pub until: Option<Timestamp>,
    /// When it lapses unless somebody has confirmed it.
    pub review_by: Option<Timestamp>,
    /// Why it was given, such as the number of a ticket.
    pub basis: String,
    /// When it was made.
    pub created_at: Timestamp,
}

/// The rule that a grant breaks.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GrantError {
    /// Anybody would have it.
    #[error("grant names no selector; at least one is needed")]
    NoSelector,
    /// More selectors than a grant may have.
    #[error("grant has {count} selectors; at most {GRANT_SELECTORS_MAX} are allowed")]
    TooManySelectors {
        /// Number of selectors.
        count: usize,
    },
    /// A selector of the kind `spiffe` that names no SVID of an operator or a workload.
    #[error(
        "selector {selector} must be spiffe:id: with the SPIFFE ID of a workload or an operator"
    )]
    InvalidSpiffeSelector {
        /// What was given instead.
        selector: Selector,
    },
    /// The role sees or takes from everybody, so a part of the trust domain cannot hold it.
    #[error("role {role} applies everywhere; its scope must be /")]
    RoleRequiresRootScope {
        /// The role that applies everywhere.
        role: OperatorRole,
    },
    /// The basis is too long, or not text.
    #[error("basis must be text of at most {GRANT_BASIS_BYTES_MAX} bytes")]
    InvalidBasis,
}

impl Grant {
    /// Checks every rule that does not need other state.
    ///
    /// # Errors
    /// The first rule that the grant breaks.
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

    /// Whether it gives anything at `now`: it has not ended, and no review is overdue.
    #[must_use]
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.end().is_none_or(|end| now < end)
    }

    /// Whether it lasts at least as long as another one.
    #[must_use]
    pub fn outlasts(&self, other: &Self) -> bool {
        match (self.end(), other.end()) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(own), Some(others)) => own >= others,
        }
    }

    /// Whether it gives no more time than another one, even if all reviews confirm both.
    #[must_use]
    pub fn ends_no_later_than(&self, other: &Self) -> bool {
        let keeps_limit = |limit: Timestamp| self.until.is_some_and(|own| own <= limit);
        other.outlasts(self) && other.until.is_none_or(keeps_limit)
    }

    fn end(&self) -> Option<Timestamp> {
        self.until.into_iter().chain(self.review_by).min()
    }

    /// Whether somebody who shows this has it.
    #[must_use]
    pub fn is_held_by(&self, caller_selectors: &Selectors) -> bool {
        !self.who.is_empty() && self.who.is_subset(caller_selectors)
    }

    /// The SPIFFE IDs that it names.
    pub fn holder_spiffe_ids(&self) -> impl Iterator<Item = SpiffeId> {
        self.who.iter().filter_map(named)
    }
}

/// The selector that the holder of an SVID with this ID shows. None if the ID is too long for one.
#[must_use]
pub fn spiffe_id_selector(id: &SpiffeId) -> Option<Selector> {
    Selector::new(SPIFFE_SELECTOR_KIND, format!("{SPIFFE_VALUE_PREFIX}{id}")).ok()
}

/// The SPIFFE ID that a selector names.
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
