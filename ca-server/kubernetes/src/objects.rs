//! The parts of Kubernetes API objects that the server reads.

use std::collections::BTreeMap;

use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_state::ScheduledPod;
use serde::Deserialize;

use super::settings::ClusterName;

/// The metadata common to all objects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ObjectMetadata {
    pub name: String,
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    /// Distinguishes an object from a recreated object with the same name.
    pub uid: String,
    pub resource_version: String,
    pub labels: BTreeMap<String, String>,
    pub owner_references: Vec<OwnerReference>,
    pub creation_timestamp: String,
    /// Set once the object is being deleted.
    pub deletion_timestamp: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct OwnerReference {
    pub kind: String,
    pub name: String,
    pub uid: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Pod {
    pub metadata: ObjectMetadata,
    pub spec: PodSpec,
    pub status: PodStatus,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    /// Empty until the pod is scheduled.
    pub node_name: String,
    pub service_account_name: String,
    pub containers: Vec<Container>,
    pub init_containers: Vec<Container>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Container {
    pub image: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct PodStatus {
    pub phase: String,
}

impl Pod {
    /// Returns true if the pod is pending or running, and not being deleted.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        let is_running = matches!(self.status.phase.as_str(), "Pending" | "Running");
        is_running && self.metadata.deletion_timestamp.is_none()
    }

    /// Returns the selectors and agent ID that entries are matched against, or `None` if the node UID does not form a
    /// valid agent ID.
    #[must_use]
    pub fn to_pod_on_node(
        &self,
        node_uid: &str,
        cluster: &ClusterName,
        trust_domain: &TrustDomain,
    ) -> Option<ScheduledPod> {
        let node = [
            ("cluster", cluster.as_str()),
            ("agent_node_name", &self.spec.node_name),
            ("agent_node_uid", node_uid),
        ];
        let node = node.map(|(name, value)| (name, value.to_owned()));
        Some(ScheduledPod {
            selectors: selectors("k8s", self.facts()),
            agent_id: cluster.agent_id(trust_domain, node_uid)?,
            node_selectors: selectors("k8s_psat", node),
        })
    }

    /// Returns the pod-level selectors that an agent would report. Images come from the spec, because the containers
    /// are not running yet.
    fn facts(&self) -> Vec<(&'static str, String)> {
        let Self { metadata, spec, .. } = self;
        let mut facts = vec![
            ("ns", metadata.namespace.clone()),
            ("sa", spec.service_account_name.clone()),
            ("node-name", spec.node_name.clone()),
            ("pod-uid", metadata.uid.clone()),
            ("pod-name", metadata.name.clone()),
            ("pod-image-count", spec.containers.len().to_string()),
            (
                "pod-init-image-count",
                spec.init_containers.len().to_string(),
            ),
        ];
        let images = |name, containers: &[Container]| -> Vec<_> {
            let images = containers.iter().map(|one| (name, one.image.clone()));
            images.collect()
        };
        facts.extend(images("pod-image", &spec.containers));
        facts.extend(images("pod-init-image", &spec.init_containers));
        let labels = metadata.labels.iter();
        facts.extend(labels.map(|(key, value)| ("pod-label", format!("{key}:{value}"))));
        for OwnerReference { kind, name, uid } in &metadata.owner_references {
            facts.push(("pod-owner", format!("{kind}:{name}")));
            facts.push(("pod-owner-uid", format!("{kind}:{uid}")));
        }
        facts
    }
}

/// Builds selectors, skipping invalid values, since they cannot appear in any entry.
fn selectors<'a>(kind: &str, facts: impl IntoIterator<Item = (&'a str, String)>) -> Selectors {
    let facts = facts.into_iter().filter(|(_, value)| !value.is_empty());
    let selectors = facts.map(|(name, value)| Selector::new(kind, format!("{name}:{value}")));
    selectors.filter_map(Result::ok).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_has_the_selectors_that_agents_find_but_none_of_single_containers() {
        let pod = json!({
            "metadata": {
                "name": "web-1", "namespace": "shop", "uid": "u", "labels": {"app": "web"},
                "ownerReferences": [{"kind": "ReplicaSet", "name": "web", "uid": "0a"}],
            },
            "spec": {
                "nodeName": "node1", "serviceAccountName": "shopper",
                "containers": [{"name": "web", "image": "example.org/web:1"}],
            },
        });
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let selectors = selectors("k8s", pod.facts());
        let texts: Vec<String> = selectors.iter().map(ToString::to_string).collect();
        let expected = [
            "k8s:node-name:node1",
            "k8s:ns:shop",
            "k8s:pod-image-count:1",
            "k8s:pod-image:example.org/web:1",
            "k8s:pod-init-image-count:0",
            "k8s:pod-label:app:web",
            "k8s:pod-name:web-1",
            "k8s:pod-owner-uid:ReplicaSet:0a",
            "k8s:pod-owner:ReplicaSet:web",
            "k8s:pod-uid:u",
            "k8s:sa:shopper",
        ];
        assert_eq!(texts, expected);
    }
}
