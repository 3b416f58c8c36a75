//! The table of error codes, and the page that it generates.

#![allow(clippy::unwrap_used, reason = "tests")]

#[path = "../../examples/regenerate/error_page.rs"]
mod error_page;

use mintmark_proto::code::{self, Code};

#[test]
fn the_error_page_matches_the_table() {
    let is_current = error_page::render() == include_str!("../../../docs/errors.md");
    assert!(
        is_current,
        "edit proto/src/code/table.rs, then run `just fix`"
    );
}

#[test]
fn codes_ascend_and_state_their_advice_and_exit_statuses() {
    assert!(code::definitions().is_sorted_by(|a, b| a.code < b.code));
    for row in code::definitions() {
        let is_stated = |status: &u8| row.describe().contains(&status.to_string());
        assert!(row.exit_statuses.iter().all(is_stated), "{row:?}");
        assert!(!row.advice.is_empty(), "{row:?}");
    }
}

#[test]
fn codes_are_found_anywhere_in_a_message_even_if_unknown() {
    assert_eq!(Code::find("MM-x: MM-1203: no entry"), Some(code::NOT_FOUND));
    let unknown = Code::find("refused (MM-9999)").unwrap();
    assert_eq!(unknown.to_string(), "MM-9999");
    assert_eq!((unknown.advice(), unknown.exit_status()), (None, 1));
    for text in ["", "MM-", "MM-12", "MM-123é", "MM-+123"] {
        assert_eq!(Code::find(text), None, "{text}");
    }
}
