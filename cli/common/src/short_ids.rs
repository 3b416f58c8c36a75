//! Shortens and resolves long IDs. Terminals show only the suffix, because many IDs share a prefix. Commands accept
//! either a suffix or a prefix.
//!
//! Only generated IDs can be matched partially. A user-chosen ID such as `web` must be given in full, so that a
//! repeated command does not match `web-2` after `web` has been deleted.

use mintmark_client::failure::Failure;
use mintmark_proto::code;

use crate::names::AGENT_PREFIX;
use crate::summary::summarize;

/// Number of digits shown.
const SHORT_ID_DIGITS: usize = 8;
/// Minimum number of digits in a partial ID.
const PARTIAL_ID_MIN_DIGITS: usize = 4;
/// Number of hexadecimal digits in a UUID, which is also the minimum for other generated IDs.
const LONG_ID_DIGITS: usize = 32;
/// Marks the omitted part of an ID.
const ELLIPSIS: char = '…';
/// Prefix of the IDs of entries created from files.
const FILE_ENTRY_PREFIX: &str = "file-";

/// Replaces each long ID in the text with its suffix.
pub fn shorten_ids(text: &str) -> String {
    let is_boundary = |c| matches!(c, ' ' | ',' | '/' | ':' | '\n');
    let parts = text.split_inclusive(is_boundary).map(|part| {
        let word = part.trim_end_matches(is_boundary);
        let start = word.len().saturating_sub(SHORT_ID_DIGITS);
        match part.get(start..) {
            Some(end) if is_long(word) => format!("{ELLIPSIS}{end}"),
            _ => part.to_owned(),
        }
    });
    parts.collect()
}

/// Turns text that was copied from a table into words that occur in the full IDs.
pub fn to_search_words(text: &str) -> String {
    let text = text.strip_prefix(AGENT_PREFIX).unwrap_or(text);
    text.replace(ELLIPSIS, " ")
}

/// Returns true if the ID looks generated rather than user-chosen.
pub fn is_long(id: &str) -> bool {
    let end = id.bytes().rev().take_while(|byte| is_digit(*byte));
    end.filter(|byte| *byte != b'-').count() >= LONG_ID_DIGITS
}

fn is_digit(byte: u8) -> bool {
    matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-')
}

/// Returns true if the input could be a partial ID, which makes a lookup worthwhile.
pub fn is_partial_id(input: &str) -> bool {
    if input.contains(ELLIPSIS) {
        return input.chars().any(|c| c != ELLIPSIS);
    }
    let digits = input.strip_prefix(FILE_ENTRY_PREFIX).unwrap_or(input);
    let count = digits.bytes().filter(|byte| *byte != b'-').count();
    digits.bytes().all(is_digit) && (PARTIAL_ID_MIN_DIGITS..LONG_ID_DIGITS).contains(&count)
}

/// Returns true if `partial_id` is a prefix or suffix of `id`. For agent IDs, prefixes are matched against the last
/// path segment.
pub fn matches_partial_id(id: &str, partial_id: &str) -> bool {
    if let Some((start, end)) = partial_id.split_once(ELLIPSIS) {
        return id.len() >= start.len() + end.len() && id.starts_with(start) && id.ends_with(end);
    }
    let name = id.rsplit('/').next().unwrap_or(id);
    id == partial_id || is_long(id) && (id.ends_with(partial_id) || name.starts_with(partial_id))
}

/// Returns the single matching candidate. If nothing matches, returns the input unchanged so that the server can reject
/// it.
pub fn resolve_unique_id(input: &str, candidates: &[&str]) -> Result<String, Failure> {
    match candidates {
        [] => Ok(input.to_owned()),
        [one] => Ok((*one).to_owned()),
        several if several.contains(&input) => Ok(input.to_owned()),
        several => {
            let what = format!("`{input}` is ambiguous: it matches {} IDs", several.len());
            Err(Failure::new(code::AMBIGUOUS_ID, what)
                .with_reason(summarize(several, "\n"))
                .with_next_step("specify the full ID"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_identifiers_are_replaced_by_their_end_and_nothing_else_is() {
        for (text, expected) in [
            ("0197a3c4-5d6e-8001-92ab-1234deadbeef", "…deadbeef"),
            (
                "spiffe_id:spiffe://a.test/spire/agent/join_token/0197a3c4-5d6e-8001-92ab-1234deadbeef",
                "spiffe_id:spiffe://a.test/spire/agent/join_token/…deadbeef",
            ),
            (
                "join-token-000102030405060708090a0b0c0d0e0f,x",
                "…0c0d0e0f,x",
            ),
            ("development-user", "development-user"),
            (
                "spiffe://dev.localhost-1a2b3c/web",
                "spiffe://dev.localhost-1a2b3c/web",
            ),
            ("größe/ünü", "größe/ünü"),
        ] {
            assert_eq!(shorten_ids(text), expected);
        }
    }

    #[test]
    fn an_end_or_a_beginning_finds_the_one_identifier_that_is_meant() {
        let entry = "01a29fda-d548-8001-92ab-1234deadbeef";
        let file = format!("file-0a1b2c3d-{entry}");
        let agent = format!("spiffe://a.test/spire/agent/join_token/{entry}");
        for (id, parts) in [
            (
                entry,
                &[
                    "…deadbeef",
                    "deadbeef",
                    "01a29fda-d548",
                    "01a2…",
                    "01a2…beef",
                ][..],
            ),
            (&file, &["deadbeef", "file-0a1b2c3d-01a2"]),
            (
                &agent,
                &[
                    "…deadbeef",
                    "spiffe://a.test/spire/agent/join_token/…deadbeef",
                    "01a29fda",
                ],
            ),
        ] {
            for part in parts {
                assert!(
                    is_partial_id(part) && matches_partial_id(id, part),
                    "{part} of {id}"
                );
            }
            assert!(
                !matches_partial_id(id, "01a3") && !matches_partial_id(id, "01a3…"),
                "{id}"
            );
        }
        for whole in [entry, &file, "web", "abc", "…", "development-user"] {
            assert!(!is_partial_id(whole), "{whole}");
        }
        assert!(!matches_partial_id("cafe-2", "cafe"), "somebody chose both");
    }

    #[test]
    fn a_part_that_several_identifiers_have_is_refused_with_all_of_them() {
        assert_eq!(resolve_unique_id("x", &["one"]).unwrap(), "one");
        assert_eq!(resolve_unique_id("x", &[]).unwrap(), "x");
        assert_eq!(
            resolve_unique_id("cafe", &["cafe", "cafe1"]).unwrap(),
            "cafe"
        );
        let several = resolve_unique_id("x", &["one", "two"])
            .unwrap_err()
            .to_string();
        assert!(several.contains("MM-3210"), "{several}");
        assert!(
            several.contains("one\n") && several.contains("two"),
            "{several}"
        );
    }
}
