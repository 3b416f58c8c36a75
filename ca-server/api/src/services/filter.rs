//! Set matching and pagination for the list methods.
//!
//! The four match modes have the same semantics as in SPIRE. A page holds at most [`PAGE_SIZE_MAX`] records. The page
//! token is the last key returned, so concurrent inserts and deletes never cause other records to be repeated or
//! skipped.

use std::collections::BTreeSet;

use mintmark_identity::selector::Selectors;
use mintmark_proto::convert::ids::selectors_from_spire;
use mintmark_proto::spire::types;

use crate::request::error::ApiError;

/// The default and maximum page size.
pub const PAGE_SIZE_MAX: usize = 1000;
/// Maximum length of a page token.
const TOKEN_MAX: usize = 4096;

/// The required relation between a record's set and the filter's set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetMatch {
    /// Both sets are equal.
    Exact,
    /// The record's set is a non-empty subset of the filter's.
    Subset,
    /// The record's set is a superset of the filter's.
    Superset,
    /// The sets intersect.
    Any,
}

impl SetMatch {
    /// Converts SPIRE's enum value.
    ///
    /// # Errors
    /// If the value is unknown.
    pub fn from_wire(value: i32) -> Result<Self, ApiError> {
        match value {
            0 => Ok(Self::Exact),
            1 => Ok(Self::Subset),
            2 => Ok(Self::Superset),
            3 => Ok(Self::Any),
            other => Err(ApiError::invalid(
                "match",
                format!("has the unknown value {other}"),
            )),
        }
    }

    /// Returns true if the record's set `actual` matches the filter's set `requested`.
    #[must_use]
    pub fn matches<T: Ord>(self, actual: &BTreeSet<T>, requested: &BTreeSet<T>) -> bool {
        match self {
            Self::Exact => actual == requested,
            Self::Subset => !actual.is_empty() && actual.is_subset(requested),
            Self::Superset => actual.is_superset(requested),
            Self::Any => !actual.is_disjoint(requested),
        }
    }
}

/// Parses a selector filter. Errors refer to `field`.
///
/// # Errors
/// If there are no selectors, or a selector or the match mode is invalid.
pub fn parse_selector_match(
    field: &'static str,
    wire: &types::SelectorMatch,
) -> Result<(SetMatch, Selectors), ApiError> {
    let asked = selectors_from_spire(field, &wire.selectors)?;
    if asked.is_empty() {
        return Err(ApiError::invalid(
            field,
            "must contain at least one selector",
        ));
    }
    Ok((SetMatch::from_wire(wire.r#match)?, asked))
}

/// The pagination parameters of a list request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageRequest {
    /// The page starts after this key.
    pub after: String,
    /// Maximum number of records on the page.
    pub size: usize,
}

impl PageRequest {
    /// Parses the page size and token of a request.
    ///
    /// # Errors
    /// If the size is negative or the token is too long.
    pub fn from_wire(size: i32, token: &str) -> Result<Self, ApiError> {
        let size =
            usize::try_from(size).map_err(|_| ApiError::invalid("page_size", "is negative"))?;
        if token.len() > TOKEN_MAX {
            return Err(ApiError::invalid(
                "page_token",
                "was not issued by this server",
            ));
        }
        let size = if size == 0 {
            PAGE_SIZE_MAX
        } else {
            size.min(PAGE_SIZE_MAX)
        };
        Ok(Self {
            after: token.to_owned(),
            size,
        })
    }

    /// Takes one page from `records`, which must be sorted by `key_of`. Returns the page and the next page token, which
    /// is empty on the last page.
    pub fn take_page<'a, T>(
        &self,
        records: impl Iterator<Item = &'a T>,
        key_of: impl Fn(&T) -> &str,
    ) -> (Vec<&'a T>, String) {
        let mut page: Vec<&T> = Vec::new();
        for record in records.filter(|record| key_of(record) > self.after.as_str()) {
            if page.len() == self.size {
                let token = page.last().map(|last| key_of(last).to_owned());
                return (page, token.unwrap_or_default());
            }
            page.push(record);
        }
        (page, String::new())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn set(text: &str) -> BTreeSet<char> {
        text.chars().collect()
    }

    #[test]
    fn the_four_match_modes() {
        let cases = [
            ("ab", "ab", [true, true, true, true]),
            ("a", "ab", [false, true, false, true]),
            ("abc", "ab", [false, false, true, true]),
            ("bc", "ab", [false, false, false, true]),
            ("c", "ab", [false, false, false, false]),
            ("", "ab", [false, false, false, false]),
        ];
        for (have, asked, expected) in cases {
            let got = [0, 1, 2, 3].map(|mode| {
                SetMatch::from_wire(mode)
                    .unwrap()
                    .matches(&set(have), &set(asked))
            });
            assert_eq!(got, expected, "{have} against {asked}");
        }
        assert!(SetMatch::from_wire(4).is_err());
    }

    #[test]
    fn pages_neither_repeat_nor_skip_when_records_go() {
        let mut records: Vec<String> = ["a", "b", "c", "d", "e"].map(str::to_owned).to_vec();
        let page = PageRequest::from_wire(2, "").unwrap();
        let (first, token) = page.take_page(records.iter(), |record| record);
        assert_eq!(
            (first, token.as_str()),
            (vec![&"a".to_owned(), &"b".to_owned()], "b")
        );
        records.retain(|record| record != "b" && record != "c");
        let (rest, token) = PageRequest::from_wire(2, &token)
            .unwrap()
            .take_page(records.iter(), |record| record);
        assert_eq!(rest, [&"d".to_owned(), &"e".to_owned()]);
        assert_eq!(token, "", "a full last page has no successor");
    }

    #[test]
    fn sizes_are_bounded() {
        assert_eq!(PageRequest::from_wire(0, "").unwrap().size, PAGE_SIZE_MAX);
        assert_eq!(
            PageRequest::from_wire(i32::MAX, "").unwrap().size,
            PAGE_SIZE_MAX
        );
        assert!(PageRequest::from_wire(-1, "").is_err());
        assert!(PageRequest::from_wire(1, &"x".repeat(5000)).is_err());
    }
}
