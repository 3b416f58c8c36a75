//! Formats YAML and JSON parse errors, with suggestions for unknown entry fields.
//!
//! Synonyms are used for suggestions only and are not accepted as input. The fields are defined in `document`.

use mintmark_runtime::config::{YamlError, closest_word, parse_unknown_field_error};

/// Field names from SPIRE's Kubernetes resources, other tools and common guesses, in lowercase without underscores.
const FIELD_SYNONYMS: [(&str, &str); 29] = [
    ("spiffe", "spiffe_id"),
    ("identity", "spiffe_id"),
    ("uri", "spiffe_id"),
    ("spiffeidtemplate", "spiffe_id"),
    ("parent", "parent_id"),
    ("parentspiffeid", "parent_id"),
    ("node", "parent_id"),
    ("agent", "parent_id"),
    ("match", "selectors"),
    ("podselector", "selectors"),
    ("namespaceselector", "selectors"),
    ("workloadselectors", "selectors"),
    ("workloadselectortemplates", "selectors"),
    ("dns", "dns_names"),
    ("san", "dns_names"),
    ("sans", "dns_names"),
    ("dnsnametemplates", "dns_names"),
    ("x509ttl", "x509_svid_ttl"),
    ("svidttl", "x509_svid_ttl"),
    ("lifetime", "x509_svid_ttl"),
    ("jwtttl", "jwt_svid_ttl"),
    ("tokenttl", "jwt_svid_ttl"),
    ("federation", "federates_with"),
    ("federatedwith", "federates_with"),
    ("federatedtrustdomains", "federates_with"),
    ("expiry", "expires_at"),
    ("expires", "expires_at"),
    ("expiration", "expires_at"),
    ("notafter", "expires_at"),
];
/// Accepted aliases and their documented names.
const FIELD_ALIASES: [(&str, &str); 5] = [
    ("entry_id", "id"),
    ("selector", "selectors"),
    ("ttl", "x509_svid_ttl"),
    ("dns_name", "dns_names"),
    ("entry_expiry", "expires_at"),
];
/// Top-level keys that indicate a Kubernetes resource.
const KUBERNETES_OBJECT_KEYS: [&str; 4] = ["apiVersion", "kind", "metadata", "spec"];

/// Describes a YAML parse error with its line number.
pub fn describe_yaml_error(error: &YamlError) -> String {
    let what = match &error.unknown {
        Some((field, expected)) => describe_unknown_field(field, expected),
        None => error.message.clone(),
    };
    match error.line {
        0 => what,
        line => format!("line {line}: {what}"),
    }
}

/// Describes a JSON parse error with its line number.
pub fn describe_json_error(error: &serde_json::Error) -> String {
    let text = error.to_string();
    match parse_unknown_field_error(&text) {
        Some((field, known)) => {
            let what = describe_unknown_field(&field, &known);
            format!("line {}: {what}", error.line())
        }
        None => text,
    }
}

pub fn describe_unknown_field<S: AsRef<str>>(field: &str, known: &[S]) -> String {
    let known: Vec<&str> = known.iter().map(AsRef::as_ref).collect();
    let is_entry = known.contains(&"spiffe_id");
    if KUBERNETES_OBJECT_KEYS.contains(&field) && (is_entry || known.contains(&"entries")) {
        return format!("`{field}` is a field of a Kubernetes object: use `kubectl apply -f`");
    }
    let near = || closest_word(field, &known).map(manual_name);
    match usual_name(field, &known).or_else(near) {
        Some(meant) => format!("unknown field `{field}`: did you mean `{meant}`?"),
        None if is_entry => format!("unknown field `{field}`: an entry has {}", known.join(", ")),
        None => format!(
            "unknown field `{field}`: valid keys are {}",
            known.join(", ")
        ),
    }
}

/// Returns the field that `field` is a synonym for, provided that it is listed in `known`.
fn usual_name(field: &str, known: &[&str]) -> Option<&'static str> {
    let plain: String = field
        .chars()
        .filter(|c| !matches!(c, '_' | '-'))
        .map(|c| c.to_ascii_lowercase())
        .collect();
    let (_, meant) = FIELD_SYNONYMS.iter().find(|(other, _)| *other == plain)?;
    known.contains(meant).then_some(*meant)
}

/// Returns the documented name of a field.
fn manual_name(field: &str) -> &str {
    let mut short_names = FIELD_ALIASES.iter();
    let found = short_names.find(|(short, _)| *short == field);
    found.map_or(field, |(_, usual)| *usual)
}

#[cfg(test)]
mod tests {
    use crate::entries::document::parse_entries;

    #[test]
    fn names_of_other_tools_and_guesses_lead_to_the_right_field() {
        for (other, meant) in [
            ("parent", "parent_id"),
            ("parentID", "parent_id"),
            ("parentId", "parent_id"),
            ("node", "parent_id"),
            ("spiffeID", "spiffe_id"),
            ("spiffeIDTemplate", "spiffe_id"),
            ("selecters", "selectors"),
            ("selectorz", "selectors"),
            ("dns_nam", "dns_names"),
            ("podSelector", "selectors"),
            ("workloadSelectorTemplates", "selectors"),
            ("dnsNames", "dns_names"),
            ("dnsNameTemplates", "dns_names"),
            ("dns", "dns_names"),
            ("x509SvidTtl", "x509_svid_ttl"),
            ("x509SVIDTTL", "x509_svid_ttl"),
            ("x509_ttl", "x509_svid_ttl"),
            ("jwtTtl", "jwt_svid_ttl"),
            ("federatesWith", "federates_with"),
            ("expiresAt", "expires_at"),
            ("expiry", "expires_at"),
            ("storeSVID", "store_svid"),
        ] {
            let yaml = format!("entries:\n- hint: web\n  {other}: x\n");
            let json = format!("{{\"entries\": [{{\"hint\": \"web\",\n\n\"{other}\": 1}}]}}");
            for text in [yaml, json] {
                let refused = parse_entries("file", &text).unwrap_err().to_string();
                let told = format!("line 3: unknown field `{other}`: did you mean `{meant}`?");
                assert!(refused.contains(&told), "{refused}");
            }
        }
    }

    #[test]
    fn the_position_of_an_error_is_reported_once() {
        let error = parse_entries("file", "- hint: a\n- *x\n").unwrap_err();
        let message = error.reason();
        assert!(message.starts_with("line 2: "), "{message}");
        assert_eq!(message.matches("line").count(), 1, "{message}");
    }

    #[test]
    fn short_names_that_cannot_be_mistaken_are_read() {
        let text = "spiffe_id: spiffe://example.org/web\nparent_id: spiffe://example.org/node\n\
                    selector: unix:uid:1\nttl: 10m\ndns_name: [web.example.org]\n";
        let entry = parse_entries("file", text).unwrap().remove(0);
        assert_eq!(entry.x509_svid_ttl, 600);
        assert_eq!(entry.dns_names, ["web.example.org"]);
    }

    #[test]
    fn an_object_for_kubernetes_is_recognised_and_other_fields_are_listed() {
        let object = "apiVersion: spire.spiffe.io/v1alpha1\nkind: ClusterSPIFFEID\n";
        let refused = parse_entries("file", object).unwrap_err().to_string();
        assert!(refused.contains("kubectl apply"), "{refused}");
        let commented = "// exported today\n{\"hint\": \"web\"}";
        let refused = parse_entries("file", commented).unwrap_err().to_string();
        assert!(refused.contains("not support comments"), "{refused}");
        let refused = parse_entries("file", "colour: red\n").unwrap_err();
        let refused = refused.to_string();
        assert!(
            refused.contains("an entry has entry_id, id, spiffe_id, "),
            "{refused}"
        );
    }
}
