//! Fetches a pod using the operator's `kubectl`, and derives the selectors that the node's agent would report for it.

use std::time::Duration;

use mintmark_cli_common::kubectl::Kubectl;
use mintmark_client::failure::Failure;
use mintmark_identity::selector::Selector;
use mintmark_k8s::pod::{ContainerStatus, Pod};
use mintmark_k8s::selectors::{SELECTOR_KIND, to_selectors};
use mintmark_proto::code;

const KUBECTL_WAIT_MAX: Duration = Duration::from_secs(10);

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
            Err(Failure::new(code::KUBECTL_FAILED, what))
        });
        let pod = pod.map_err(|failure| {
            let get = arguments.join(" ");
            failure.with_next_step(format!(
                "check that `kubectl get {get}` works where `mintmark ui` runs, or enter the pod's selectors instead"
            ))
        })?;
        describe_container(&pod, self.container)
    }
}

/// Describes the named container, or kubectl's default container if no name is given.
fn describe_container(pod: &Pod, name: Option<&str>) -> Result<PodContainer, Failure> {
    let all = pod.spec.containers.iter().chain(&pod.spec.init_containers);
    let names: Vec<&str> = all.map(|one| one.name.as_str()).collect();
    let default = pod.metadata.annotations.default_container.as_deref();
    let name = name
        .or(default.filter(|name| names.contains(name)))
        .or(names.first().copied())
        .filter(|name| names.contains(name));
    let Some(name) = name else {
        let what = format!("the pod {} has no such container", pod.metadata.name);
        let next = format!("choose one: {}", names.join(", "));
        return Err(Failure::new(code::POD_NOT_FOUND, what).with_next_step(next));
    };
    let not_started = ContainerStatus {
        name: name.to_owned(),
        ..ContainerStatus::default()
    };
    let status = pod.status.containers().find(|one| one.name == name);
    let values = pod.selectors(status.or(Some(&not_started)));
    Ok(PodContainer {
        node: pod.spec.node_name.clone(),
        name: name.to_owned(),
        selectors: to_selectors(SELECTOR_KIND, values).collect(),
    })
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
                "annotations": {"kubectl.kubernetes.io/default-container": "web"},
                "ownerReferences": [{"kind": "ReplicaSet", "name": "web", "uid": "o"}],
            },
            "spec": {"nodeName": "n", "serviceAccountName": "web", "containers": [{"name": "proxy"}, {"name": "web"}]},
            "status": {"containerStatuses": [status("proxy"), status("web")], "initContainerStatuses": [status("init")]},
        }))
        .unwrap();
        let selectors = |name| -> Vec<String> {
            let container = describe_container(&pod, name).unwrap();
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
        let failure = describe_container(&pod, Some("db")).unwrap_err();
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
