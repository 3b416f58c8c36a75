//! `[attestation.k8s_psat.clusters.NAME]`: the Kubernetes clusters whose nodes may attest.
//!
//! Only the listed service accounts can attest. Each API server maps to exactly one cluster name, so a node cannot
//! choose which cluster it is attributed to. Validation does not contact the API server.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use mintmark_k8s::KubernetesAccess;
use serde::Deserialize;

use super::METHOD;
use crate::ConfigFaultReporter;
use crate::agent_path::AgentPathTemplate;

/// The default audience, which SPIRE's agents also use.
const AUDIENCE: &str = "spire-server";
/// The template variable in an agent's path.
pub(super) const UID_TEMPLATE_VARIABLE: &str = "UID";

const CLUSTERS: &str = "attestation.k8s_psat.clusters";

/// `[attestation.k8s_psat]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawPsat {
    /// Keyed by the cluster name that agents send.
    pub clusters: BTreeMap<String, RawCluster>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawCluster {
    /// The agents' service accounts, `namespace:name`.
    pub service_accounts: Vec<String>,
    /// The accepted token audiences; defaults to `spire-server`.
    pub audiences: Option<Vec<String>>,
    /// The kubeconfig for the API server; defaults to the in-cluster configuration.
    pub kubeconfig: Option<PathBuf>,
    /// Node labels to expose as selectors.
    pub node_labels: Vec<String>,
    /// Agent pod labels to expose as selectors.
    pub pod_labels: Vec<String>,
    /// Whether agents are identified by their pod instead of their node.
    pub use_pod_uid: bool,
}

/// The validated settings of one cluster.
#[derive(Debug, Clone)]
pub struct ClusterSettings {
    /// The cluster name that agents send.
    pub name: String,
    /// The agents' service accounts, `namespace:name`.
    pub service_accounts: BTreeSet<String>,
    /// The accepted token audiences.
    pub audiences: Vec<String>,
    pub access: KubernetesAccess,
    /// Node labels to expose as selectors.
    pub node_labels: BTreeSet<String>,
    /// Agent pod labels to expose as selectors.
    pub pod_labels: BTreeSet<String>,
    /// Whether agents are identified by their pod instead of their node.
    pub use_pod_uid: bool,
    pub agent_path_template: AgentPathTemplate,
}

impl ClusterSettings {
    /// Returns the default settings for agents with this service account, or `None` if the name is invalid.
    #[must_use]
    pub fn with_defaults(name: &str, account: String, access: KubernetesAccess) -> Option<Self> {
        let raw = RawCluster {
            service_accounts: vec![account],
            ..RawCluster::default()
        };
        let settings = raw.check(name, &mut |_| {})?;
        Some(Self { access, ..settings })
    }
}

impl RawPsat {
    pub fn check(&self, report_fault: &mut ConfigFaultReporter<'_>) -> Vec<ClusterSettings> {
        let mut known = BTreeSet::new();
        let mut checked = Vec::new();
        for (name, raw) in &self.clusters {
            let mut wrong = |problem: &str| report_fault(CLUSTERS, format!("{name:?} {problem}"));
            if !known.insert(&raw.kubeconfig) {
                wrong(
                    "has the same connection settings as another cluster: give each cluster its own kubeconfig",
                );
            }
            checked.extend(raw.check(name, &mut wrong));
        }
        checked
    }
}

impl RawCluster {
    fn check(&self, name: &str, wrong: &mut impl FnMut(&str)) -> Option<ClusterSettings> {
        if self.service_accounts.is_empty() {
            wrong(
                "requires service_accounts: list the agents' service accounts, such as \"spire:spire-agent\"",
            );
        }
        for account in &self.service_accounts {
            let parts: Vec<_> = account.split(':').collect();
            if parts.len() != 2 || parts.contains(&"") {
                wrong(&format!(
                    "has the invalid service account {account:?}: expected namespace:name"
                ));
            }
        }
        let audiences = self.audiences.clone();
        let audiences = audiences.unwrap_or_else(|| vec![AUDIENCE.to_owned()]);
        if audiences.is_empty() || audiences.iter().any(String::is_empty) {
            wrong("requires audiences: without one, any token of its pods would be accepted");
        }
        let below = if self.use_pod_uid { "pod/" } else { "" };
        let template = format!("/{METHOD}/{name}/{below}{{{{ .{UID_TEMPLATE_VARIABLE} }}}}");
        let path = AgentPathTemplate::parse(METHOD, &template, &[UID_TEMPLATE_VARIABLE]);
        let Some(path) = path.ok().filter(|_| !name.contains(['/', '{'])) else {
            wrong("is not valid in a SPIFFE ID: use only letters, digits and -._");
            return None;
        };
        Some(ClusterSettings {
            name: name.to_owned(),
            service_accounts: self.service_accounts.iter().cloned().collect(),
            audiences,
            access: self
                .kubeconfig
                .clone()
                .map_or(KubernetesAccess::InCluster, KubernetesAccess::Kubeconfig),
            node_labels: self.node_labels.iter().cloned().collect(),
            pod_labels: self.pod_labels.iter().cloned().collect(),
            use_pod_uid: self.use_pod_uid,
            agent_path_template: path,
        })
    }
}
