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

use axum::routing::{get, post};
use axum::{Json, Router};
use ca_server::config::RawConfig;
use ca_server::{RunningServer, Server};
use mintmark_identity::bundle::Bundle;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::testing::FakeKubernetesApi;
use mintmark_proto::spire::agent::DeleteAgentRequest;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::bundle::GetBundleRequest;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_runtime::Host;
use mintmark_runtime::config::{ConfigFormat, parse};
use mintmark_runtime::disk::MODE_PUBLIC;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use node_agent::Agent;
use node_agent::attestation::{k8s_psat::PsatSettings, registry::AttestationMethod};
use node_agent::config::AttestationEvidence;
use serde_json::{Value, json};
use tonic::transport::Channel;

/// Far beyond what anything here takes, so that a hang is a failure.
const PATIENCE: Duration = Duration::from_secs(60);
const AGENT: &str = "spiffe://example.org/spire/agent/k8s_psat/prod/n-1";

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

fn cluster() -> Router {
    let pod = json!({"metadata": {"uid": "p-1"}, "spec": {"nodeName": "worker-1"}});
    let node = json!({"metadata": {"uid": "n-1"}});
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    Router::new()
        .route(reviews, post(review))
        .route(
            "/api/v1/namespaces/spire/pods/agent-x",
            get(move || async move { Json(pod) }),
        )
        .route(
            "/api/v1/nodes/worker-1",
            get(move || async move { Json(node) }),
        )
}

async fn server(folder: &Path, kubeconfig: &Path) -> RunningServer {
    let folder = folder.display();
    let text = format!(
        "trust_domain = \"example.org\"\ndata_dir = \"{folder}/data\"\nlisten.api = \"127.0.0.1:0\"\n\
         listen.peer = \"127.0.0.1:0\"\nlisten.admin_socket = \"{folder}/admin.sock\"\n\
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
async fn an_agent_joins_with_the_token_of_its_pod_and_comes_back_after_an_eviction() {
    let folder = tempfile::tempdir().unwrap();
    let (host, path) = (Host::os(), |name: &str| folder.path().join(name));
    let api_folder = path("kubernetes").display().to_string();
    let api = FakeKubernetesApi::start(&host, "127.0.0.1:0", &api_folder, cluster()).await;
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
    let id = agent.agent_id().unwrap();
    assert_eq!(id.as_str(), AGENT);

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
