//! `mintmark.kubernetes.v1`: connects Kubernetes clusters. The rules are in `mintmark_state::kubernetes`.

use std::collections::BTreeMap;

use mintmark_access::Action;
use mintmark_proto::mintmark::kubernetes::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{
    ConnectKubernetesCluster, DeleteKubernetesCluster, command,
};
use mintmark_state::{ConnectedCluster, State, cluster_of_agent, cluster_of_entry};
use tonic::{Request, Response, Status};

use crate::request::error::ApiError;
use crate::request::{RequestGuard, parse_idempotency_key};

/// Implements `mintmark.kubernetes.v1.KubernetesClusters`.
#[derive(Debug, Clone)]
pub struct KubernetesService(pub RequestGuard);

impl wire::kubernetes_clusters_server::KubernetesClusters for KubernetesService {
    async fn connect_cluster(
        &self,
        request: Request<wire::ConnectClusterRequest>,
    ) -> Result<Response<wire::ClusterInfo>, Status> {
        let guard = &self.0;
        let action = Action::ConnectKubernetesCluster;
        let (_, permit) = guard.authorize(&request, action).await?;
        let key = parse_idempotency_key(&request)?;
        let cluster = request.into_inner().cluster.unwrap_or_default();
        let check = |state: &State| check_keeps_entries(state, &cluster);
        guard.consensus.read(check)?;
        let name = cluster.name.clone();
        let cluster = Some(cluster);
        let body = command::Body::ConnectKubernetesCluster(ConnectKubernetesCluster { cluster });
        guard.propose(permit.proposer(), body, key).await?;
        let found = guard.consensus.read(describe_all).remove(&name);
        Ok(Response::new(found.ok_or_else(|| ApiError::NotFound {
            item_name: format!("the Kubernetes cluster {name}"),
        })?))
    }

    async fn list_clusters(
        &self,
        request: Request<wire::ListClustersRequest>,
    ) -> Result<Response<wire::ListClustersResponse>, Status> {
        let action = Action::ListKubernetesClusters;
        let (caller, _) = self.0.authorize(&request, action).await?;
        let read = |state: &State| wire::ListClustersResponse {
            clusters: describe_all(state).into_values().collect(),
            trust_domain: state
                .trust_domain()
                .map(ToString::to_string)
                .unwrap_or_default(),
            server_addresses: state.servers().map(|one| one.api_address.clone()).collect(),
        };
        Ok(Response::new(
            self.0.read_with_query_slot(&caller, read).await,
        ))
    }

    async fn delete_cluster(
        &self,
        request: Request<wire::DeleteClusterRequest>,
    ) -> Result<Response<wire::DeleteClusterResponse>, Status> {
        let action = Action::DeleteKubernetesCluster;
        let (_, permit) = self.0.authorize(&request, action).await?;
        let key = parse_idempotency_key(&request)?;
        let body = command::Body::DeleteKubernetesCluster(DeleteKubernetesCluster {
            name: request.into_inner().name,
            even_unknown: false,
        });
        self.0.propose(permit.proposer(), body, key).await?;
        Ok(Response::new(wire::DeleteClusterResponse {}))
    }
}

/// Rejects an initial assignment that would delete all entries of a cluster defined in the configuration file. This
/// happens if the user reuses the cluster's name or forgets `--scope`.
fn check_keeps_entries(state: &State, spec: &wire::Cluster) -> Result<(), ApiError> {
    let name = spec.name.as_str();
    let new = ConnectedCluster::new(spec.clone(), 0);
    let (None, Ok(new)) = (state.connected_cluster(name), new) else {
        return Ok(());
    };
    let own = state.entries();
    let mut own = own.filter(|entry| cluster_of_entry(&entry.id) == Some(name));
    let Some(first) = own.next() else {
        return Ok(());
    };
    if new.check_entry(first).is_ok() || own.any(|entry| new.check_entry(entry).is_ok()) {
        return Ok(());
    }
    Err(ApiError::Invalid {
        field: "the assignment",
        problem: format!(
            "would delete all entries of the existing cluster {name}, such as that for {}: choose another name, or \
             cover them with --scope and --dns-suffix",
            first.spiffe_id
        ),
    })
}

fn describe_all(state: &State) -> BTreeMap<String, wire::ClusterInfo> {
    let mut all = BTreeMap::new();
    for cluster in state.connected_clusters().filter(|one| !one.is_deleted()) {
        let info = wire::ClusterInfo {
            cluster: Some(cluster.spec().clone()),
            updated_at_ms: cluster.updated_at_ms(),
            ..wire::ClusterInfo::default()
        };
        all.insert(cluster.name().to_owned(), info);
    }
    for entry in state.entries() {
        if let Some(info) = cluster_of_entry(&entry.id).and_then(|name| all.get_mut(name)) {
            info.entry_count = info.entry_count.saturating_add(1);
        }
    }
    let agents = state.agent_records().filter(|record| !record.banned);
    for agent in agents.filter_map(|record| record.agent_id.parse().ok()) {
        if let Some(info) = cluster_of_agent(&agent).and_then(|name| all.get_mut(name)) {
            info.agent_count = info.agent_count.saturating_add(1);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use mintmark_state::testing::{TestCluster, entry};

    use super::*;

    #[test]
    fn a_first_assignment_cannot_delete_all_entries_of_a_running_cluster() {
        let mut domain = TestCluster::with_governance();
        let agent = "/spire/agent/k8s_psat/own/n1";
        domain.create(entry("k8s.a.b.own", agent, "/ns/shop", &["k8s:ns:shop"]));
        for (name, path, is_accepted) in [
            ("own", "/clusters/own", false),
            ("own", "/ns", true),
            ("east", "/clusters/east", true),
        ] {
            let spec = wire::Cluster {
                name: name.to_owned(),
                identities: vec![path.to_owned()],
                namespace: "mintmark".to_owned(),
                ..wire::Cluster::default()
            };
            let checked = check_keeps_entries(&domain.state, &spec);
            assert_eq!(checked.is_ok(), is_accepted, "{name} {path}");
        }
    }
}
