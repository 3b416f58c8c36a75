//! Cluster discovery and scale-down for servers that run as the pods of a StatefulSet.
//!
//! - Only the first pod creates a cluster, and only if no server has recorded that one exists. A server that lost its
//!   volume therefore rejoins the others.
//! - A removed server deletes its data, because it could never rejoin with it. A server that is rejected by a restored
//!   cluster keeps its data.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ca_server_api::cluster::removal::wait_until_server_removed;
use futures_util::future::join_all;
use mintmark_attestation::server_pod::{count_replicas, pod_ordinal};
use mintmark_consensus::Consensus;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::{KubernetesClient, KubernetesError};
use mintmark_kubernetes::settings::{
    KubernetesSettings, ServerPodSettings, TRUST_DOMAIN_KEY_FIELD,
};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::network::Address;
use mintmark_state::State;
use serde::Deserialize;
use tokio::time::Instant;

use super::delete_former_membership;
use super::error::StartError;
use crate::cluster::join::{JoinTarget, fetch_epoch_and_bundle_sequence};
use crate::config::checked::JoinSecret;
use crate::config::{Config, JoinConfig};

/// How long a new server waits for the first server to start. Provisioning volumes can take several minutes.
const FIND_CLUSTER_TIMEOUT: Duration = Duration::from_secs(240);
/// Polling interval for finding the cluster.
const FIND_PAUSE: Duration = Duration::from_secs(1);
/// How long a server waits to be removed. The chart's termination grace period is longer.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClusterConfigMap {
    data: ClusterData,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct ClusterData {
    trust_domain_key: String,
}

/// Determines how this server joins the running servers. Returns `None` if it is the first server or is not part of a
/// StatefulSet.
///
/// # Errors
/// Fails if Kubernetes cannot be queried, or the first server does not create the cluster in time.
pub async fn discover_join_config(
    host: &Host,
    config: &Config,
) -> Result<Option<JoinConfig>, StartError> {
    let Some((kubernetes, servers)) = settings(config) else {
        return Ok(None);
    };
    let set = &servers.stateful_set;
    let number = pod_ordinal(set, &config.name).ok_or_else(|| {
        let name = &config.name;
        StartError::UnknownCluster(format!(
            "{name} is not the name of a pod of the StatefulSet {set}"
        ))
    })?;
    let api = KubernetesClient::new(host.clone(), kubernetes.access.clone());
    let began = Instant::now();
    loop {
        let problem = match read_cluster_key(&api, servers).await {
            Ok(Some(pin)) => {
                return Ok(Some(JoinConfig {
                    address: servers.address.clone(),
                    token: JoinSecret::PodToken(servers.token_file.clone()),
                    pin,
                }));
            }
            Ok(None) if number == 0 => return Ok(None),
            Ok(None) => format!("{set}-0 has not created the cluster yet: check its log"),
            Err(error) => describe_with_causes(&error),
        };
        if began.elapsed() > FIND_CLUSTER_TIMEOUT {
            return Err(StartError::UnknownCluster(problem));
        }
        tokio::time::sleep(FIND_PAUSE).await;
    }
}

fn settings(config: &Config) -> Option<(&KubernetesSettings, &ServerPodSettings)> {
    let kubernetes = config.kubernetes.as_ref()?;
    Some((kubernetes, kubernetes.servers.as_ref()?))
}

async fn read_cluster_key(
    api: &KubernetesClient,
    servers: &ServerPodSettings,
) -> Result<Option<[u8; 32]>, KubernetesError> {
    let namespace = api.own_namespace()?;
    let name = &servers.config_map;
    let path = format!("/api/v1/namespaces/{namespace}/configmaps/{name}");
    let known: ClusterConfigMap = api.get(&path).await?;
    let text = known.data.trust_domain_key;
    if text.is_empty() {
        return Ok(None);
    }
    let pin = <[u8; 32] as hex::FromHex>::from_hex(&text).ok();
    let damaged = || {
        KubernetesError::UnexpectedResponse(format!(
            "{TRUST_DOMAIN_KEY_FIELD} in {name} is not a key hash"
        ))
    };
    pin.map(Some).ok_or_else(damaged)
}

/// The pod that this server runs in.
#[derive(Debug)]
pub struct ServerPod {
    host: Host,
    api: KubernetesClient,
    servers: ServerPodSettings,
    trust_domain: TrustDomain,
    name: String,
    data: PathBuf,
    keys: PathBuf,
}

impl ServerPod {
    /// Returns `None` if no StatefulSet is configured.
    #[must_use]
    pub fn new(host: &Host, config: &Config) -> Option<Self> {
        let (kubernetes, servers) = settings(config)?;
        Some(Self {
            host: host.clone(),
            api: KubernetesClient::new(host.clone(), kubernetes.access.clone()),
            servers: servers.clone(),
            trust_domain: config.trust_domain.clone(),
            name: config.name.clone(),
            data: config.data_dir.clone(),
            keys: config.keys_dir.clone(),
        })
    }

    /// If this pod is being removed by a StatefulSet scale-down, keeps the server running until the leader has removed
    /// it, since its vote may be needed. Returns true if it has left the cluster.
    pub async fn leave_if_surplus(&self, consensus: &Consensus) -> bool {
        let set = &self.servers.stateful_set;
        let Some(number) = pod_ordinal(set, &self.name) else {
            return false;
        };
        match count_replicas(&self.api, set).await {
            // Scaling to zero is a temporary stop, not a removal.
            Ok(0) => return false,
            Ok(replicas) if number < replicas => return false,
            Ok(_) => {}
            Err(error) => {
                let error = describe_with_causes(&error);
                tracing::debug!(
                    error,
                    "cannot determine from Kubernetes whether this server is being scaled down"
                );
                return false;
            }
        }
        tracing::info!(
            "the StatefulSet was scaled down: waiting for the cluster to remove this server"
        );
        let leaving = wait_until_server_removed(consensus, consensus.node_id());
        let has_left = tokio::time::timeout(LEAVE_TIMEOUT, leaving).await.is_ok();
        if !has_left {
            tracing::warn!(
                "this server is stopping, but the cluster has not removed it; `mintmark cluster status` shows \
                 whether the others have a quorum"
            );
        }
        has_left
    }

    /// Returns true if this rejected server was removed from its cluster. A restored cluster also rejects its old
    /// servers, but one of them may hold the only copy of the lost data.
    pub async fn is_former_member(&self, consensus: &Consensus) -> bool {
        let own = consensus.node_id();
        let (epoch, knows_it, others) = consensus.read(|state: &State| {
            let knows_it = state.server(own).is_none_or(|server| server.leaving);
            let others = state.servers().filter(|server| server.node_id != own);
            let others: Vec<_> = others.map(|server| server.api_address.clone()).collect();
            (state.epoch(), knows_it, others)
        });
        if knows_it || is_one_epoch(epoch, &self.fetch_epochs(&others).await) {
            return true;
        }
        tracing::error!(
            "this server keeps its data: its peers reject it, but none confirms that it was removed; if the \
             cluster was restored and this data is no longer needed, delete the volume of its pod"
        );
        false
    }

    /// Returns the epochs of the servers that respond at these addresses.
    async fn fetch_epochs(&self, addresses: &[String]) -> Vec<u64> {
        // The cluster's key may differ from the key known to this server.
        let Ok(Some(pin)) = read_cluster_key(&self.api, &self.servers).await else {
            return Vec::new();
        };
        let addresses = addresses.iter().filter_map(|one| Address::parse(one).ok());
        let asked = addresses.map(|address| async move {
            let target = JoinTarget {
                address,
                pin,
                trust_domain: self.trust_domain.clone(),
            };
            fetch_epoch_and_bundle_sequence(&self.host, &target)
                .await
                .ok()
        });
        let positions = join_all(asked).await.into_iter().flatten();
        positions.map(|(epoch, _)| epoch).collect()
    }

    /// Deletes the data of a server that was removed, so that the pod can join again.
    pub fn delete_cluster_data(&self) {
        let disk = Arc::clone(&self.host.disk);
        match delete_former_membership(&*disk, &self.data, &self.keys) {
            Ok(()) => tracing::info!(
                "this server was removed from the cluster, and has deleted its data; when its pod starts again, it joins as \
                 a new server"
            ),
            Err(error) => tracing::error!(
                %error,
                "this server was removed from the cluster, but cannot delete its data: delete the volume of its \
                 pod"
            ),
        }
    }
}

/// Returns true if there is at least one other server and all other servers are in this epoch.
fn is_one_epoch(own: u64, others: &[u64]) -> bool {
    !others.is_empty() && others.iter().all(|other| *other == own)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::path::Path;

    use mintmark_kubernetes::testing::TestCluster;
    use mintmark_proto::mintmark::raft::v1::{AdmitServer, RemoveServer, command};
    use mintmark_proto::mintmark::state::v1::Server;
    use mintmark_runtime::disk::{MODE_DIRECTORY, MODE_SECRET};
    use mintmark_runtime::testing::MemoryHost;

    use super::*;
    use ca_server_api::testing::START_TIME;

    #[test]
    fn a_restored_cluster_does_not_make_the_servers_of_before_delete_anything() {
        assert!(is_one_epoch(1, &[1, 1]));
        assert!(!is_one_epoch(1, &[1, 2]));
        assert!(!is_one_epoch(1, &[]), "nobody answers");
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_others_refuse_keeps_its_data_until_it_knows_that_it_was_removed() {
        let cluster = TestCluster::new().await;
        let context = &cluster.server;
        let pod = ServerPod {
            host: context.host.clone(),
            api: cluster.api.clone(),
            servers: ServerPodSettings {
                stateful_set: "ca-server".to_owned(),
                address: "ca:8081".parse().unwrap(),
                config_map: "ca-cluster".to_owned(),
                token_file: "/token".into(),
            },
            trust_domain: TrustDomain::parse("example.org").unwrap(),
            name: "ca-server-0".to_owned(),
            data: "/data".into(),
            keys: "/keys".into(),
        };
        assert!(!pod.is_former_member(&context.consensus).await);

        let other = Server {
            name: "ca-server-1".to_owned(),
            incarnation: vec![8; 16],
            peer_spki_sha256: vec![8; 32],
            ..Server::default()
        };
        let admit = AdmitServer {
            server: Some(other),
            ..AdmitServer::default()
        };
        let remove = RemoveServer {
            node_id: context.consensus.node_id(),
            ..RemoveServer::default()
        };
        cluster
            .server
            .apply(command::Body::AdmitServer(admit))
            .await;
        cluster
            .server
            .apply(command::Body::RemoveServer(remove))
            .await;
        assert!(pod.is_former_member(&context.consensus).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_former_member_keeps_its_key_encryption_key_and_what_lies_beside_its_data() {
        let machine = MemoryHost::new(START_TIME, 5);
        let host = machine.host();
        let files = [
            "/s/data/server.json",
            "/s/data/raft/log",
            "/s/keys/kek",
            "/s/keys/peer.key",
            "/s/keys/vault.key",
            "/s/backups/1",
        ];
        for file in files.map(Path::new) {
            let folder = file.parent().unwrap();
            host.disk.create_dir_all(folder, MODE_DIRECTORY).unwrap();
            host.disk.write_atomic(file, b"x", MODE_SECRET).unwrap();
        }
        let (data, keys) = (Path::new("/s/data"), Path::new("/s/keys"));
        delete_former_membership(&*host.disk, data, keys).unwrap();
        let mut left = files.to_vec();
        left.retain(|file| host.disk.exists(Path::new(file)).unwrap());
        assert_eq!(left, ["/s/keys/kek", "/s/backups/1"]);
    }
}
