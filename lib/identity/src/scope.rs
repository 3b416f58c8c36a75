//! Scopes, which limit a role to part of a trust domain.
//!
//! A [`Scope`] is a prefix of SPIFFE ID paths that matches whole segments, with no decoding, case folding or
//! normalisation. `/acme` contains `/acme` and `/acme/db`, but not `/acme2` or `/Acme`.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::spiffe_id::{SpiffeId, SpiffeIdError, check_path};

/// Maximum length of a scope in bytes. Scopes are recorded in audit events.
pub const SCOPE_BYTES_MAX: usize = 255;

/// A prefix of SPIFFE ID paths that matches whole segments. `/` contains every path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scope(Arc<str>);

/// An error parsing a scope.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ScopeError {
    /// The text is empty.
    #[error("scope is empty; write / for everything")]
    Empty,
    /// It is too long.
    #[error("scope has {length} bytes; at most {SCOPE_BYTES_MAX} are allowed")]
    TooLong {
        /// In bytes.
        length: usize,
    },
    /// It is not a valid SPIFFE ID path.
    #[error(transparent)]
    Path(#[from] SpiffeIdError),
    /// The scope is under a path that is reserved for servers, agents and operators.
    #[error("/spire and /mintmark belong to servers, agents and operators")]
    Reserved,
}

impl Scope {
    /// Returns the root scope, `/`.
    #[must_use]
    pub fn whole_trust_domain() -> Self {
        Self(Arc::from("/"))
    }

    /// Parses `/` or a path such as `/acme/web`.
    ///
    /// # Errors
    /// If `text` is not a valid scope.
    pub fn parse(text: &str) -> Result<Self, ScopeError> {
        if text.is_empty() {
            return Err(ScopeError::Empty);
        }
        if text.len() > SCOPE_BYTES_MAX {
            let length = text.len();
            return Err(ScopeError::TooLong { length });
        }
        if text == "/" {
            return Ok(Self::whole_trust_domain());
        }
        check_path(text)?;
        if matches!(text.split('/').nth(1), Some("spire" | "mintmark")) {
            return Err(ScopeError::Reserved);
        }
        Ok(Self(Arc::from(text)))
    }

    /// Returns the scope as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns true for the root scope.
    #[must_use]
    pub fn is_whole_trust_domain(&self) -> bool {
        &*self.0 == "/"
    }

    /// Returns true if the identity is in this scope.
    #[must_use]
    pub fn contains_id(&self, id: &SpiffeId) -> bool {
        self.holds_path(id.path())
    }

    /// Returns true if `other` is entirely within this scope.
    #[must_use]
    pub fn contains_scope(&self, other: &Self) -> bool {
        self.is_whole_trust_domain()
            || (!other.is_whole_trust_domain() && self.holds_path(&other.0))
    }

    fn holds_path(&self, path: &str) -> bool {
        self.is_whole_trust_domain()
            || path
                .strip_prefix(&*self.0)
                .is_some_and(|below| below.is_empty() || below.starts_with('/'))
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for Scope {
    type Err = ScopeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use proptest::prelude::*;

    use super::*;

    fn scope(text: &str) -> Scope {
        Scope::parse(text).unwrap()
    }

    fn id(path: &str) -> SpiffeId {
        SpiffeId::parse(&format!("spiffe://example.org{path}")).unwrap()
    }

    #[test]
    fn a_scope_ends_at_a_whole_segment() {
        let acme = scope("/acme");
        for inside in ["/acme", "/acme/db", "/acme/db/replica"] {
            assert!(acme.contains_id(&id(inside)), "{inside}");
        }
        for outside in ["", "/acme2", "/acme-2/db", "/Acme", "/ac", "/x/acme"] {
            assert!(!acme.contains_id(&id(outside)), "{outside}");
            assert!(
                Scope::whole_trust_domain().contains_id(&id(outside)),
                "{outside}"
            );
        }
    }

    #[test]
    fn only_the_spelling_of_a_path_is_a_scope() {
        for wrong in [
            "",
            "acme",
            "/acme/",
            "//",
            "/acme//db",
            "/a%2fb",
            "/.",
            "/acme/..",
            "/a b",
            "/a*",
            "/spire",
            "/spire/agent",
            "/mintmark/operator",
            "/mintmark",
        ] {
            assert!(Scope::parse(wrong).is_err(), "{wrong:?}");
        }
        assert!(Scope::parse(&format!("/{}", "a".repeat(SCOPE_BYTES_MAX))).is_err());
        assert!(Scope::parse("/spire2").is_ok());
    }

    /// Generates similar-looking segments, and some that are invalid in a path.
    fn segment() -> impl Strategy<Value = String> {
        prop::sample::select(vec![
            "acme", "Acme", "acme2", "acm", "e", "", "%61cme", "acme%2f", ".", "..", "a-b",
        ])
        .prop_map(str::to_owned)
    }

    fn path() -> impl Strategy<Value = String> {
        let segments = prop::collection::vec(segment(), 0..4);
        segments.prop_map(|segments| segments.iter().map(|one| format!("/{one}")).collect())
    }

    proptest! {
        #[test]
        fn a_scope_holds_an_id_exactly_if_its_segments_begin_the_path(
            prefix in path(), path in path()
        ) {
            let (Ok(scope), Ok(id)) = (
                Scope::parse(&prefix),
                SpiffeId::parse(&format!("spiffe://example.org{path}")),
            ) else {
                return Ok(());
            };
            let segments = |text: &str| -> Vec<String> {
                let all = text.split('/').filter(|one| !one.is_empty());
                all.map(str::to_owned).collect()
            };
            let begins = segments(&path).starts_with(&segments(&prefix));
            prop_assert_eq!(scope.contains_id(&id), begins);
            if let Ok(other) = Scope::parse(&path) {
                prop_assert_eq!(scope.contains_scope(&other), begins);
            }
        }

        #[test]
        fn a_scope_is_a_path_or_everything(text in path()) {
            let is_path = SpiffeId::parse(&format!("spiffe://example.org{text}")).is_ok();
            let accepted = Scope::parse(&text).is_ok();
            prop_assert_eq!(accepted, text == "/" || (is_path && !text.is_empty()));
        }
    }
}
