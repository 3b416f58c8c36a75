//! Locates the API server of each known Kubernetes cluster, whether it is defined in the configuration file or is a
//! connected cluster.
//!
//! The configuration file takes precedence. A connected cluster's credentials are never replicated. Instead, each
//! server reads them from its own `kubeconfig_dir` on every request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mintmark_attestation::k8s_psat::ConnectedClusters;
use mintmark_attestation::k8s_psat::settings::ClusterSettings;
use mintmark_consensus::Consensus;
use mintmark_k8s::{KubernetesAccess, KubernetesClient};
use mintmark_runtime::host::Host;
use mintmark_state::{ConnectedCluster, State};
use parking_lot::Mutex;

use crate::settings::{ClusterName, KubeconfigDirectory, KubernetesSettings};

/// The name of the service account that the Helm chart creates for a connected cluster's agents.
const AGENT_ACCOUNT: &str = "mintmark-agent";

/// A cluster and a client for its API.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub name: ClusterName,
    pub api: KubernetesClient,
}

/// All clusters of a server. Clones share their clients.
#[derive(Debug, Clone)]
pub struct Clusters {
    host: Host,
    consensus: Consensus,
    /// The cluster of `[kubernetes]`, if that section describes one.
    pub(crate) local: Option<Arc<KubernetesSettings>>,
    configured: Arc<BTreeMap<String, KubernetesAccess>>,
    kubeconfigs: KubeconfigDirectory,
    /// Kept because a client caches the credentials from `exec`.
    clients: Arc<Mutex<BTreeMap<String, KubernetesClient>>>,
}

impl Clusters {
    /// `attested` is `attestation.k8s_psat.clusters`.
    #[must_use]
    pub fn new(
        host: &Host,
        consensus: &Consensus,
        settings: Option<&KubernetesSettings>,
        attested: &[ClusterSettings],
    ) -> Self {
        let local = settings.filter(|settings| settings.describes_cluster());
        let attested = attested.iter().map(|one| (one.name.as_str(), &one.access));
        let all = attested.chain(local.map(|one| (one.cluster.as_str(), &one.access)));
        let all = all.map(|(name, access)| (name.to_owned(), access.clone()));
        let kubeconfigs = settings.map(|settings| settings.kubeconfigs.clone());
        Self {
            host: host.clone(),
            consensus: consensus.clone(),
            local: local.cloned().map(Arc::new),
            configured: Arc::new(all.collect()),
            kubeconfigs: kubeconfigs.unwrap_or_default(),
            clients: Arc::default(),
        }
    }

    /// Returns a cluster, unless it is unknown or deleted.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Cluster> {
        let exists = self.consensus.read(|state| self.exists(state, name));
        exists.then(|| {
            let mut clients = self.clients.lock();
            let api = clients.entry(name.to_owned());
            let api =
                api.or_insert_with(|| KubernetesClient::new(self.host.clone(), self.access(name)));
            Cluster {
                name: ClusterName(name.to_owned()),
                api: api.clone(),
            }
        })
    }

    /// Returns the names of the clusters that [`Self::get`] finds.
    #[must_use]
    pub fn names(&self) -> Vec<ClusterName> {
        self.consensus.read(|state| {
            let connected = state.connected_clusters().map(ConnectedCluster::name);
            let configured = self.configured.keys().map(String::as_str);
            let names: BTreeSet<&str> = connected.chain(configured).collect();
            let names = names.into_iter().filter(|name| self.exists(state, name));
            names.map(|name| ClusterName(name.to_owned())).collect()
        })
    }

    fn exists(&self, state: &State, name: &str) -> bool {
        match state.connected_cluster(name) {
            Some(record) => !record.is_deleted(),
            None => self.configured.contains_key(name),
        }
    }

    fn access(&self, name: &str) -> KubernetesAccess {
        let configured = self.configured.get(name).cloned();
        configured.unwrap_or_else(|| self.kubeconfigs.access(name))
    }
}

impl ConnectedClusters for Clusters {
    fn is_empty(&self) -> bool {
        self.consensus
            .read(|state| state.connected_clusters().next().is_none())
    }

    fn find(&self, name: &str) -> Option<(ClusterSettings, KubernetesClient)> {
        let namespace =
            |state: &State| Some(state.connected_cluster(name)?.spec().namespace.clone());
        let account = format!("{}:{AGENT_ACCOUNT}", self.consensus.read(namespace)?);
        let api = self.get(name)?.api;
        let settings = ClusterSettings::with_defaults(name, account, self.access(name))?;
        Some((settings, api))
    }
}
