//! Several connected clusters, each with an API server of its own.
#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_attestation::k8s_psat::ConnectedClusters as _;
use mintmark_identity::pem;
use mintmark_k8s::testing::{FakeKubernetesApi, FakeKubernetesObjects};
use mintmark_proto::mintmark::raft::v1::DeleteKubernetesCluster;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_state::testing::connect_cluster;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::json;

use super::*;
use crate::settings::RawKubernetes;
use crate::testing::{POD_PATH, REQUEST_PATH, TestCluster, certificate_request, pod};

const IDS: &str = "/apis/spire.spiffe.io/v1alpha1/clusterspiffeids";
const BUNDLE: &str = "/api/v1/namespaces/mintmark/configmaps/mintmark-bundle";
const TRUST_BUNDLE: &str =
    "/apis/certificates.k8s.io/v1/clustertrustbundles/example.org:spiffe:bundle";

/// A server with the connected clusters `east` and `west`, but without their kubeconfigs.
struct Fleet {
    east: TestCluster,
    west: FakeKubernetesObjects,
    west_api: FakeKubernetesApi,
    clusters: Clusters,
}

impl Fleet {
    async fn new() -> Self {
        let east = TestCluster::new().await;
        east.finish_upgrade().await;
        let (server, host) = (&east.server, &east.api_server.host);
        let west = FakeKubernetesObjects::default();
        let west_api = FakeKubernetesApi::start(host, "127.0.0.1:7443", "/w", west.router()).await;
        for (name, objects) in [("east", &east.objects), ("west", &west)] {
            objects.put("/api/v1/nodes/node1", json!({"metadata": {"uid": "node"}}));
            objects.put("/api/v1/namespaces/shop", json!({}));
            objects.put(POD_PATH, pod());
            // Each cluster asks for the identities of both.
            for wanted in ["east", "west"] {
                let spec =
                    json!({"spiffeIDTemplate": format!("spiffe://example.org/{wanted}/web")});
                objects.put(&format!("{IDS}/{wanted}"), json!({"spec": spec}));
            }
            let connect = connect_cluster(name, &[&format!("/{name}")]);
            assert_eq!(server.apply(connect).await.detail, "");
        }
        let raw = RawKubernetes {
            kubeconfig_dir: Some("/k".into()),
            ..RawKubernetes::default()
        };
        let settings = raw.check(&mut |_, _| {});
        let clusters = Clusters::new(host, &server.consensus, Some(&settings), &[]);
        let controllers = Controllers {
            host: server.host.clone(),
            consensus: server.consensus.clone(),
            clusters: clusters.clone(),
            issuer: PodIssuer {
                issuer: Arc::clone(&server.signer.issuer),
                count_issued: Arc::new(|_| {}),
            },
            metrics: PublicationMetrics::default(),
            failures: east.failures.clone(),
            tasks: server.tasks.clone(),
        };
        server.tasks.spawn("controllers", controllers.run());
        Self {
            east,
            west,
            west_api,
            clusters,
        }
    }

    fn install_kubeconfig(&self, name: &str, address: &str, ca_file: &str) {
        let config = json!({
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
            "clusters": [{"name": "c", "cluster": {"server": address, "certificate-authority": ca_file}}],
            "users": [{"name": "c", "user": {"token": "server"}}],
        });
        self.east.api_server.write(name, &config.to_string());
    }

    fn install_east(&self) {
        self.install_kubeconfig("east", "https://127.0.0.1:6443", "/k/ca.crt");
    }

    fn install_west(&self) {
        let address = format!("https://{}", self.west_api.address);
        self.install_kubeconfig("west", &address, "/w/ca.crt");
    }

    /// Waits for every retry, and returns each entry as `CLUSTER PATH`.
    async fn entries(&self) -> Vec<String> {
        tokio::time::sleep(Duration::from_secs(40)).await;
        let mut all: Vec<String> = self.east.server.consensus.read(|state| {
            let entries = state.entries().map(|entry| {
                let cluster = mintmark_state::cluster_of_entry(&entry.id).unwrap();
                format!("{cluster} {}", entry.spiffe_id.path())
            });
            entries.collect()
        });
        all.sort();
        all
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_cluster_is_reported_and_delays_no_other() {
    let fleet = Fleet::new().await;
    fleet.install_east();
    assert_eq!(fleet.entries().await, ["east /east/web"]);
    assert!(fleet.east.objects.get(BUNDLE).is_some());
    let refusal = fleet.east.warning_about("west").await;
    assert!(
        refusal.contains("not assigned to Kubernetes cluster east"),
        "{refusal}"
    );
    let mut failures = fleet.east.failures.list();
    let (_, rejected) = failures.pop().unwrap();
    assert!(
        rejected.starts_with("Kubernetes cluster east: cannot apply ClusterSPIFFEID west"),
        "{rejected}"
    );
    let (jobs, reasons): (Vec<_>, Vec<_>) = failures.into_iter().unzip();
    assert_eq!(
        jobs,
        [ServerJob::KubernetesWatch, ServerJob::KubernetesCluster]
    );
    for reason in reasons {
        assert!(
            reason.starts_with("Kubernetes cluster west: ") && reason.contains("/k/west"),
            "{reason}"
        );
    }

    fleet.install_west();
    assert_eq!(fleet.entries().await, ["east /east/web", "west /west/web"]);
    assert!(fleet.west.get(BUNDLE).is_some());
    fleet.east.objects.delete(&format!("{IDS}/west"));
    fleet.west.delete(&format!("{IDS}/east"));
    assert_eq!(fleet.entries().await.len(), 2);
    assert_eq!(fleet.east.failures.list(), []);
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_cluster_loses_only_the_entries_that_an_admin_takes_away() {
    let fleet = Fleet::new().await;
    let server = &fleet.east.server;
    fleet.install_west();
    server
        .apply(connect_cluster("west", &["/east", "/west"]))
        .await;
    assert_eq!(fleet.entries().await, ["west /east/web", "west /west/web"]);
    let (settings, _) = fleet.clusters.find("west").unwrap();
    assert!(
        settings
            .service_accounts
            .contains("mintmark:mintmark-agent")
    );

    fleet.install_kubeconfig("west", "https://127.0.0.1:1", "/w/ca.crt");
    server.apply(connect_cluster("west", &["/west"])).await;
    assert_eq!(fleet.entries().await, ["west /west/web"]);

    for name in ["east", "west"] {
        let deletion = DeleteKubernetesCluster {
            name: name.to_owned(),
            even_unknown: false,
        };
        server.apply(Body::DeleteKubernetesCluster(deletion)).await;
    }
    assert_eq!(fleet.entries().await, [""; 0]);
    assert!(fleet.clusters.find("west").is_none());
    assert_eq!(fleet.clusters.names(), []);
    assert_eq!(fleet.east.failures.list(), []);
}

#[tokio::test(start_paused = true)]
async fn pod_certificates_are_issued_only_for_the_identities_assigned_to_the_cluster() {
    let fleet = Fleet::new().await;
    let (east, west) = (&fleet.east, &fleet.west);
    let assign_to_west = async |identities: &[&str]| {
        let mut body = connect_cluster("west", identities);
        if let Body::ConnectKubernetesCluster(connect) = &mut body {
            connect.cluster.as_mut().unwrap().signer_name = "example.org/spiffe".to_owned();
        }
        assert_eq!(east.server.apply(body).await.detail, "");
    };
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let request_leaf = async |objects: &FakeKubernetesObjects| {
        objects.delete(REQUEST_PATH);
        objects.put(REQUEST_PATH, certificate_request(&key));
        tokio::time::sleep(Duration::from_secs(40)).await;
        let request = objects.get(REQUEST_PATH).unwrap();
        let chain = request
            .pointer("/status/certificateChain")?
            .as_str()
            .unwrap();
        let chain = pem::parse_certificates(chain.as_bytes()).unwrap();
        Some(String::from_utf8_lossy(chain.first().unwrap()).into_owned())
    };
    for objects in [&east.objects, west] {
        objects.put(
            "/api/v1/nodes/node1",
            json!({"metadata": {"uid": "node-uid"}}),
        );
    }
    fleet.install_east();
    fleet.install_west();
    assign_to_west(&["/west"]).await;
    let leaf = request_leaf(west).await.unwrap();
    assert!(leaf.contains("spiffe://example.org/west/web"), "{leaf}");
    let roots = east.server.consensus.read(|state| {
        let bundle = state.trust_bundle().unwrap();
        pem::encode_certificates(bundle.x509.iter().map(|one| &one.certificate))
    });
    assert_eq!(
        west.get(TRUST_BUNDLE).unwrap().get("spec").unwrap(),
        &json!({"signerName": "example.org/spiffe", "trustBundle": roots})
    );
    // East has no signer name.
    assert_eq!(request_leaf(&east.objects).await, None);
    assert_eq!(east.objects.get(TRUST_BUNDLE), None);

    // An admin's entry matches the pod, so only the assignment withholds the identity.
    west.delete(&format!("{IDS}/west"));
    let agent = "/spire/agent/k8s_psat/west/node-uid";
    east.create("db", agent, "/db", &["k8s:ns:shop"]).await;
    assign_to_west(&["/west/other"]).await;
    assert_eq!(request_leaf(west).await, None);
    assign_to_west(&["/db"]).await;
    let leaf = request_leaf(west).await.unwrap();
    assert!(leaf.contains("spiffe://example.org/db"), "{leaf}");
}

#[tokio::test(start_paused = true)]
async fn the_resources_per_pod_are_limited() {
    let fleet = Fleet::new().await;
    for wanted in ["east", "west"] {
        fleet.west.delete(&format!("{IDS}/{wanted}"));
    }
    for n in 0..40 {
        let spec = json!({"spiffeIDTemplate": format!("spiffe://example.org/west/{n}")});
        fleet
            .west
            .put(&format!("{IDS}/r{n}"), json!({"spec": spec}));
    }
    fleet.install_west();
    assert_eq!(fleet.entries().await.len(), 32);
}

#[tokio::test(start_paused = true)]
async fn a_kubeconfig_cannot_use_the_credentials_of_another_cluster() {
    let fleet = Fleet::new().await;
    fleet.install_west();
    let cluster = json!({"server": "https://127.0.0.1:6443", "certificate-authority": "/k/ca.crt"});
    let config = json!({
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
        "clusters": [{"name": "c", "cluster": cluster}],
        "users": [{"name": "c", "user": {"tokenFile": "west"}}],
    });
    fleet.east.api_server.write("east", &config.to_string());
    assert_eq!(fleet.entries().await, ["west /west/web"]);
    let failures = format!("{:?}", fleet.east.failures.list());
    assert!(
        failures.contains("must contain its credentials"),
        "{failures}"
    );
}
