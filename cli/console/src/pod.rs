//! Fetches a pod using the operator's `kubectl`, and derives the selectors that the node's agent would report for it.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_cli_common::kubectl::Kubectl;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::selector::Selector;
use serde::Deserialize;

const KUBECTL_WAIT_MAX: Duration = Duration::from_secs(10);
/// The annotation that specifies kubectl's default container.
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// `NAMESPACE/POD` or `NAMESPACE/POD/CONTAINER`.
#[derive(Debug, PartialEq, Eq)]
pub struct PodName<'a> {
    namespace: &'a str,
    pod: &'a str,
    container: Option<&'a str>,
}

/// A container as its agent sees it.
#[derive(Debug)]
pub struct PodContainer {
    /// Empty until the pod is scheduled.
    pub node: String,
    pub name: String,
    pub selectors: Vec<Selector>,
}

impl<'a> PodName<'a> {
    /// Accepts only valid Kubernetes names, so that kubectl cannot misinterpret a name as a flag.
    pub fn parse(text: &'a str) -> Option<Self> {
        let is_name = |name: &str| {
            let is_letter = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
            name.starts_with(is_letter) && name.chars().all(|c| is_letter(c) || "-.".contains(c))
        };
        let mut parts = text.split('/');
        let name = Self {
            namespace: parts.next()?,
            pod: parts.next()?,
            container: parts.next(),
        };
        (parts.next().is_none() && text.split('/').all(is_name)).then_some(name)
    }

    pub async fn inspect(&self) -> Result<PodContainer, Failure> {
        let (kubectl, arguments) = (
            Kubectl::default(),
            ["pod", self.pod, "--namespace", self.namespace],
        );
        let pod = tokio::time::timeout(KUBECTL_WAIT_MAX, kubectl.get::<Pod>(&arguments)).await;
        let pod = pod.unwrap_or_else(|_| {
            let what = format!(
                "kubectl did not respond within {} s",
                KUBECTL_WAIT_MAX.as_secs()
            );
            Err(Failure::new("MM-3022", Exit::Unavailable, what))
        });
        let pod = pod.map_err(|failure| {
            let get = arguments.join(" ");
            failure.with_next_step(format!(
                "check that `kubectl get {get}` works where `mintmark ui` runs, or enter the pod's selectors instead"
            ))
        })?;
        pod.container(self.container)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Pod {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    namespace: String,
    uid: String,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    owner_references: Vec<Owner>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Owner {
    kind: String,
    name: String,
    uid: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: String,
    service_account_name: String,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    container_statuses: Vec<Container>,
    init_container_statuses: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Container {
    name: String,
    image: String,
    #[serde(rename = "imageID")]
    image_id: String,
}

impl Pod {
    /// Describes the named container, or kubectl's default container if no name is given.
    fn container(&self, name: Option<&str>) -> Result<PodContainer, Failure> {
        let all = self
            .spec
            .containers
            .iter()
            .chain(&self.spec.init_containers);
        let names: Vec<&str> = all.map(|one| one.name.as_str()).collect();
        let default = self.metadata.annotations.get(DEFAULT_CONTAINER);
        let default = default
            .map(String::as_str)
            .filter(|name| names.contains(name));
        let name = name.or(default).or(names.first().copied());
        let name = name.filter(|name| names.contains(name)).ok_or_else(|| {
            let what = format!("the pod {} has no such container", self.metadata.name);
            let next = format!("choose one: {}", names.join(", "));
            Failure::new("MM-3023", Exit::NotFound, what).with_next_step(next)
        })?;
        Ok(PodContainer {
            node: self.spec.node_name.clone(),
            name: name.to_owned(),
            selectors: self.selectors(name),
        })
    }

    /// Must stay consistent with the agent's `k8s` attestor, which reads images from the pod status.
    fn selectors(&self, container: &str) -> Vec<Selector> {
        let Self {
            metadata,
            spec,
            status,
        } = self;
        let (running, init) = (&status.container_statuses, &status.init_container_statuses);
        let images =
            |name, one: &Container| [(name, one.image_id.clone()), (name, one.image.clone())];
        let mut found = vec![
            ("ns", metadata.namespace.clone()),
            ("sa", spec.service_account_name.clone()),
            ("node-name", spec.node_name.clone()),
            ("pod-uid", metadata.uid.clone()),
            ("pod-name", metadata.name.clone()),
            ("container-name", container.to_owned()),
            ("pod-image-count", running.len().to_string()),
            ("pod-init-image-count", init.len().to_string()),
        ];
        let own = running
            .iter()
            .chain(init)
            .filter(|one| one.name == container);
        found.extend(own.flat_map(|one| images("container-image", one)));
        found.extend(running.iter().flat_map(|one| images("pod-image", one)));
        found.extend(init.iter().flat_map(|one| images("pod-init-image", one)));
        let labels = metadata.labels.iter();
        found.extend(labels.map(|(key, value)| ("pod-label", format!("{key}:{value}"))));
        for Owner { kind, name, uid } in &metadata.owner_references {
            found.push(("pod-owner", format!("{kind}:{name}")));
            found.push(("pod-owner-uid", format!("{kind}:{uid}")));
        }
        let found = found.into_iter().filter(|(_, value)| !value.is_empty());
        let selectors = found.map(|(name, value)| Selector::new("k8s", format!("{name}:{value}")));
        selectors.filter_map(Result::ok).collect()
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::workload_selectors::K8S_SELECTOR_NAMES;

    use super::*;

    #[test]
    fn a_container_has_every_kind_of_selector_that_the_agent_reports() {
        let status =
            |name: &str| serde_json::json!({"name": name, "image": name, "imageID": "sha256:1"});
        let pod: Pod = serde_json::from_value(serde_json::json!({
            "metadata": {
                "name": "web-1", "namespace": "shop", "uid": "u", "labels": {"app": "web"},
                "annotations": {DEFAULT_CONTAINER: "web"},
                "ownerReferences": [{"kind": "ReplicaSet", "name": "web", "uid": "o"}],
            },
            "spec": {"nodeName": "n", "serviceAccountName": "web", "containers": [{"name": "proxy"}, {"name": "web"}]},
            "status": {"containerStatuses": [status("proxy"), status("web")], "initContainerStatuses": [status("init")]},
        }))
        .unwrap();
        let selectors = |name| -> Vec<String> {
            let container = pod.container(name).unwrap();
            container
                .selectors
                .iter()
                .map(ToString::to_string)
                .collect()
        };
        let default = selectors(None);
        for name in K8S_SELECTOR_NAMES {
            let prefix = format!("k8s:{name}:");
            assert!(default.iter().any(|one| one.starts_with(&prefix)), "{name}");
        }
        let proxy = "k8s:container-image:proxy".to_owned();
        assert!(!default.contains(&proxy) && selectors(Some("proxy")).contains(&proxy));
        let failure = pod.container(Some("db")).unwrap_err();
        assert_eq!(failure.next_step(), Some("choose one: proxy, web"));
    }

    #[test]
    fn only_kubernetes_names_reach_kubectl() {
        for text in ["shop/web-7d9f", "shop/web.1/proxy"] {
            assert!(PodName::parse(text).is_some(), "{text}");
        }
        for text in [
            "shop",
            "shop/",
            "shop/--all",
            "-n/web",
            "shop/a b",
            "a/b/c/d",
            "unix:path:/a",
        ] {
            assert_eq!(PodName::parse(text), None, "{text}");
        }
    }
}
