//! Examples. `chaos-tests/slow/tests/spire/templates.rs` compares generated templates with Go's results.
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
        (
            r#"{{ if ne (index .PodMeta.Labels "role") "" }}privileged{{ else }}plain{{ end }}"#,
            "plain",
        ),
        (
            r#"{{ eq .PodSpec.HostPID false }} {{ ne .PodSpec.Hostname "" }}"#,
            "true false",
        ),
        (
            r#"{{ or .PodMeta.Labels.team "none" }} {{ eq .PodMeta.Labels.team "" }}"#,
            "none false",
        ),
        ("{{ .PodMeta.GetNamespace }}", "shop"),
        (
            "{{ with .PodSpec.SecurityContext }}{{ .RunAsUser }}{{ else }}unset{{ end }}",
            "unset",
        ),
        (
            "{{ if gt (len .PodMeta.OwnerReferences) 0 }}{{ print (slice .PodMeta.Name 0 3) 1 2 }}{{ end }}",
            "web1 2",
        ),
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
        (
            "{{ .PodMetta.Name }}",
            "no field PodMetta; did you mean PodMeta?",
        ),
        (
            "{{ if false }}{{ .PodMeta.Namespce }}{{ end }}",
            "ObjectMeta has no field Namespce; did you mean Namespace?",
        ),
        ("{{ .PodMeta.name }}", "did you mean Name?"),
        ("{{ .PodMeta.Labels.my-app }}", "write `index MAP"),
        (
            "{{ (index .PodMeta.OwnerReferences 1).Name }}",
            "no element at index 1",
        ),
        (
            "{{ .PodSpec.SecurityContext.RunAsUser }}",
            "there is no .PodSpec.SecurityContext.RunAsUser",
        ),
        (
            "{{ eq .PodMeta.Name 1 }}",
            r#"`eq` cannot be applied to "web-1" and 1"#,
        ),
        (
            r#"{{ printf "%d" .PodMeta.Name }}"#,
            "`printf` cannot be applied",
        ),
        (
            "{{ .PodMeta.CreationTimestamp }}",
            "uses `.CreationTimestamp`",
        ),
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
    let doubling = r#"{{ with print . . . . }}"#.repeat(14);
    let doubling = format!("{{{{ with `x` }}}}{doubling}{}", "{{ end }}".repeat(15));
    assert_eq!(rendered(&doubling), Err(TemplateError::TooLong));
    assert_eq!(rendered(&"x".repeat(5_000)), Err(TemplateError::TooLong));
}
