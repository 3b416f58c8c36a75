//! The `[kubernetes]` section, which configures the servers' own cluster and the location of credentials for connected
//! clusters.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use mintmark_attestation::server_pod::ServerPodVerifier;
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::{KubernetesAccess, is_object_name};
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use serde::Deserialize;

use super::entries::settings::{EntrySettings, RawEntrySettings};

/// The default cluster name.
const CLUSTER: &str = "kubernetes";
const KUBECONFIG_DIR: &str = "/etc/mintmark/kubeconfigs";
/// The agents' attestation method, which is part of their IDs.
const METHOD: &str = AttestorKind::K8sPsat.name();
/// The ConfigMap key that holds the hash of the trust-domain key. New servers use this hash to authenticate the
/// cluster.
pub const TRUST_DOMAIN_KEY_FIELD: &str = "trust-domain-key";

/// `[kubernetes]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawKubernetes {
    /// Name of the cluster, as in `attestation.k8s_psat.clusters`; default `kubernetes`.
    pub cluster: Option<String>,
    /// Path of a kubeconfig file. By default, the service account of the server's pod is used.
    pub kubeconfig: Option<PathBuf>,
    /// Directory containing a kubeconfig for each connected cluster, named after the cluster. Defaults to
    /// `/etc/mintmark/kubeconfigs`.
    pub kubeconfig_dir: Option<PathBuf>,
    /// Whether kubeconfigs may run credential plugins.
    pub allow_exec: bool,
    /// Signer name for Pod Certificates, such as `example.org/spiffe`. If unset, signing is disabled.
    pub signer_name: Option<String>,
    /// Set if the servers are the pods of a StatefulSet and join the cluster automatically.
    pub servers: Option<RawServerPods>,
    /// Set to create entries from custom resources.
    pub entries: Option<RawEntrySettings>,
}

/// `[kubernetes.servers]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawServerPods {
    /// Name of the StatefulSet, in the namespace of the server's pod.
    pub stateful_set: String,
    /// Address of the servers that are already running, as `host:port`.
    pub address: String,
    /// The ConfigMap in which the servers publish the cluster's pin.
    pub config_map: String,
    /// File with the pod's token for the audience `mintmark-server`.
    pub token_file: PathBuf,
}

/// The validated `[kubernetes.servers]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerPodSettings {
    pub stateful_set: String,
    pub address: Address,
    pub config_map: String,
    pub token_file: PathBuf,
}

/// The validated `[kubernetes]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubernetesSettings {
    pub cluster: ClusterName,
    pub access: KubernetesAccess,
    pub kubeconfigs: KubeconfigDirectory,
    pub signer_name: Option<SignerName>,
    pub servers: Option<ServerPodSettings>,
    pub entries: Option<EntrySettings>,
}

/// The kubeconfigs of connected clusters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubeconfigDirectory {
    pub path: PathBuf,
    pub allows_exec: bool,
}

impl Default for KubeconfigDirectory {
    fn default() -> Self {
        Self {
            path: KUBECONFIG_DIR.into(),
            allows_exec: false,
        }
    }
}

impl KubeconfigDirectory {
    #[must_use]
    pub fn access(&self, cluster: &str) -> KubernetesAccess {
        let path = self.path.join(cluster);
        match self.allows_exec {
            true => KubernetesAccess::KubeconfigWithExec(path),
            false => KubernetesAccess::SelfContainedKubeconfig(path),
        }
    }
}

/// A cluster name, as it appears in agent IDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterName(pub(crate) String);

/// A Kubernetes signer name: a domain that contains a dot, and a path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SignerName {
    domain: String,
    path: String,
}

impl RawKubernetes {
    pub fn check(
        &self,
        report_problem: &mut dyn FnMut(&'static str, String),
    ) -> KubernetesSettings {
        let cluster = self.cluster.clone().unwrap_or_else(|| CLUSTER.to_owned());
        let cluster = ClusterName(cluster);
        // Only the cluster name is being validated, so any trust domain will do.
        let sample = TrustDomain::parse("example.org").ok();
        if sample.is_some_and(|domain| cluster.agent_id(&domain, "uid").is_none()) {
            let problem = "is not valid in a SPIFFE ID: use only letters, digits and -._";
            report_problem("kubernetes.cluster", problem.to_owned());
        }
        let signer_name = self.signer_name.as_deref().map(str::parse::<SignerName>);
        let signer_name = match signer_name.transpose() {
            Ok(name) => name,
            Err(problem) => {
                report_problem("kubernetes.signer_name", problem);
                None
            }
        };
        let servers = self.servers.as_ref();
        let servers = servers.and_then(|servers| servers.check(report_problem));
        KubernetesSettings {
            cluster,
            access: KubernetesAccess::new(self.kubeconfig.clone(), self.allow_exec),
            kubeconfigs: KubeconfigDirectory {
                path: self
                    .kubeconfig_dir
                    .clone()
                    .unwrap_or_else(|| KUBECONFIG_DIR.into()),
                allows_exec: self.allow_exec,
            },
            signer_name,
            servers,
            entries: self.entries.as_ref().map(|raw| raw.check(report_problem)),
        }
    }
}

impl RawServerPods {
    fn check(
        &self,
        report_problem: &mut dyn FnMut(&'static str, String),
    ) -> Option<ServerPodSettings> {
        for (key, name) in [
            ("kubernetes.servers.stateful_set", &self.stateful_set),
            ("kubernetes.servers.config_map", &self.config_map),
        ] {
            if !is_object_name(name) {
                report_problem(key, "is required: the name of an object".to_owned());
            }
        }
        if self.token_file.as_os_str().is_empty() {
            let problem = "is required: the path of the pod's token file";
            report_problem("kubernetes.servers.token_file", problem.to_owned());
        }
        let address = Address::parse(&self.address);
        let address = address.map_err(|error| {
            report_problem("kubernetes.servers.address", error.to_string());
        });
        Some(ServerPodSettings {
            stateful_set: self.stateful_set.clone(),
            address: address.ok()?,
            config_map: self.config_map.clone(),
            token_file: self.token_file.clone(),
        })
    }
}

impl KubernetesSettings {
    /// Returns false if the section has only settings for connected clusters.
    #[must_use]
    pub fn describes_cluster(&self) -> bool {
        self.access != KubernetesAccess::InCluster
            || self.entries.is_some()
            || self.signer_name.is_some()
            || self.servers.is_some()
    }

    /// Applies `allow_exec` to the kubeconfig of another section.
    pub fn apply_allow_exec(&self, access: &mut KubernetesAccess) {
        if let KubernetesAccess::Kubeconfig(path) = access {
            *access = KubernetesAccess::new(Some(path.clone()), self.kubeconfigs.allows_exec);
        }
    }

    /// Returns the verifier for pods that request to join as servers, if automatic joining is enabled.
    #[must_use]
    pub fn server_pod_verifier(&self, host: &Host) -> Option<ServerPodVerifier> {
        let set = self.servers.as_ref()?.stateful_set.clone();
        Some(ServerPodVerifier::new(host, self.access.clone(), set))
    }
}

impl ClusterName {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the agent ID for a node, whether or not the agent exists.
    #[must_use]
    pub fn agent_id(&self, trust_domain: &TrustDomain, node_uid: &str) -> Option<SpiffeId> {
        if self.0.contains('/') || node_uid.contains('/') {
            return None;
        }
        SpiffeId::agent_id(trust_domain, METHOD, &format!("{}/{node_uid}", self.0)).ok()
    }
}

impl FromStr for SignerName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('/');
        let parts = parts.filter(|(domain, path)| {
            domain.contains('.') && is_object_name(domain) && is_object_name(path)
        });
        let Some((domain, path)) = parts else {
            return Err(format!(
                "is {text:?}, which is not a valid signer name: use a domain with a dot, followed by a path, \
                 such as example.org/spiffe"
            ));
        };
        Ok(Self {
            domain: domain.to_owned(),
            path: path.to_owned(),
        })
    }
}

impl fmt::Display for SignerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.domain, self.path)
    }
}

impl SignerName {
    /// Returns the signer name for a federated trust domain's bundle, or `None` if that name would be invalid in
    /// Kubernetes.
    #[must_use]
    pub fn for_federated_domain(&self, trust_domain: &TrustDomain) -> Option<Self> {
        format!("{self}.{trust_domain}").parse().ok()
    }

    /// Returns the required name prefix of this signer's ClusterTrustBundles.
    #[must_use]
    pub fn trust_bundle_name_prefix(&self) -> String {
        format!("{}:{}:", self.domain, self.path)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn names_that_kubernetes_or_a_spiffe_id_cannot_have_are_refused() {
        let faults = |cluster: &str, signer: &str| {
            let raw = RawKubernetes {
                cluster: Some(cluster.to_owned()),
                signer_name: Some(signer.to_owned()),
                ..RawKubernetes::default()
            };
            let mut keys = Vec::new();
            raw.check(&mut |key, _| keys.push(key));
            keys
        };
        assert!(faults("prod.eu", "example.org/spiffe").is_empty());
        assert_eq!(faults("a/b", "example.org/spiffe"), ["kubernetes.cluster"]);
        for signer in [
            "example/spiffe",
            "example.org",
            "example.org/",
            "example.org/a/b",
            "Example.org/a",
        ] {
            assert_eq!(
                faults("prod", signer),
                ["kubernetes.signer_name"],
                "{signer}"
            );
        }
    }

    #[test]
    fn each_federated_trust_domain_has_a_signer_of_its_own() {
        let own: SignerName = "example.org/spiffe".parse().unwrap();
        let partner = own.for_federated_domain(&TrustDomain::parse("partner.test").unwrap());
        let partner = partner.unwrap();
        assert_eq!(partner.to_string(), "example.org/spiffe.partner.test");
        assert_eq!(
            partner.trust_bundle_name_prefix(),
            "example.org:spiffe.partner.test:"
        );
        let unfit = TrustDomain::parse("under_score").unwrap();
        assert_eq!(own.for_federated_domain(&unfit), None);
    }
}
