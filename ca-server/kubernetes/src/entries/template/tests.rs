//! What Go would make of the same templates.
#![allow(clippy::unwrap_used, reason = "tests")]

use serde_json::json;

use super::*;

fn rendered(template: &str) -> Result<String, TemplateError> {
    let data = json!({
        "TrustDomain": "example.org",
        "PodMeta": {
            "name": "web-1", "namespace": "shop", "uid": "u",
            "labels": {"app": "web", "app.kubernetes.io/name": "shop"},
            "ownerReferences": [{"kind": "ReplicaSet", "name": "web"}],
        },
        "PodSpec": {"serviceAccountName": "shopper", "hostNetwork": true},
    });
    Template::parse(template)?.render(&data)
}

#[test]
fn templates_give_what_go_would() {
    for (template, text) in [
        (
            "spiffe://{{ .TrustDomain }}/ns/{{ .PodMeta.Namespace }}/sa/{{ .PodSpec.ServiceAccountName }}",
            "spiffe://example.org/ns/shop/sa/shopper",
        ),
        ("{{.PodMeta.UID}}-{{ .PodMeta.Labels.app }}", "u-web"),
        (
            r#"{{ index .PodMeta.Labels "app.kubernetes.io/name" }}"#,
            "shop",
        ),
        (r#"{{ index .PodMeta.Labels "missing" }}"#, ""),
        (r#"{{ (index .PodMeta.OwnerReferences 0).Name }}"#, "web"),
        ("{{ .PodSpec.Hostname }}", ""),
        ("a {{- /* nothing */ -}} b", "ab"),
        (
            r#"{{ if eq .PodMeta.Namespace "a" "b" }}x{{ else }}y{{ end }}"#,
            "y",
        ),
        (
            r#"{{ if eq .PodMeta.Namespace "shop" }}x{{ else }}y{{ end }}"#,
            "x",
        ),
        (
            r#"{{ if not .PodSpec.HostNetwork }}a{{ else if .PodMeta.Labels.app }}b{{ end }}"#,
            "b",
        ),
        (r#"{{ .PodMeta.Name | printf "%s.%s" "x" }}"#, "x.web-1"),
        (r#"{{ or .PodSpec.Hostname .PodMeta.Name }}"#, "web-1"),
        ("{{ `}}` }}", "}}"),
    ] {
        assert_eq!(rendered(template).unwrap(), text, "{template}");
    }
}

#[test]
fn what_cannot_be_rendered_is_named() {
    for (template, problem) in [
        (
            "{{ .PodMeta.Labels.other }}",
            "there is no .PodMeta.Labels.other",
        ),
        ("{{ .PodMetta.Name }}", "there is no .PodMetta.Name"),
        ("{{ range .PodSpec.Containers }}x{{ end }}", "uses `range`"),
        ("{{ .PodMeta.Name", "without `}}`"),
        ("{{ end }}", "`end` in the wrong place"),
        ("{{ if .PodMeta.Name }}x", "without its `end`"),
        ("{{ .PodMeta.Name .PodMeta.Name }}", "in the wrong place"),
        ("{{ $x }}", "uses `$`"),
    ] {
        let error = rendered(template).unwrap_err().to_string();
        assert!(error.contains(problem), "{template}: {error}");
    }
    let deep = format!("{{{{ {}.PodMeta{} }}}}", "(".repeat(50), ")".repeat(50));
    assert_eq!(rendered(&deep), Err(TemplateError::TooDeep));
    let piped = format!("{{{{ 1{} }}}}", "|or".repeat(1_000));
    assert_eq!(rendered(&piped), Err(TemplateError::TooDeep));
    assert_eq!(rendered(&"x".repeat(5_000)), Err(TemplateError::TooLong));
}
