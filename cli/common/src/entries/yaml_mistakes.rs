//! Detects YAML mistakes that the parser reports misleadingly: inconsistent indentation, a missing space after a colon,
//! and a list item without a dash.
//!
//! Detection runs only on text that has already failed to parse, so valid input is never rejected.

use std::iter::zip;

/// The top-level fields of an entry, excluding the fields in SPIRE's nested object.
const FIELDS: [&str; 24] = [
    "id",
    "entry_id",
    "spiffe_id",
    "parent_id",
    "selectors",
    "selector",
    "x509_svid_ttl",
    "jwt_svid_ttl",
    "ttl",
    "federates_with",
    "admin",
    "downstream",
    "dns_names",
    "dns_name",
    "hint",
    "store_svid",
    "key_type",
    "jwt_claims",
    "subject",
    "require_post_quantum",
    "expires_at",
    "entry_expiry",
    "revision",
    "created_at",
];

/// Describes the first mistake found, including its line number.
pub fn find_yaml_mistake(text: &str) -> Option<String> {
    // Indentation of the current entry's fields.
    let mut indent: Option<usize> = None;
    let mut is_list = false;
    // Claims can have the names of fields, so the lines under `jwt_claims` are skipped.
    let mut claims_indent: Option<usize> = None;
    for (number, line) in zip(1_usize.., text.lines()) {
        let words = line.trim_start_matches(' ');
        if words.starts_with('\t') {
            return Some(format!("line {number} is indented with a tab: use spaces"));
        }
        if words.starts_with("---") {
            (indent, is_list) = (None, false);
            continue;
        }
        let after_dash = words.strip_prefix('-').map(str::trim_start);
        let field = after_dash.unwrap_or(words);
        let Some((name, value)) = field.split_once(':') else {
            continue;
        };
        let own = line.len().saturating_sub(field.len());
        if claims_indent.is_some_and(|claims| own > claims) {
            continue;
        }
        claims_indent = (name == "jwt_claims").then_some(own);
        if name == "entry" && value.trim().is_empty() {
            return Some(format!("line {number} has `entry:`; use `entries:`"));
        }
        if name == "entries" {
            (indent, is_list) = (None, true);
            continue;
        }
        if !FIELDS.contains(&name) {
            continue;
        }
        if !value.is_empty() && !value.starts_with([' ', '\r']) {
            return Some(format!("line {number} has no space after `{name}:`"));
        }
        match indent {
            _ if after_dash.is_some() => indent = Some(own),
            None if is_list => {
                return Some(format!("line {number} starts a list item: use `- {name}:`"));
            }
            None => indent = Some(own),
            Some(others) if others != own => {
                return Some(format!(
                    "line {number} is indented by {own}, but the preceding fields by {others}"
                ));
            }
            Some(_) => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entries::document::EntryDocument;

    #[test]
    fn a_yaml_mistake_is_reported_with_its_line() {
        let good = "entries:\n  - spiffe_id: spiffe://a.test/web\n    parent_id: spiffe://a.test/node\n    \
                    selectors:\n      - unix:uid:1\n    additional_attributes:\n      jwt_svid_include_jti: true\n  \
                    -   hint: x\n      admin: true\n";
        assert_eq!(find_yaml_mistake(good), None);
        assert_eq!(
            find_yaml_mistake("hint: x\nadmin: true\n---\n- hint: y\n"),
            None
        );
        for (from, to, says) in [
            (
                "    selectors:",
                "   selectors:",
                "line 4 is indented by 3, but the preceding fields by 4",
            ),
            (
                "    parent_id:",
                "     parent_id:",
                "line 3 is indented by 5",
            ),
            (
                "    parent_id:",
                "\tparent_id:",
                "line 3 is indented with a tab",
            ),
            (
                "spiffe_id: ",
                "spiffe_id:",
                "line 2 has no space after `spiffe_id:`",
            ),
            ("entries:", "entry:", "line 1 has `entry:`"),
            ("- spiffe_id", "spiffe_id", "line 2 starts a list item"),
        ] {
            let slip = find_yaml_mistake(&good.replacen(from, to, 1)).unwrap();
            assert!(slip.starts_with(says), "{slip}");
        }
    }

    #[test]
    fn each_field_of_an_entry_is_known() {
        let fields = serde_json::to_value(EntryDocument::default()).unwrap();
        for field in fields.as_object().unwrap().keys() {
            let is_deeper = ["disable_x509_svid_prefetch", "jwt_svid_include_jti"];
            assert!(
                is_deeper.contains(&&**field) || FIELDS.contains(&&**field),
                "{field}"
            );
        }
    }
}
