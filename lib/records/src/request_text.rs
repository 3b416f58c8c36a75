//! Renders a request for its approvers: the action, and its before-and-after diff.

use std::collections::BTreeSet;

use mintmark_proto::mintmark::audit::v1::{Change, ChangeList, FieldChange};
use prost::Message as _;

use crate::action::describe_action;
use crate::changes::{
    LEADS_TO, LEADS_TO_TRUNCATED, PRIVILEGES, REACHED_BY, SECRETS, is_relation, values_after,
};

const UNSET: &str = "(none)";
const PROVIDER_FIELDS: [&str; 2] = ["oidc.issuer", "oidc.client_id"];
const PROVIDER_WARNING: &str = "warning: this replaces the identity provider. Every user gets a new operator ID, so \
    suspended users can sign in again unless the new provider refuses them";

/// Describes a request: its action, followed by its `changes`. Returns `None` if this build cannot interpret either.
#[must_use]
pub fn describe_request(action: &[u8], changes: &[u8]) -> Option<Vec<String>> {
    let mut lines = describe_action(action)?;
    let list = ChangeList::decode(changes).ok();
    let list = list.filter(|list| list.encode_to_vec() == changes)?;
    lines.extend(list.changes.iter().flat_map(change_lines));
    Some(lines)
}

/// Returns the lines that describe one change. The fields of a new object are omitted, because they already appear in
/// the description of the action.
fn change_lines(change: &Change) -> Vec<String> {
    if change.action.is_empty() {
        let sources = values_after(change, REACHED_BY).iter();
        return sources
            .map(|one| format!("can be obtained through {one}"))
            .collect();
    }
    let own = || change.fields.iter().filter(|one| !is_relation(&one.field));
    let changed = || own().filter(|one| one.unchanged.is_empty());
    let mut lines = Vec::new();
    if change.action == "secret.allow" {
        for field in own() {
            let values = field.unchanged.iter();
            lines.extend(values.map(|value| format!("{} = {value}", field.field)));
        }
    } else if own().any(|one| !one.before.is_empty() || !one.unchanged.is_empty()) {
        lines.extend(changed().flat_map(difference));
        if lines.is_empty() {
            lines.push("no field changes".to_owned());
        }
    }
    if changed().any(|one| PROVIDER_FIELDS.contains(&one.field.as_str()) && !one.before.is_empty())
    {
        lines.push(PROVIDER_WARNING.to_owned());
    }
    for (field, label) in [
        (PRIVILEGES, "gives the"),
        (SECRETS, "gives access to the secret"),
        (LEADS_TO, "its holder can also obtain"),
    ] {
        let values = values_after(change, field).iter();
        lines.extend(values.map(|value| format!("{label} {value}")));
        if field == LEADS_TO && !values_after(change, LEADS_TO_TRUNCATED).is_empty() {
            lines.push(format!(
                "{label} more identities, secrets and roles than are shown"
            ));
        }
    }
    let heading = (!lines.is_empty()).then(|| format!("effect on {}:", subject(change)));
    let lines = lines.into_iter().map(|line| format!("  {line}"));
    heading.into_iter().chain(lines).collect()
}

fn subject(change: &Change) -> String {
    match change.action.split('.').next().unwrap_or_default() {
        kind @ ("entry" | "federation") => format!("{kind} {}", change.subject),
        "token" => "the join token".to_owned(),
        "key" => "the API key".to_owned(),
        kind @ ("settings" | "approvals" | "witnesses") => format!("the {kind}"),
        _ => change.subject.clone(),
    }
}

fn difference(field: &FieldChange) -> Vec<String> {
    let (name, before, after) = (&field.field, &field.before, &field.after);
    if before.len().max(after.len()) == 1 {
        let [before, after] = [before, after].map(|side| side.first().map_or(UNSET, |one| one));
        return vec![format!("{name}: {before} -> {after}")];
    }
    let only_in = |side: &[String], other: &[String], sign: char| {
        let other: BTreeSet<_> = other.iter().collect();
        let values = side.iter().filter(|value| !other.contains(value));
        let lines = values.map(|value| format!("{name}: {sign} {value}"));
        lines.collect::<Vec<_>>()
    };
    let mut lines = [only_in(before, after, '-'), only_in(after, before, '+')].concat();
    // Order matters in a policy, and the first DNS name becomes the common name.
    let common = |side: &[String], other: &[String]| {
        let other: BTreeSet<_> = other.iter().collect();
        let values = side.iter().filter(|value| other.contains(value));
        values.cloned().collect::<Vec<_>>()
    };
    if common(before, after) != common(after, before) {
        lines.push(format!(
            "{name}: others are reordered or repeated, as shown above"
        ));
    }
    lines
}
