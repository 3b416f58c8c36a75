//! Checks detection rules for fields and values that never occur in audit events.

use mintmark_proto::mintmark::state::v1::Role;
use mintmark_records::leaf::{DECISION_ACCEPTED, DECISION_DENIED};
use mintmark_runtime::config::closest_word;

use super::pattern::matches_pattern;
use crate::action::unknown_action;

/// The single-valued fields of an audit event.
const FIELDS: &str = "\
    action actor approval.action approval.action_sha256 approval.public_key approval.request approval.signature \
    approval.subject attestation.evidence_sha256 attestation.method attestation.selectors attestation.spki_sha256 \
    attestation.token_id authority.authority_id authority.bundle_sequence authority.from authority.kind \
    authority.public_key_sha256 authority.to change.continuations change.governed decision entry.entry_id \
    entry.entry_sha256 entry.parent_id entry.revision entry.selector_count entry.spiffe_id erased_sha256 \
    federation.bundle_sha256 federation.endpoint_id federation.sequence federation.url grant.grant_sha256 \
    grant.review_by grant.role grant.scope grant.until index issuance.agent issuance.audience_sha256 \
    issuance.authority_id issuance.basis issuance.entry_id issuance.entry_revision issuance.kind issuance.not_after \
    issuance.not_before issuance.on_behalf_of issuance.profile_version issuance.serial issuance.spki_sha256 \
    issuance.svid_hash log_index newer_encoding reason repeats request_sha256 subject time version";
const LISTS: &str = "\
    attestation.shown change.fields entry.selectors federation.authority_hashes federation.redirects missing";

/// Returns an explanation if this field never has a value that a rule can match.
pub(super) fn field_problem(field: &str) -> Option<String> {
    let fields: Vec<&str> = FIELDS.split_whitespace().collect();
    if fields.contains(&field) {
        return None;
    }
    let is_within = |inner: &str, outer: &str| {
        inner
            .strip_prefix(outer)
            .is_some_and(|rest| rest.starts_with('.'))
    };
    let mut lists = LISTS.split_whitespace();
    if let Some(list) = lists.find(|list| *list == field || is_within(field, list)) {
        return Some(format!(
            "`{list}` is a list, and rules match only single values"
        ));
    }
    let suffix = format!(".{field}");
    let mut related = fields.iter().copied();
    let meant = closest_word(field, &fields)
        .or_else(|| related.find(|one| one.ends_with(&suffix) || is_within(one, field)));
    let hint = match meant {
        Some(meant) => format!("did you mean `{meant}`?"),
        None => "`mintmark audit tail -o json` shows the fields".to_owned(),
    };
    Some(format!(
        "audit events have no field `{field}` with a value; {hint}"
    ))
}

/// Returns an explanation if this wildcard pattern cannot match any value of the field.
pub(super) fn value_problem(field: &str, pattern: &str) -> Option<String> {
    let values: Vec<String> = match field {
        "action" => return unknown_action(pattern),
        "decision" => vec![DECISION_ACCEPTED.to_owned(), DECISION_DENIED.to_owned()],
        "grant.role" => {
            let roles = (1..).map_while(|number: i32| Role::try_from(number).ok());
            let name = |role: Role| {
                role.as_str_name()
                    .trim_start_matches("ROLE_")
                    .to_lowercase()
            };
            roles.map(name).collect()
        }
        "reason" if pattern.is_empty() => {
            return Some("an empty `reason` is omitted; match it with `null`".to_owned());
        }
        _ => return None,
    };
    let can_match = values.iter().any(|value| matches_pattern(pattern, value));
    (!can_match).then(|| {
        format!(
            "`{field}` is never `{pattern}`; its values are {}",
            values.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_are_those_of_the_document() {
        let (mut fields, mut lists) = (Vec::new(), Vec::new());
        for item in include_str!("../document.rs").split("struct ").skip(1) {
            let Some((name, body)) = item.split_once("Document {\n") else {
                continue;
            };
            let prefix = match name {
                "Field" => continue,
                "Leaf" => String::new(),
                name => format!("{}.", name.to_lowercase()),
            };
            let lines = body.lines().take_while(|line| *line != "}");
            for (field, kind) in lines.filter_map(|line| line.trim().split_once(": ")) {
                if kind.starts_with("Vec<") {
                    lists.push(format!("{prefix}{field}"));
                } else if !kind.contains("Document") {
                    fields.push(format!("{prefix}{field}"));
                }
            }
        }
        fields.sort();
        lists.sort();
        assert_eq!(fields, Vec::from_iter(FIELDS.split_whitespace()));
        assert_eq!(lists, Vec::from_iter(LISTS.split_whitespace()));
    }
}
