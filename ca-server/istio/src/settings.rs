//! The `[istio]` section.

use std::collections::BTreeMap;
use std::fmt;

use mintmark_identity::entry::is_dns_name;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::is_object_name;
use serde::Deserialize;

use crate::ProxyError;

/// `[istio]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawIstio {
    /// The DNS names that proxies use to connect to the servers' API.
    pub dns_names: Vec<String>,
    /// The Kubernetes clusters whose proxies are served, by name.
    pub clusters: BTreeMap<String, RawIstioCluster>,
}

/// `[istio.clusters.NAME]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawIstioCluster {
    /// The service accounts of ztunnel, as `NAMESPACE:NAME`.
    pub node_accounts: Vec<String>,
}

/// The validated `[istio]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IstioSettings {
    /// These names are added to the server's own SVID, because proxies verify a host name rather than a SPIFFE ID.
    pub dns_names: Vec<String>,
    /// By cluster.
    pub(crate) node_accounts: BTreeMap<String, Vec<ServiceAccount>>,
}

impl RawIstio {
    /// Validates the section, calling `report_problem` with the key and the problem of each invalid value.
    pub fn check(&self, report_problem: &mut dyn FnMut(&'static str, String)) -> IstioSettings {
        if self.dns_names.is_empty() {
            let problem = "is required: the host name in the proxies' CA address";
            report_problem("istio.dns_names", problem.to_owned());
        }
        for name in self.dns_names.iter().filter(|name| !is_dns_name(name)) {
            let problem =
                format!("contains {name:?}, which is not a DNS name: omit any scheme and port");
            report_problem("istio.dns_names", problem);
        }
        if self.clusters.is_empty() {
            let problem =
                "is required: a table for each Kubernetes cluster whose proxies are served";
            report_problem("istio.clusters", problem.to_owned());
        }
        let mut node_accounts = BTreeMap::new();
        for (name, cluster) in &self.clusters {
            let accounts = cluster.node_accounts.iter().filter_map(|text| {
                let parts = text.split_once(':');
                let account = parts.and_then(|(namespace, name)| ServiceAccount::new(namespace, name));
                if account.is_none() {
                    let problem = format!("has the node account {text:?}: write NAMESPACE:NAME, such as mintmark:ztunnel");
                    report_problem("istio.clusters", problem);
                }
                account
            });
            node_accounts.insert(name.clone(), accounts.collect());
        }
        IstioSettings {
            dns_names: self.dns_names.clone(),
            node_accounts,
        }
    }
}

/// A service account, whose namespace and name are safe to use in a URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceAccount {
    namespace: String,
    name: String,
}

impl ServiceAccount {
    pub(crate) fn new(namespace: &str, name: &str) -> Option<Self> {
        (is_object_name(namespace) && is_object_name(name)).then(|| Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }

    /// Parses the only form of SPIFFE ID that Istio uses.
    pub(crate) fn from_spiffe_id(id: &str, domain: &TrustDomain) -> Result<Self, ProxyError> {
        let path = id.strip_prefix(&format!("spiffe://{domain}/ns/"));
        let parts = path.and_then(|path| path.split_once("/sa/"));
        let account = parts.and_then(|(namespace, name)| Self::new(namespace, name));
        account.ok_or_else(|| {
            let problem = format!(
                "is not spiffe://{domain}/ns/NAMESPACE/sa/ACCOUNT: set Istio's meshConfig.trustDomain to {domain}"
            );
            ProxyError::invalid("the requested identity", problem)
        })
    }

    pub(crate) fn spiffe_id(&self, domain: &TrustDomain) -> Result<SpiffeId, ProxyError> {
        let Self { namespace, name } = self;
        let id = SpiffeId::parse(&format!("spiffe://{domain}/ns/{namespace}/sa/{name}"));
        id.map_err(|error| ProxyError::invalid("the requested identity", error.to_string()))
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }
}

impl fmt::Display for ServiceAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.namespace, self.name)
    }
}
