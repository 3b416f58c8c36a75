//! Pods that want to become servers.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;

use axum::routing::{get, post};
use axum::{Json, Router};
use mintmark_k8s::KubernetesAccess;
use mintmark_k8s::testing::FakeKubernetesApi;
use mintmark_proto::mintmark::raft::v1::{Actor, RaiseFormat, RemoveServer, actor};
use mintmark_runtime::disk::{MODE_DIRECTORY, MODE_SECRET};
use mintmark_runtime::testing::MemoryHost;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::{Value, json};

use super::*;
use crate::testing::{START_TIME, TestServer, proposer};

/// A server in a namespace whose StatefulSet has three pods.
struct PodCluster {
    server: TestServer,
    pods: ServerPodVerifier,
    _api: FakeKubernetesApi,
}

/// Here a pod's token is its name.
async fn review(Json(asked): Json<Value>) -> Json<Value> {
    let user = json!({
        "username": "system:serviceaccount:mintmark:ca-server",
        "extra": {
            "authentication.kubernetes.io/pod-name": [asked.pointer("/spec/token")],
            "authentication.kubernetes.io/pod-uid": ["p"],
        },
    });
    let audiences = asked.pointer("/spec/audiences");
    Json(json!({"status": {"authenticated": true, "audiences": audiences, "user": user}}))
}

impl PodCluster {
    async fn new() -> Self {
        let server = Box::pin(TestServer::issuing(false)).await;
        let format = FORMAT_RELEASE_0_3;
        let raise = command::Body::RaiseFormat(RaiseFormat { format });
        server.apply(raise).await;
        let owner = json!({"kind": "StatefulSet", "uid": "s", "controller": true});
        let pod = json!({"metadata": {"uid": "p", "ownerReferences": [owner]}});
        let set = json!({"metadata": {"uid": "s"}, "spec": {"replicas": 3}});
        let router = Router::new()
            .route("/apis/authentication.k8s.io/v1/tokenreviews", post(review))
            .route(
                "/api/v1/namespaces/mintmark/pods/{name}",
                get(move || async move { Json(pod) }),
            )
            .route(
                "/apis/apps/v1/namespaces/mintmark/statefulsets/ca-server",
                get(move || async move { Json(set) }),
            );
        let machine = MemoryHost::new(START_TIME, 3);
        let host = machine.host();
        let api = FakeKubernetesApi::start(&host, "127.0.0.1:6443", "/k", router).await;
        let own = Path::new("/var/run/secrets/kubernetes.io/serviceaccount");
        host.disk.create_dir_all(own, MODE_DIRECTORY).unwrap();
        let namespace = own.join("namespace");
        let written = host.disk.write_atomic(&namespace, b"mintmark", MODE_SECRET);
        written.unwrap();
        let access = KubernetesAccess::Kubeconfig(api.config("token: server"));
        Self {
            server,
            pods: ServerPodVerifier::new(&host, access, "ca-server".to_owned()),
            _api: api,
        }
    }

    /// Requests admission of a new server as `name`, with the token of `pod`. `number` is unique to
    /// each server.
    async fn join(&self, number: u8, name: &str, pod: &str) -> Result<u64, String> {
        let context = &self.server;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let request = wire::JoinRequest {
            token: pod.to_owned(),
            is_pod_token: true,
            name: name.to_owned(),
            peer_csr: params.serialize_request(&key).unwrap().der().to_vec(),
            incarnation: vec![number; INCARNATION_LENGTH],
            peer_address: format!("{name}:8082"),
            api_address: format!("{name}:8081"),
            // Any valid key will do.
            vault_public_key: context
                .consensus
                .read(|state| state.server(1).unwrap().vault_public_key.clone()),
            format: u32::MAX,
        };
        let caller = Caller::anonymous("a pod".to_owned());
        let (guard, pods) = (&context.guard, Some(&self.pods));
        let joined = admit_server(guard, &context.signer.admission, pods, &caller, request).await;
        joined
            .map(|joined| joined.node_id)
            .map_err(|error| error.to_string())
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_joins_under_its_own_name_only_and_not_while_the_server_of_that_name_runs() {
    let cluster = PodCluster::new().await;
    let consensus = &cluster.server.consensus;
    let own = consensus.node_id();
    let joined = cluster.join(11, "ca-server-1", "ca-server-1").await;
    let name = |state: &State, id: u64| state.server(id).unwrap().name.clone();
    let joined = joined.unwrap();
    assert_eq!(consensus.read(|state| name(state, joined)), "ca-server-1");

    let other = cluster.join(12, "ca-server-2", "ca-server-1").await;
    assert!(other.unwrap_err().contains("is not ca-server-1"));
    let stranger = cluster.join(13, "web-0", "web-0").await;
    assert!(
        stranger
            .unwrap_err()
            .contains("not belong to the StatefulSet")
    );

    // The receiving server is itself the first pod, so the caller is using another pod's token.
    let mut first = consensus.read(|state| state.server(own).unwrap().clone());
    first.name = "ca-server-0".to_owned();
    let rename = AdmitServer {
        server: Some(first),
        ..AdmitServer::default()
    };
    let rename = command::Body::AdmitServer(rename);
    cluster.server.apply(rename).await;
    let second = cluster.join(14, "ca-server-0", "ca-server-0").await;
    assert!(second.unwrap_err().contains("is still running"));
    assert_eq!(consensus.read(|state| state.servers().count()), 2);
}

#[tokio::test(start_paused = true)]
async fn no_token_carries_the_pin_of_a_key_that_is_about_to_be_replaced() {
    let cluster = PodCluster::new().await;
    let guard = &cluster.server.guard;
    let request = wire::CreateServerTokenRequest::default();
    let admin = Actor {
        kind: actor::Kind::Local.into(),
        ..Actor::default()
    };
    let create = || create_server_token(guard, proposer(admin.clone()), &request);
    create().await.unwrap();

    let node_id = cluster
        .join(11, "ca-server-1", "ca-server-1")
        .await
        .unwrap();
    let removal = RemoveServer {
        node_id,
        compromised: true,
    };
    cluster
        .server
        .apply(command::Body::RemoveServer(removal))
        .await;
    assert!(matches!(create().await, Err(ApiError::NotReady(_))));
}
