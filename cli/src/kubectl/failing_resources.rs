//! Finds the invalid or rejected `ClusterSPIFFEID`s that select a pod.

use mintmark_cli_common::kubectl::Kubectl;
use mintmark_client::notice::to_one_line;
use mintmark_k8s::label_selector::LabelSelector;
use mintmark_k8s::object::ObjectMetadata;
use mintmark_k8s::pod::Pod;
use serde::Deserialize;
use serde_json::Value;

/// Returns `None` if there are none, or if the caller may not list them.
pub async fn describe_failing_resources(pod: &Pod, kubectl: &Kubectl) -> Option<String> {
    let list: Value = kubectl.get(&["clusterspiffeids"]).await.ok()?;
    let namespace: Value = kubectl
        .get(&["namespace", &pod.metadata.namespace])
        .await
        .ok()?;
    let namespace = ObjectMetadata::deserialize(namespace.get("metadata")?).ok()?;
    let resources = list.get("items")?.as_array()?.iter();
    let problems: Vec<_> = resources
        .filter_map(|one| describe(one, &pod.metadata, &namespace))
        .collect();
    (!problems.is_empty()).then(|| problems.join("; "))
}

fn describe(resource: &Value, pod: &ObjectMetadata, namespace: &ObjectMetadata) -> Option<String> {
    for (path, object) in [
        ("/spec/podSelector", pod),
        ("/spec/namespaceSelector", namespace),
    ] {
        // An unreadable selector may be meant for this pod.
        if let Some(Ok(selector)) = resource.pointer(path).map(LabelSelector::deserialize)
            && !selector.matches(&object.labels)
        {
            return None;
        }
    }
    let name = resource.pointer("/metadata/name")?.as_str()?;
    let failure = format!("the servers cannot apply ClusterSPIFFEID {name}");
    if let Some(problem) = resource.pointer("/status/problem").and_then(Value::as_str) {
        let problem = to_one_line(problem);
        return Some(format!(
            "{failure} ({problem}): correct it with `kubectl edit clusterspiffeid {name}`"
        ));
    }
    // SPIRE's CRDs and our older ones store only the counts.
    let stats = resource.pointer("/status/stats")?;
    ["podEntryRenderFailures", "entryFailures"]
        .into_iter()
        .any(|count| stats.get(count).and_then(Value::as_u64) > Some(0))
        .then(|| format!("{failure}: `kubectl mintmark doctor` shows why"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failing_resource_is_named_unless_it_excludes_the_pod() {
        let (problem, other) = (
            json!({"problem": "typo"}),
            json!({"matchLabels": {"a": "b"}}),
        );
        let unreadable = json!({"matchExpressions": [{"key": "a", "operator": "in"}]});
        let found = |spec: Value, status: &Value| {
            let resource = json!({"metadata": {"name": "shop"}, "spec": spec, "status": status});
            let unlabelled = ObjectMetadata::default();
            describe(&resource, &unlabelled, &unlabelled).unwrap_or_default()
        };
        assert!(found(json!({}), &problem).contains("shop (typo)"));
        assert!(found(json!({"podSelector": unreadable}), &problem).contains("typo"));
        assert!(found(json!({}), &json!({"stats": {"entryFailures": 1}})).contains("doctor"));
        assert_eq!(
            found(json!({}), &json!({"stats": {"entryFailures": 0}})),
            ""
        );
        assert_eq!(found(json!({"podSelector": other}), &problem), "");
        assert_eq!(found(json!({"namespaceSelector": other}), &problem), "");
    }
}
