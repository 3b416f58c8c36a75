//! Selectors: properties of a node or workload established by attestation, such as `unix:uid:1000`.
//!
//! The kind of a [`Selector`] is 1 to 64 bytes without a colon, and its value is 1 to 4096 bytes, so the first colon
//! always separates the two. Each attestor defines the meaning of its values.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The type of the selector whose value is the agent's own ID.
pub const AGENT_ID_SELECTOR: &str = "spiffe_id";

/// Maximum length of a kind in bytes.
pub const SELECTOR_KIND_BYTES_MAX: usize = 64;
/// Maximum length of a value in bytes, which is the maximum path length on Linux.
pub const SELECTOR_VALUE_BYTES_MAX: usize = 4_096;

/// A set of selectors in canonical order.
pub type Selectors = BTreeSet<Selector>;

/// An attested property in the form `kind:value`. Clones share the underlying string, because servers store each
/// selector in several places.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Selector(Arc<str>);

/// An error parsing a selector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SelectorError {
    /// The text has no colon between kind and value.
    #[error("selector has no colon; write it as kind:value, such as unix:uid:1000")]
    NoColon,
    /// The kind is empty.
    #[error("selector kind is empty")]
    EmptyKind,
    /// The kind is longer than 64 bytes.
    #[error("selector kind has {length} bytes; at most 64 are allowed")]
    KindTooLong {
        /// In bytes.
        length: usize,
    },
    /// The kind contains a colon, whitespace or a control character.
    #[error("selector kind contains {character:?}")]
    KindCharacter {
        /// The first such character.
        character: char,
    },
    /// The value is empty.
    #[error("selector value is empty")]
    EmptyValue,
    /// The value is longer than 4096 bytes.
    #[error("selector value has {length} bytes; at most 4096 are allowed")]
    ValueTooLong {
        /// In bytes.
        length: usize,
    },
}

impl Selector {
    /// Creates a selector from its kind and value.
    ///
    /// # Errors
    /// If either is invalid.
    pub fn new(kind: impl AsRef<str>, value: impl AsRef<str>) -> Result<Self, SelectorError> {
        let (kind, value) = (kind.as_ref(), value.as_ref());
        if kind.is_empty() {
            return Err(SelectorError::EmptyKind);
        }
        if kind.len() > SELECTOR_KIND_BYTES_MAX {
            return Err(SelectorError::KindTooLong { length: kind.len() });
        }
        let forbidden = |c: &char| *c == ':' || c.is_whitespace() || c.is_control();
        if let Some(character) = kind.chars().find(forbidden) {
            return Err(SelectorError::KindCharacter { character });
        }
        if value.is_empty() {
            return Err(SelectorError::EmptyValue);
        }
        if value.len() > SELECTOR_VALUE_BYTES_MAX {
            return Err(SelectorError::ValueTooLong {
                length: value.len(),
            });
        }
        Ok(Self(format!("{kind}:{value}").into()))
    }

    /// Parses `kind:value`. The value may contain further colons.
    ///
    /// # Errors
    /// If `text` is not a valid selector.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        let (kind, value) = text.split_once(':').ok_or(SelectorError::NoColon)?;
        Self::new(kind, value)
    }

    /// Returns the kind, which names the attestor, such as `unix`.
    #[must_use]
    pub fn kind(&self) -> &str {
        self.parts().0
    }

    /// Returns the value, such as `uid:1000`.
    #[must_use]
    pub fn value(&self) -> &str {
        self.parts().1
    }

    /// Returns the selector as `kind:value`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    fn parts(&self) -> (&str, &str) {
        self.0.split_once(':').unwrap_or_default()
    }
}

/// Orders by kind, then by value. This differs from plain string ordering, where a hyphen sorts before the colon.
impl Ord for Selector {
    fn cmp(&self, other: &Self) -> Ordering {
        let (own, others) = (self.0.as_bytes(), other.0.as_bytes());
        let kind = own.iter().take_while(|byte| **byte != b':').count();
        // Fast path for the common case: with equal kinds, string order gives the same result.
        if own.get(..=kind) == others.get(..=kind) {
            own.cmp(others)
        } else {
            self.parts().cmp(&other.parts())
        }
    }
}

impl PartialOrd for Selector {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Selector({:?})", self.to_string())
    }
}

impl FromStr for Selector {
    type Err = SelectorError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_first_colon_ends_the_kind() {
        let selector = Selector::parse("unix:uid:1000").unwrap();
        assert_eq!((selector.kind(), selector.value()), ("unix", "uid:1000"));
        assert_eq!(selector.to_string(), "unix:uid:1000");
    }

    #[test]
    fn selectors_are_in_order_of_their_kinds_and_then_of_their_values() {
        let ordered = ["a:z", "a-b:a", "a-b:c", "b:a", "b:a:a"];
        let set: Selectors = ordered
            .iter()
            .rev()
            .map(|text| Selector::parse(text).unwrap())
            .collect();
        let found: Vec<String> = set.iter().map(ToString::to_string).collect();
        assert_eq!(found, ordered);
    }

    #[test]
    fn malformed_selectors_are_refused_by_name() {
        use SelectorError as E;
        for (text, error) in [
            ("unix", E::NoColon),
            ("", E::NoColon),
            (":uid:1", E::EmptyKind),
            ("unix:", E::EmptyValue),
            ("un ix:uid:1", E::KindCharacter { character: ' ' }),
            ("un\nix:uid:1", E::KindCharacter { character: '\n' }),
        ] {
            assert_eq!(Selector::parse(text), Err(error), "{text:?}");
        }
        let colon = E::KindCharacter { character: ':' };
        assert_eq!(Selector::new("a:b", "c"), Err(colon));
    }

    #[test]
    fn lengths_are_limited_exactly() {
        assert!(Selector::new("k".repeat(64), "v".repeat(4_096)).is_ok());
        let long_kind = SelectorError::KindTooLong { length: 65 };
        assert_eq!(Selector::new("k".repeat(65), "v"), Err(long_kind));
        let long_value = SelectorError::ValueTooLong { length: 4_097 };
        assert_eq!(Selector::new("k", "v".repeat(4_097)), Err(long_value));
    }

    proptest! {
        #[test]
        fn display_and_parse_are_inverse(kind in "[a-z0-9_]{1,64}", value in "\\PC{1,80}") {
            let selector = Selector::new(kind, value).unwrap();
            prop_assert_eq!(Selector::parse(&selector.to_string()), Ok(selector));
        }

        #[test]
        fn two_selectors_are_in_the_order_of_their_parts(
            one in "[a-b-]{1,2}:[a:-]{1,3}",
            other in "[a-b-]{1,2}:[a:-]{1,3}",
        ) {
            let (one, other) = (Selector::parse(&one).unwrap(), Selector::parse(&other).unwrap());
            prop_assert_eq!(one.cmp(&other), one.parts().cmp(&other.parts()));
        }

        #[test]
        fn any_text_is_parsed_or_refused_without_panic(text in any::<String>()) {
            if let Ok(selector) = Selector::parse(&text) {
                prop_assert_eq!(selector.to_string(), text);
            }
        }
    }
}
