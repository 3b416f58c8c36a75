//! Reconciles cluster membership with the StatefulSet that runs the servers.
//!
//! The leader publishes the cluster's pin in a ConfigMap for new pods. After a scale-down, the surplus servers are
//! removed one at a time. A server that lost its volume is also removed once its pod has rejoined as a new server. A
//! server whose vote is needed for quorum is never removed.

use std::collections::BTreeSet;
use std::time::Duration;

use ca_server_api::RequestGuard;
use ca_server_api::cluster::removal::remove_server;
use mintmark_access::proposer::Proposer;
use mintmark_attestation::server_pod::{count_replicas, pod_ordinal};
use mintmark_k8s::{KubernetesClient, KubernetesError};
use mintmark_kubernetes::settings::{ServerPodSettings, TRUST_DOMAIN_KEY_FIELD};
use mintmark_proto::mintmark::cluster::v1::RemoveServerRequest;
use mintmark_proto::mintmark::state::v1::Server;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_state::State;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::Instant;

/// How often the replica count is checked. Terminating pods wait for their removal.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the ConfigMap is rewritten, in case it was modified.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);

/// The controller for the servers' StatefulSet.
#[derive(Debug)]
pub struct ServerPodReconciler {
    guard: RequestGuard,
    api: KubernetesClient,
    settings: ServerPodSettings,
}

impl ServerPodReconciler {
    #[must_use]
    pub fn new(guard: RequestGuard, api: KubernetesClient, settings: ServerPodSettings) -> Self {
        Self {
            guard,
            api,
            settings,
        }
    }

    /// Runs the controller. Never returns.
    pub async fn run(&self) {
        let mut written: Option<(Vec<u8>, Instant)> = None;
        let mut last_problem = String::new();
        loop {
            let key = |state: &State| state.trust_domain_key().map(|key| key.spki_sha256.clone());
            let key = self.guard.consensus.read(key).unwrap_or_default();
            let is_written = written
                .as_ref()
                .is_some_and(|(last, at)| *last == key && at.elapsed() < REPUBLISH_INTERVAL);
            let mut outcome = Ok(());
            if !is_written && !key.is_empty() {
                outcome = self
                    .write_key(&key)
                    .await
                    .map_err(|error| describe_with_causes(&error));
                if outcome.is_ok() {
                    written = Some((key, Instant::now()));
                }
            }
            let outcome = outcome.and(self.remove_one().await);
            let problem = outcome.err().unwrap_or_default();
            if problem != last_problem && !problem.is_empty() {
                tracing::warn!(
                    problem,
                    "the cluster's members do not match the StatefulSet yet"
                );
            }
            last_problem = problem;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn write_key(&self, key: &[u8]) -> Result<(), KubernetesError> {
        let (namespace, name) = (self.api.own_namespace()?, &self.settings.config_map);
        let object = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": name},
            "data": {TRUST_DOMAIN_KEY_FIELD: hex::encode(key)},
        });
        let path = format!("/api/v1/namespaces/{namespace}/configmaps/{name}");
        self.api.apply(&path, &object).await.map(|IgnoredAny| ())
    }

    /// Removes the next surplus server, if any.
    async fn remove_one(&self) -> Result<(), String> {
        let set = &self.settings.stateful_set;
        let replicas = count_replicas(&self.api, set).await;
        let replicas = replicas.map_err(|error| describe_with_causes(&error))?;
        let consensus = &self.guard.consensus;
        let reachable = consensus.reachable_members();
        let next = consensus.read(|state| {
            let servers: Vec<&Server> = state.servers().collect();
            next_to_remove(&servers, set, replicas, &reachable)
        });
        let Some((node_id, name)) = next else {
            return Ok(());
        };
        let proposer = Proposer::server(consensus.node_id());
        let asked = RemoveServerRequest {
            node_id,
            ..RemoveServerRequest::default()
        };
        let removed = remove_server(&self.guard, proposer, &asked, None).await;
        removed.map_err(|error| {
            format!("cannot remove {name} yet: {}", describe_with_causes(&error))
        })?;
        tracing::info!(
            name,
            node_id,
            replicas,
            "removed a server, because its pod was replaced or scaled down"
        );
        Ok(())
    }
}

/// Returns the node ID and name of the next server to remove. This is the server with the highest ordinal among those
/// that exceed the replica count or were replaced by a newer server with the same name.
fn next_to_remove(
    servers: &[&Server],
    stateful_set: &str,
    replicas: u32,
    reachable: &BTreeSet<u64>,
) -> Option<(u64, String)> {
    // Scaling to zero only stops the cluster; the pods come back with their volumes.
    if replicas == 0 {
        return None;
    }
    let is_replaced = |server: &Server| {
        let mut others = servers.iter();
        !reachable.contains(&server.node_id)
            && others.any(|other| other.name == server.name && other.node_id > server.node_id)
    };
    let candidates = servers.iter().filter(|server| !server.leaving);
    let candidates = candidates.filter_map(|server| {
        let number = pod_ordinal(stateful_set, &server.name)?;
        (number >= replicas || is_replaced(server)).then_some((number, *server))
    });
    let (_, server) = candidates.max_by_key(|(number, server)| (*number, server.node_id))?;
    Some((server.node_id, server.name.clone()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::indexing_slicing, reason = "tests")]

    use super::*;

    fn server(node_id: u64, name: &str) -> Server {
        Server {
            node_id,
            name: name.to_owned(),
            ..Server::default()
        }
    }

    #[test]
    fn the_last_pods_leave_first_and_others_stay() {
        let all = [
            server(1, "ca-0"),
            server(2, "ca-1"),
            server(5, "ca-2"),
            server(6, "other"),
        ];
        let all: Vec<&Server> = all.iter().collect();
        let there = BTreeSet::from([1, 2, 5, 6]);
        let next = |replicas| next_to_remove(&all, "ca", replicas, &there).map(|(id, _)| id);
        assert_eq!(next(3), None);
        assert_eq!(next(2), Some(5));
        assert_eq!(next(1), Some(5));
        assert_eq!(next(0), None, "they only stop for a while");
        let leaving = Server {
            leaving: true,
            ..server(5, "ca-2")
        };
        let two = [all[0], all[1], &leaving];
        let next = next_to_remove(&two, "ca", 1, &there);
        assert_eq!(next.map(|(id, _)| id), Some(2));
    }

    #[test]
    fn a_server_whose_volume_was_lost_leaves_when_its_pod_has_joined_again() {
        let all = [server(1, "ca-0"), server(2, "ca-1"), server(4, "ca-1")];
        let all: Vec<&Server> = all.iter().collect();
        let next = |reachable: [u64; 2]| {
            let reachable = BTreeSet::from(reachable);
            next_to_remove(&all, "ca", 2, &reachable).map(|(id, _)| id)
        };
        assert_eq!(next([1, 4]), Some(2));
        assert_eq!(next([1, 2]), None, "the old one runs");
    }
}
