//! Discovers the pods created by the Helm chart.

use mintmark_cli_common::kubectl::Kubectl;
use mintmark_client::failure::Failure;
use mintmark_k8s::pod::{Pod, PodList};
use mintmark_proto::code;

/// Label selector for all of the chart's pods.
const SELECTOR: &str = "app.kubernetes.io/name=mintmark,app.kubernetes.io/component";
const COMPONENT: &str = "app.kubernetes.io/component";

/// The type of a daemon, which also determines the container that it runs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DaemonKind {
    Server,
    Agent,
}

impl DaemonKind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
        }
    }
}

/// A pod that runs a Mintmark daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DaemonPod {
    pub kind: DaemonKind,
    pub namespace: String,
    pub name: String,
    /// Empty until the pod is scheduled.
    pub node: String,
    pub is_pending: bool,
    pub is_ready: bool,
    /// The CSI driver name, if this is an agent that provides a CSI driver.
    pub csi_driver: Option<String>,
}

impl DaemonPod {
    fn new(pod: Pod) -> Option<Self> {
        let kind = match pod.metadata.labels.get(COMPONENT)?.as_str() {
            "server" => DaemonKind::Server,
            "agent" => DaemonKind::Agent,
            _ => return None,
        };
        Some(Self {
            kind,
            is_pending: pod.status.phase == "Pending",
            is_ready: pod.is_ready(),
            csi_driver: pod.metadata.annotations.csi_driver.map(String::from),
            namespace: pod.metadata.namespace,
            name: pod.metadata.name,
            node: pod.spec.node_name,
        })
    }

    /// Returns the command that shows why the pod is not ready. A pending pod has events, but no log.
    pub fn diagnostic_command(&self) -> String {
        let verb = if self.is_pending {
            "describe pod"
        } else {
            "logs"
        };
        format!("kubectl -n {} {verb} {}", self.namespace, self.name)
    }
}

/// All pods of one installation.
#[derive(Debug)]
pub struct ClusterInstallation {
    pub pods: Vec<DaemonPod>,
    /// The server to query.
    pub server: DaemonPod,
}

impl ClusterInstallation {
    /// Finds the installation in `namespace`, or the only one in the cluster.
    pub async fn find(kubectl: &Kubectl, namespace: Option<&str>) -> Result<Self, Failure> {
        let mut arguments = vec!["pods", "--selector", SELECTOR];
        match namespace {
            Some(namespace) => arguments.extend(["--namespace", namespace]),
            None => arguments.push("--all-namespaces"),
        }
        let listed = kubectl.get(&arguments).await;
        let listed = listed.map_err(|failure| match namespace {
            None if failure.reason().contains("Forbidden") => {
                failure.with_next_step("specify Mintmark's namespace: --installed-in NAMESPACE")
            }
            _ => failure,
        })?;
        Self::from_pods(listed)
    }

    fn from_pods(listed: PodList) -> Result<Self, Failure> {
        let failed = |what: &str| Failure::new(code::POD_NOT_FOUND, what);
        let pods: Vec<DaemonPod> = listed
            .items
            .into_iter()
            .filter_map(DaemonPod::new)
            .collect();
        let mut servers = pods.iter().filter(|pod| pod.kind == DaemonKind::Server);
        let Some(first) = servers.next() else {
            return Err(failed("no Mintmark server is running in this cluster"));
        };
        if let Some(other) = servers.clone().find(|pod| pod.namespace != first.namespace) {
            let next = format!(
                "choose one: --installed-in {} or --installed-in {}",
                first.namespace, other.namespace
            );
            return Err(
                failed("Mintmark is installed more than once in this cluster").with_next_step(next),
            );
        }
        let server = std::iter::once(first)
            .chain(servers)
            .find(|pod| pod.is_ready);
        Ok(Self {
            server: server.unwrap_or(first).clone(),
            pods,
        })
    }

    pub fn agent_on(&self, node: &str) -> Option<&DaemonPod> {
        let mut agents = self.pods.iter().filter(|pod| pod.kind == DaemonKind::Agent);
        agents.find(|pod| pod.node == node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mintmark_client::failure::Exit;

    fn pods(list: &[(&str, &str, &str, bool)]) -> PodList {
        let items = list.iter().map(|(component, namespace, name, is_ready)| {
            let ready = if *is_ready { "True" } else { "False" };
            serde_json::json!({
                "metadata": {"name": name, "namespace": namespace, "labels": {COMPONENT: component}},
                "spec": {"nodeName": "node"},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            })
        });
        let items: Vec<_> = items.collect();
        serde_json::from_value(serde_json::json!({ "items": items })).unwrap()
    }

    #[test]
    fn a_server_that_is_ready_is_asked() {
        let found = ClusterInstallation::from_pods(pods(&[
            ("agent", "mintmark", "ca-agent-x", true),
            ("server", "mintmark", "ca-server-0", false),
            ("server", "mintmark", "ca-server-1", true),
        ]));
        let found = found.unwrap();
        assert_eq!(found.server.name, "ca-server-1");
        assert_eq!(found.agent_on("node").unwrap().name, "ca-agent-x");
        assert_eq!(found.agent_on("other"), None);
    }

    #[test]
    fn without_one_installation_the_next_step_is_named() {
        let two = [
            ("server", "a", "ca-server-0", true),
            ("server", "b", "ca-server-0", true),
        ];
        let several = ClusterInstallation::from_pods(pods(&two)).unwrap_err();
        assert_eq!(
            several.next_step(),
            Some("choose one: --installed-in a or --installed-in b")
        );
        let none = ClusterInstallation::from_pods(pods(&[])).unwrap_err();
        assert_eq!(
            (none.code(), none.exit()),
            (code::POD_NOT_FOUND, Exit::NotFound)
        );
    }
}
