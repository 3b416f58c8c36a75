//! A whole agent and a whole server, with a small Kubernetes API between them.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    clippy::large_futures,
    reason = "tests"
)]

use std::path::Path;
use std::time::Duration;

use axum::Json;
use axum::routing::post;
use ca_server::config::RawConfig;
use ca_server::{RunningServer, Server};
use mintmark_identity::bundle::Bundle;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::testing::{FakeKubernetesApi, FakeKubernetesObjects};
use mintmark_proto::spire::agent::DeleteAgentRequest;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::bundle::GetBundleRequest;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_runtime::Host;
use mintmark_runtime::config::{ConfigFormat, parse};
use mintmark_runtime::disk::MODE_PUBLIC;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use node_agent::attestation::{k8s_psat::PsatSettings, registry::AttestationMethod};
use node_agent::config::AttestationEvidence;
use node_agent::{Agent, RunningAgent};
use serde_json::{Value, json};
use tonic::transport::Channel;

/// Far beyond what anything here takes, so that a hang is a failure.
const PATIENCE: Duration = Duration::from_secs(60);
const AGENT: &str = "spiffe://example.org/spire/agent/k8s_psat/prod/n-1";
const NODE: &str = "/api/v1/nodes/worker-1";

async fn review(Json(asked): Json<Value>) -> Json<Value> {
    assert_eq!(asked["spec"]["token"], "pod-token");
    let extra = json!({
        "authentication.kubernetes.io/pod-name": ["agent-x"],
        "authentication.kubernetes.io/pod-uid": ["p-1"],
    });
    let user = json!({"username": "system:serviceaccount:spire:agent", "extra": extra});
    let audiences = asked["spec"]["audiences"].clone();
    Json(json!({"status": {"authenticated": true, "user": user, "audiences": audiences}}))
}

fn register_node(objects: &FakeKubernetesObjects, uid: &str) {
    objects.put(NODE, json!({"metadata": {"uid": uid}}));
}

fn start_pod(objects: &FakeKubernetesObjects, name: &str, uid: &str) {
    let pod = json!({"metadata": {"uid": uid}, "spec": {"nodeName": "worker-1"}});
    objects.put(&format!("/api/v1/namespaces/spire/pods/{name}"), pod);
}

fn cluster() -> FakeKubernetesObjects {
    let objects = FakeKubernetesObjects::default();
    register_node(&objects, "n-1");
    objects.put("/api/v1/namespaces/spire", json!({"metadata": {}}));
    start_pod(&objects, "agent-x", "p-1");
    let template = "spiffe://example.org/{{ .PodMeta.Name }}";
    let resource = json!({"spec": {"spiffeIDTemplate": template}});
    objects.put(
        "/apis/spire.spiffe.io/v1alpha1/clusterspiffeids/all",
        resource,
    );
    objects
}

/// A running pod keeps its SVID throughout, and a new pod gets one.
async fn register_node_again(objects: &FakeKubernetesObjects, agent: &RunningAgent) {
    let mut states = agent.watch_state();
    states
        .wait_for(|state| state.svids.len() == 1)
        .await
        .unwrap();
    objects.delete(NODE);
    register_node(objects, "n-2");
    let moved = states.wait_for(|state| {
        assert_eq!(state.svids.len(), 1, "the pod lost its SVID");
        state
            .entries
            .iter()
            .all(|one| one.entry.parent_id.path().ends_with("/n-2"))
    });
    moved.await.unwrap();
    start_pod(objects, "web", "p-2");
    states
        .wait_for(|state| state.svids.len() == 2)
        .await
        .unwrap();
}

async fn server(folder: &Path, kubeconfig: &Path) -> RunningServer {
    let folder = folder.display();
    let text = format!(
        "trust_domain = \"example.org\"\ndata_dir = \"{folder}/data\"\nlisten.api = \"127.0.0.1:0\"\n\
         listen.peer = \"127.0.0.1:0\"\nlisten.admin_socket = \"{folder}/admin.sock\"\n\
         [kubernetes]\ncluster = \"prod\"\nkubeconfig = {kubeconfig:?}\nentries = {{}}\n\
         [attestation.k8s_psat.clusters.prod]\nservice_accounts = [\"spire:agent\"]\nkubeconfig = {kubeconfig:?}\n"
    );
    let raw: RawConfig = parse(&text, ConfigFormat::Toml, Path::new("server.toml")).unwrap();
    let config = raw.check(&|_| None).unwrap();
    let server = Server::start(Host::os(), config).await.unwrap();
    let ready = tokio::time::timeout(PATIENCE, server.wait_until_ready()).await;
    ready.expect("the server is ready");
    server
}

fn admin(server: &RunningServer) -> Channel {
    let target = DialTarget::Unix(server.admin_socket().to_owned());
    create_channel(Host::os().network, target, ChannelOptions::default())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_joins_with_the_token_of_its_pod_and_comes_back_after_a_new_uid_and_an_eviction() {
    let folder = tempfile::tempdir().unwrap();
    let (host, path) = (Host::os(), |name: &str| folder.path().join(name));
    let api_folder = path("kubernetes").display().to_string();
    let objects = cluster();
    let router = objects
        .router()
        .route("/apis/authentication.k8s.io/v1/tokenreviews", post(review));
    let api = FakeKubernetesApi::start(&host, "127.0.0.1:0", &api_folder, router).await;
    let server = server(folder.path(), &api.config("token: server")).await;

    let mut client = BundleClient::new(admin(&server));
    let bundle = client.get_bundle(GetBundleRequest::default()).await;
    let bundle = Bundle::try_from(&bundle.unwrap().into_inner()).unwrap();
    let write = |name: &str, content: &[u8]| {
        let written = host.disk.write_atomic(&path(name), content, MODE_PUBLIC);
        written.unwrap();
        path(name)
    };
    let domain = TrustDomain::parse("example.org").unwrap();
    let address = server.api_address().parse().unwrap();
    let mut config = node_agent::Config::in_dir(domain, vec![address], &path("agent"));
    config.trust_bundle_path = Some(write("bundle.json", &bundle.to_document()));
    config.evidence = AttestationEvidence::Method(AttestationMethod::K8sPsat(PsatSettings {
        cluster: "prod".to_owned(),
        token_path: write("token", b"pod-token"),
    }));
    let mut agent = Agent::start(host.clone(), config).await.unwrap();
    let ready = tokio::time::timeout(PATIENCE, agent.wait_until_ready()).await;
    ready.expect("the agent is ready").unwrap();
    assert_eq!(agent.agent_id().unwrap().as_str(), AGENT);
    let back = tokio::time::timeout(PATIENCE, register_node_again(&objects, &agent)).await;
    back.expect("the node's pods have SVIDs");
    let id = agent.agent_id().unwrap();

    let consensus = server.consensus().clone();
    let mut applied = consensus.watch_position();
    let is_there = |id: &SpiffeId| consensus.read(|state| state.agent_record(id).is_some());
    let evicted = DeleteAgentRequest {
        id: Some((&id).into()),
    };
    let mut operator = AgentClient::new(admin(&server));
    operator.delete_agent(evicted).await.unwrap();
    let back = async {
        while !is_there(&id) {
            applied.changed().await.unwrap();
        }
    };
    let back = tokio::time::timeout(PATIENCE, back).await;
    back.expect("the agent attests again");
    agent.stop().await;
    server.shutdown(Duration::from_secs(1)).await;
}
