//! `kubectl mintmark explain pod`: explains which identities a pod receives, or why it receives none.

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::explain::{ExplainSubject, explain as explain_subject};
use mintmark_cli_common::kubectl::Kubectl;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::to_one_line;
use mintmark_k8s::pod::{Container, Pod, Volume};
use mintmark_proto::code;
use mintmark_proto::mintmark::agentadmin::v1::PodContainer;
use serde::Deserialize;

use super::failing_resources::describe_failing_resources;
use super::installation::DaemonPod;
use crate::command::explain;

/// Host directory that contains the socket shared by pods.
const SHARED_SOCKET_DIR: &str = "/run/mintmark/agent";
/// Default CSI driver name for socket volumes.
const DEFAULT_CSI_DRIVER: &str = "csi.spiffe.io";

/// Arguments of `kubectl mintmark explain pod`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kubectl mintmark explain pod web-0
  kubectl mintmark explain pod web-0 -n shop -c proxy -o wide")]
pub struct ExplainPodArgs {
    /// Pod name.
    name: String,
    /// Namespace of the pod (default: the kubeconfig context's namespace).
    #[arg(short, long)]
    namespace: Option<String>,
    /// Container name (default: the pod's first container).
    #[arg(short, long)]
    container: Option<String>,
}

impl ExplainPodArgs {
    /// Fetches the pod from the API server.
    pub async fn fetch_pod(&self, kubectl: &Kubectl) -> Result<Pod, Failure> {
        let mut arguments = vec!["pod", self.name.as_str()];
        if let Some(namespace) = &self.namespace {
            arguments.extend(["--namespace", namespace]);
        }
        kubectl.get(&arguments).await
    }

    /// Selects the named container, falling back to the annotated default and then to the pod's first container.
    fn container<'a>(&self, pod: &'a Pod) -> Result<&'a Container, Failure> {
        let default = pod.metadata.annotations.default_container.as_deref();
        // Native sidecars are init containers.
        let containers = || pod.spec.containers.iter().chain(&pod.spec.init_containers);
        let found = match self.container.as_deref().or(default) {
            Some(name) => containers().find(|one| one.name == name),
            None => containers().next(),
        };
        found.ok_or_else(|| {
            let names: Vec<&str> = containers().map(|one| &*one.name).collect();
            let what = format!("the pod {} has no such container", pod.metadata.name);
            let next = format!("choose one: {}", names.join(", "));
            Failure::new(code::POD_NOT_FOUND, what).with_next_step(next)
        })
    }
}

/// Queries a server and the agent on the pod's node.
pub async fn run(
    args: &ExplainPodArgs,
    pod: &Pod,
    agent: Option<&DaemonPod>,
    kubectl: &Kubectl,
    context: &Context,
) -> Result<(), Failure> {
    let container = args.container(pod)?;
    let subject = ExplainSubject::Pod(PodContainer {
        namespace: pod.metadata.namespace.clone(),
        pod: pod.metadata.name.clone(),
        container: container.name.clone(),
    });
    let explained = explain_subject(&subject, context).await;
    let obstacle = explain_missing_certificate(pod, kubectl).await;
    let obstacle = obstacle.or_else(|| find_obstacle(pod, container, agent));
    let has_obstacle = obstacle.is_some();
    let mut explanation = match (explained, obstacle) {
        (explained, None) => explained.map_err(|failure| match (failure.exit(), agent) {
            (Exit::NotFound, Some(DaemonPod { namespace, name, .. })) => failure.with_next_step(format!(
                "try again in a few seconds. If that does not help, see `kubectl -n {namespace} logs {name}`"
            )),
            _ => failure,
        })?,
        // If the agent could not be queried, report only the problem found in the pod.
        (explained, Some(obstacle)) => {
            let mut explanation = explained.unwrap_or_default();
            explanation.verdict = obstacle;
            explanation
        }
    };
    if let Some(problems) = describe_failing_resources(pod, kubectl).await {
        explanation.verdict = if has_obstacle || !explanation.matches.is_empty() {
            format!("{}. Also, {problems}", explanation.verdict)
        } else {
            format!("the container has no identity: {problems}")
        };
    }
    explain::print(&explanation, context)
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct EventList {
    items: Vec<Event>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Event {
    message: String,
    /// RFC 3339 in UTC, so timestamps sort lexicographically.
    last_timestamp: Option<String>,
}

/// Returns the latest event that the servers recorded for a pod awaiting its certificate. Returns `None` if there is no
/// event or the caller lacks permission to read events.
async fn explain_missing_certificate(pod: &Pod, kubectl: &Kubectl) -> Option<String> {
    let mut signers = pod
        .spec
        .volumes
        .iter()
        .filter_map(Volume::certificate_signer);
    if !pod.is_being_set_up() || signers.next().is_none() {
        return None;
    }
    // Select by UID: events outlive their pod, and a later pod may reuse the name.
    let selector = format!("involvedObject.uid={},source=mintmark", pod.metadata.uid);
    let namespace = &pod.metadata.namespace;
    let arguments = [
        "events",
        "--namespace",
        namespace,
        "--field-selector",
        &selector,
    ];
    let events: EventList = kubectl.get(&arguments).await.ok()?;
    let last = events
        .items
        .iter()
        .max_by_key(|event| &event.last_timestamp)?;
    Some(format!(
        "the pod has not started. Last warning from the servers: {}",
        to_one_line(&last.message)
    ))
}

/// Returns true if the volume provides the agent's socket, through this CSI driver or a host path.
fn gives_socket(volume: &Volume, csi_driver: Option<&str>) -> bool {
    let csi = volume.csi.as_ref().map(|csi| csi.driver.as_str());
    let shared = volume.host_path.as_ref();
    (csi.is_some() && csi == csi_driver)
        || shared.is_some_and(|shared| shared.path.starts_with(SHARED_SOCKET_DIR))
}

/// Explains the certificate's source if the kubelet writes it and the container has no agent socket.
fn explain_certificate_file(
    pod: &Pod,
    container: &Container,
    agent: Option<&DaemonPod>,
) -> Option<String> {
    let csi_driver = match agent {
        Some(agent) => agent.csi_driver.as_deref(),
        None => Some(DEFAULT_CSI_DRIVER),
    };
    let volumes = &pod.spec.volumes;
    let mut mounted = volumes.iter().filter(|volume| container.mounts(volume));
    if mounted.any(|volume| gives_socket(volume, csi_driver)) {
        return None;
    }
    let (volume, signer) = volumes
        .iter()
        .filter_map(|volume| volume.certificate_signer().map(|signer| (volume, signer)))
        // Prefer a volume that the container mounts.
        .min_by_key(|(volume, _)| !container.mounts(volume))?;
    let written = format!(
        "the kubelet writes the pod's certificate from {signer} into the volume {}",
        volume.name
    );
    if !container.mounts(volume) {
        return Some(format!(
            "{written}, but the container {} does not mount it",
            container.name
        ));
    }
    let (name, namespace) = (&pod.metadata.name, &pod.metadata.namespace);
    Some(format!(
        "{written}. If it is missing, check the pod's events: `kubectl -n {namespace} describe pod {name}`"
    ))
}

/// Checks for problems that prevent a container from reaching an agent, regardless of its entries.
fn find_obstacle(pod: &Pod, container: &Container, agent: Option<&DaemonPod>) -> Option<String> {
    let (name, namespace) = (&pod.metadata.name, &pod.metadata.namespace);
    if pod.spec.node_name.is_empty() {
        return Some(format!(
            "the pod is not scheduled on a node yet: see `kubectl -n {namespace} describe pod {name}`"
        ));
    }
    // A pod that gets its certificate from the kubelet needs neither an agent nor a socket.
    if let Some(verdict) = explain_certificate_file(pod, container, agent) {
        return Some(verdict);
    }
    let node = &pod.spec.node_name;
    let Some(agent) = agent else {
        return Some(format!("no agent is running on the pod's node {node}"));
    };
    if !agent.is_ready {
        let command = agent.diagnostic_command();
        return Some(format!(
            "the agent on the pod's node is not ready: see `{command}`"
        ));
    }
    let has_socket = |volume: &&Volume| gives_socket(volume, agent.csi_driver.as_deref());
    let Some(volume) = pod.spec.volumes.iter().find(has_socket) else {
        let driver = agent.csi_driver.as_deref().unwrap_or(DEFAULT_CSI_DRIVER);
        return Some(format!(
            "the pod has no socket: add the volume `csi: {{driver: {driver}, readOnly: true}}`, and mount it"
        ));
    };
    if !container.mounts(volume) {
        return Some(format!(
            "the container {} has no socket: it does not mount the volume {}",
            container.name, volume.name
        ));
    }
    // For example, the CSI driver may have rejected a volume.
    (pod.status.phase == "Pending").then(|| {
        format!("the pod has not started: see `kubectl -n {namespace} describe pod {name}`")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::kubectl::installation::DaemonKind;

    fn agent() -> DaemonPod {
        DaemonPod {
            kind: DaemonKind::Agent,
            namespace: "mintmark".to_owned(),
            name: "ca-agent-x".to_owned(),
            node: "node".to_owned(),
            is_pending: false,
            is_ready: true,
            csi_driver: Some("csi.spiffe.io".to_owned()),
        }
    }

    fn obstacle(spec: Value, phase: &str, agent: Option<&DaemonPod>) -> Option<String> {
        let pod = json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": spec, "status": {"phase": phase}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        find_obstacle(&pod, &pod.spec.containers[0], agent)
    }

    #[test]
    fn a_native_sidecar_can_be_selected_but_is_not_the_default() {
        let spec = json!({"containers": [{"name": "web"}], "initContainers": [{"name": "proxy"}]});
        let pod: Pod = serde_json::from_value(json!({ "spec": spec })).unwrap();
        for (named, expected) in [(None, "web"), (Some("proxy"), "proxy")] {
            let args = ExplainPodArgs {
                name: "web".to_owned(),
                namespace: None,
                container: named.map(String::from),
            };
            assert_eq!(args.container(&pod).unwrap().name, expected);
        }
    }

    #[test]
    fn a_pod_whose_kubelet_writes_its_certificate_needs_no_agent_and_no_socket() {
        let certificate = json!({"podCertificate": {"signerName": "example.org/spiffe"}});
        let volumes = json!([
            {"name": "empty", "projected": {"sources": null}},
            {"name": "token", "projected": {"sources": [{"serviceAccountToken": {}}]}},
            {"name": "files", "projected": {"sources": [certificate]}},
            {"name": "socket", "csi": {"driver": "csi.spiffe.io"}},
        ]);
        let mounting = |mounts: Value| {
            let containers = json!([{"name": "web", "volumeMounts": mounts}]);
            json!({"nodeName": "node", "containers": containers, "volumes": volumes.clone()})
        };
        for agent in [None, Some(agent())] {
            let files = mounting(json!([{"name": "files"}]));
            let found = obstacle(files, "Running", agent.as_ref()).unwrap();
            assert!(found.starts_with("the kubelet writes"), "{found}");
            assert!(found.contains("example.org/spiffe"), "{found}");
            assert!(found.contains("-n shop describe pod web"), "{found}");
        }
        let token = mounting(json!([{"name": "token"}]));
        let found = obstacle(token, "Running", None).unwrap();
        assert!(found.contains("files, but the container web"), "{found}");
        let both = mounting(json!([{"name": "files"}, {"name": "socket"}]));
        assert_eq!(obstacle(both, "Running", Some(&agent())), None);
    }

    #[test]
    fn what_keeps_a_pod_from_its_socket_is_named_with_a_remedy() {
        let mounted = json!([{"name": "web", "volumeMounts": [{"name": "spiffe"}]}]);
        let volume = json!([{"name": "spiffe", "csi": {"driver": "csi.spiffe.io"}}]);
        let good = json!({"nodeName": "node", "containers": mounted, "volumes": volume});
        assert_eq!(obstacle(good.clone(), "Running", Some(&agent())), None);
        let shared =
            json!([{"name": "spiffe", "hostPath": {"path": "/run/mintmark/agent/public"}}]);
        let with = |key: &str, value: Value| {
            let mut spec = good.clone();
            spec[key] = value;
            spec
        };
        let shared = with("volumes", shared);
        assert_eq!(obstacle(shared, "Running", Some(&agent())), None);

        let starting = DaemonPod {
            is_ready: false,
            ..agent()
        };
        let other = json!([{"name": "spiffe", "csi": {"driver": "other"}}]);
        for (spec, phase, agent, words) in [
            (
                with("nodeName", json!("")),
                "Pending",
                None,
                "describe pod web",
            ),
            (
                good.clone(),
                "Running",
                None,
                "no agent is running on the pod's node node",
            ),
            (good.clone(), "Running", Some(starting), "logs ca-agent-x"),
            (
                with("volumes", other),
                "Running",
                Some(agent()),
                "driver: csi.spiffe.io",
            ),
            (
                with("containers", json!([{"name": "web"}])),
                "Running",
                Some(agent()),
                "does not mount the volume spiffe",
            ),
            (good.clone(), "Pending", Some(agent()), "has not started"),
        ] {
            let found = obstacle(spec, phase, agent.as_ref()).unwrap();
            assert!(found.contains(words), "{found}");
        }
    }
}
