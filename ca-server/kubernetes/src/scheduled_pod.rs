//! Describes a pod and its node as their agent would, so that servers can match entries without that agent.

use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::pod::Pod;
use mintmark_k8s::selectors::{SELECTOR_KIND, to_selectors};
use mintmark_state::ScheduledPod;

use super::settings::ClusterName;

/// Returns the selectors and agent ID that entries are matched against, or `None` if the node UID does not form a valid
/// agent ID.
#[must_use]
pub fn to_scheduled_pod(
    pod: &Pod,
    node_uid: &str,
    cluster: &ClusterName,
    trust_domain: &TrustDomain,
) -> Option<ScheduledPod> {
    let node = vec![
        ("cluster", cluster.as_str().to_owned()),
        ("agent_node_name", pod.spec.node_name.clone()),
        ("agent_node_uid", node_uid.to_owned()),
    ];
    Some(ScheduledPod {
        selectors: to_selectors(SELECTOR_KIND, pod.spec_selectors()).collect(),
        agent_id: cluster.agent_id(trust_domain, node_uid)?,
        node_selectors: to_selectors(AttestorKind::K8sPsat.name(), node).collect(),
    })
}
