//! The fields, types and values that a policy's `input` can have.

use mintmark_cli_common::selector_typos::describe_problem;
use mintmark_events::action::unknown_action;
use mintmark_events::site_policy::{PolicyEvent, governed_actions};
use mintmark_governance::role::OperatorRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::KeyType;
use mintmark_proto::mintmark::audit::v1::{Change, FieldChange};
use mintmark_proto::mintmark::state::v1::Settings;
use mintmark_records::settings::to_key_values;
use mintmark_runtime::config::closest_word;
use serde_json::{Value, json};

/// The keys of `input.before` and `input.after`, apart from the cluster's settings.
const OBJECT_FIELDS: &str = "\
    admin allow_exposed_key approvals audience authorities basis bundle_sha256 certificate_sha256 chain \
    chosen_token_sha256 claims class_name cluster_domain compromised deadline_seconds delay_seconds \
    demands_authenticators denials \
    denials_sha256 disable_x509_svid_prefetch dns_names dns_suffixes downstream ek_sha256 endpoint_id entry_id \
    entry_ids evicts expires_at federates_with forbids_emergencies grace_seconds hint id identities imported_from \
    jwt_claims jwt_svid_include_jti jwt_svid_ttl_seconds keep_old key_sha256 key_type keys_sha256 kind kinds label \
    life_seconds limit_seconds managed_by mode name namespace non_voter not_after not_before overlap_seconds owner \
    owner_claims page parent_id pin platform policy public_key_sha256 require_post_quantum \
    review_by role rotate_every_seconds scope selectors signer_name \
    spiffe_id spread_seconds store_svid subject text ttl_seconds until url version who x509_svid_ttl_seconds";
const WEEKDAYS: [&str; 7] = [
    "Monday",
    "Tuesday",
    "Wednesday",
    "Thursday",
    "Friday",
    "Saturday",
    "Sunday",
];

const ENTRY: [(&str, &str); 3] = [
    ("spiffe_id", "spiffe://example.org/web"),
    ("parent_id", "spiffe://example.org/node"),
    ("selectors", "unix:uid:1000"),
];
const GRANT: [(&str, &str); 3] = [
    ("role", "developer"),
    ("scope", "/"),
    ("who", "oidc:group:developers"),
];

fn sample(action: &str, fields: &[(&str, &str)]) -> PolicyEvent {
    let field = |(name, value): &(&str, &str)| {
        let mut field = FieldChange {
            field: (*name).to_owned(),
            ..FieldChange::default()
        };
        if action.ends_with(".create") {
            field.after.push((*value).to_owned())
        } else {
            field.unchanged.push((*value).to_owned())
        }
        field
    };
    let change = Change {
        action: action.to_owned(),
        subject: "example".to_owned(),
        fields: fields.iter().map(field).collect(),
        ..Change::default()
    };
    PolicyEvent::new(
        &change,
        "spiffe://example.org/admin",
        Timestamp::from_unix_millis(0),
    )
}

/// Returns sample events for typical actions, which any policy should evaluate without error.
pub fn samples() -> [PolicyEvent; 4] {
    [
        sample("entry.create", &ENTRY),
        sample("entry.update", &ENTRY),
        sample("grant.create", &GRANT),
        sample("grant.update", &GRANT),
    ]
}

/// Returns a document that has every field of `input`, with a value of its type. All arrays contain strings.
pub fn shape() -> Value {
    let mut event = sample("", &[ENTRY, GRANT].concat());
    let settings = to_key_values(&Settings::default()).map(|(key, _)| key);
    let names = OBJECT_FIELDS.split_whitespace().chain(settings);
    event.after = names.map(|name| (name.to_owned(), Vec::new())).collect();
    event.before.clone_from(&event.after);
    json!(event)
}

/// A part of `input`.
#[derive(Debug, Clone)]
pub struct InputRef {
    /// The path in Rego syntax, such as `input.entry.selectors[_]`.
    pub path: String,
    pub shape: Value,
}

impl InputRef {
    pub fn field(&self, name: &str) -> Result<Self, String> {
        let path = &self.path;
        let Value::Object(fields) = &self.shape else {
            return Err(format!(
                "`{path}` is {}, and has no field `{name}`",
                kind(&self.shape)
            ));
        };
        if let Some(shape) = fields.get(name) {
            let (path, shape) = (format!("{path}.{name}"), shape.clone());
            return Ok(Self { path, shape });
        }
        let names = Vec::from_iter(fields.keys().map(String::as_str));
        let nested = fields
            .iter()
            .find(|(_, inner)| inner.get(name).is_some_and(|one| !one.is_array()));
        let dotted = names.iter().find(|one| one.split('.').next() == Some(name));
        let hint = match (nested, dotted, closest_word(name, &names)) {
            (Some((outer, _)), ..) => format!("did you mean `{path}.{outer}.{name}`?"),
            (_, Some(key), _) => {
                format!("to access a key that contains a dot, use `{path}[\"{key}\"]`")
            }
            (.., Some(meant)) => format!("did you mean `{meant}`?"),
            _ if names.len() > 20 => {
                "`mintmark audit list -o json` shows the fields of a change".to_owned()
            }
            _ => format!("its fields are {}", names.join(", ")),
        };
        Err(format!("`{path}` has no field `{name}`; {hint}"))
    }

    /// Returns an element, if this is an array.
    pub fn element(&self) -> Option<Self> {
        self.shape.is_array().then(|| Self {
            path: format!("{}[_]", self.path),
            shape: json!(""),
        })
    }

    /// Returns an explanation if a type mismatch makes a comparison with `value` always true or always false.
    pub fn type_problem(&self, value: &Value) -> Option<String> {
        let (own, other) = (kind(&self.shape), kind(value));
        // A comparison with null is a common test for presence.
        (own != other && !value.is_null()).then(|| {
            format!(
                "`{}` is {own}, but is compared with {other}: {value}",
                self.path
            )
        })
    }

    /// Returns an explanation if this part of the input can never equal `value`.
    pub fn value_problem(&self, value: &Value) -> Option<String> {
        self.type_problem(value)
            .or_else(|| self.text_problem(value.as_str()?, false))
    }

    /// Returns an explanation if this string can never equal `text` or, for a prefix match, can never start with it.
    pub fn text_problem(&self, text: &str, is_prefix: bool) -> Option<String> {
        let path = &self.path;
        let fits = |value: &str| value == text || is_prefix && value.starts_with(text);
        let one_of = |values: &[&str]| {
            let hint = match closest_word(text, values) {
                Some(meant) => format!("did you mean \"{meant}\"?"),
                None => format!("its values are {}", values.join(", ")),
            };
            (!values.iter().any(|value| fits(value))).then_some(hint)
        };
        let hint = match path.rsplit('.').next()? {
            _ if text.is_empty() => None,
            "action" if !is_prefix && is_exempt_action(text) => {
                Some("this action is not subject to the policy".to_owned())
            }
            "action" => one_of(&governed_actions()),
            "key_type" | "key_type[_]" => one_of(&KeyType::ALL.map(KeyType::as_str)),
            "weekday" => one_of(&WEEKDAYS),
            "role" | "role[_]" => one_of(&OperatorRole::ALL.map(OperatorRole::name)),
            "selectors[_]" if !is_prefix => describe_problem(text),
            "actor" | "spiffe_id" | "parent_id" | "leads_to[_]" => {
                let is_id = text.starts_with("spiffe://") || fits("spiffe://");
                (!is_id).then(|| "use a full SPIFFE ID, starting with spiffe://".to_owned())
            }
            _ => None,
        }?;
        let relation = if is_prefix {
            "never starts with"
        } else {
            "is never"
        };
        Some(format!("`{path}` {relation} {text:?}; {hint}"))
    }
}

fn is_exempt_action(name: &str) -> bool {
    let is_plain = !name.contains(|c: char| c == '*' || c.is_uppercase());
    is_plain && !governed_actions().contains(&name) && unknown_action(name).is_none()
}

pub fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "reads the repository")]

    use std::path::PathBuf;

    use super::*;

    #[test]
    fn the_object_fields_are_those_of_the_state_machine() {
        let call = r#"\.(?:text|list|number|flag|time|hex|digest)\(\s*"([^"]+)""#;
        let call = regex::Regex::new(call).unwrap();
        let roots = ["../ca-server/state/src", "../lib/records/src"];
        let roots = roots.map(|root| PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(root));
        let (mut paths, mut found) = (roots.to_vec(), Vec::new());
        while let Some(path) = paths.pop() {
            match std::fs::read_dir(&path) {
                Ok(entries) => paths.extend(entries.map(|one| one.unwrap().path())),
                Err(_) => {
                    let source = std::fs::read_to_string(path).unwrap();
                    found.extend(call.captures_iter(&source).map(|one| one[1].to_owned()));
                }
            }
        }
        found.sort();
        found.dedup();
        assert_eq!(found, Vec::from_iter(OBJECT_FIELDS.split_whitespace()));
    }
}
