//! A server and a small Kubernetes API, for tests.
#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_k8s::testing::{FakeKubernetesApi, FakeKubernetesObjects};
use mintmark_k8s::{KubernetesAccess, KubernetesClient};
use mintmark_proto::mintmark::raft::v1::{CreateEntries, RaiseFormat, command};
use mintmark_proto::mintmark::state::v1::{Entry, Selector};
use mintmark_runtime::job_failures::JobFailures;
use mintmark_runtime::testing::MemoryHost;
use mintmark_signer::testing::{START_TIME, TestSigner};
use mintmark_state::{FORMAT_NEWEST, FORMAT_RELEASE_0_3};
use serde_json::{Value, json};

use crate::Watcher;

pub const POD_PATH: &str = "/api/v1/namespaces/shop/pods/web-1";
pub const REQUEST_PATH: &str =
    "/apis/certificates.k8s.io/v1/namespaces/shop/podcertificaterequests/r1";

pub struct TestCluster {
    pub server: TestSigner,
    pub objects: FakeKubernetesObjects,
    pub api: KubernetesClient,
    pub api_server: FakeKubernetesApi,
    pub failures: JobFailures,
}

impl TestCluster {
    pub async fn new() -> Self {
        let server = Box::pin(TestSigner::issuing(false)).await;
        let format = FORMAT_RELEASE_0_3;
        let raise = command::Body::RaiseFormat(RaiseFormat { format });
        server.apply(raise).await;
        let objects = FakeKubernetesObjects::default();
        let machine = MemoryHost::new(START_TIME, 3);
        let host = machine.host();
        let running =
            FakeKubernetesApi::start(&host, "127.0.0.1:6443", "/k", objects.router()).await;
        let access = KubernetesAccess::Kubeconfig(running.config("token: server"));
        Self {
            server,
            objects,
            api: KubernetesClient::new(host, access),
            api_server: running,
            failures: JobFailures::default(),
        }
    }

    pub fn watcher(&self) -> Watcher {
        let entropy = self.server.host.entropy.clone();
        Watcher::new(self.api.clone(), entropy, self.failures.clone())
    }

    /// Raises the cluster to the newest format.
    pub async fn finish_upgrade(&self) {
        let format = FORMAT_NEWEST;
        let raise = command::Body::RaiseFormat(RaiseFormat { format });
        assert_eq!(self.server.apply(raise).await.detail, "");
    }

    /// Waits for a warning about the object with this name, and returns its message.
    pub async fn warning_about(&self, name: &str) -> String {
        let message = self.objects.wait_for("/api/v1/events", |event| {
            let is_about = event.pointer("/involvedObject/name")? == name;
            let message = event.get("message")?.as_str()?;
            is_about.then(|| message.to_owned())
        });
        let limit = std::time::Duration::from_secs(100);
        tokio::time::timeout(limit, message).await.unwrap()
    }

    /// Creates an entry for all nodes of the cluster `prod`.
    pub async fn name_nodes(&self) {
        let parent = "/spire/server";
        self.create("nodes", parent, "/nodes", &["k8s_psat:cluster:prod"])
            .await;
    }

    pub async fn create(&self, id: &str, parent: &str, path: &str, selectors: &[&str]) {
        let selector = |text: &&str| {
            let (kind, value) = text.split_once(':').unwrap();
            Selector {
                kind: kind.to_owned(),
                value: value.to_owned(),
            }
        };
        let entry = Entry {
            id: id.to_owned(),
            spiffe_id: format!("spiffe://example.org{path}"),
            parent_id: format!("spiffe://example.org{parent}"),
            selectors: selectors.iter().map(selector).collect(),
            ..Entry::default()
        };
        let entries = vec![entry];
        let create = command::Body::CreateEntries(CreateEntries { entries });
        let created = self.server.apply(create).await;
        let problems = created.items.iter().map(|item| item.detail.as_str());
        assert_eq!(problems.collect::<String>(), "");
    }
}

/// A pod that is about to start.
pub fn pod() -> Value {
    json!({
        "metadata": {"uid": "pod-uid", "labels": {"app": "web"}},
        "spec": {
            "nodeName": "node1",
            "serviceAccountName": "web",
            "containers": [{"name": "web", "image": "web:1"}],
        },
        "status": {"phase": "Pending"},
    })
}

/// The request that a kubelet submits for [`pod`].
#[cfg(test)]
pub fn certificate_request(key: &rcgen::KeyPair) -> Value {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use rcgen::{CertificateParams, DistinguishedName};

    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let csr = params.serialize_request(key).unwrap();
    json!({"spec": {
        "signerName": "example.org/spiffe",
        "podName": "web-1",
        "podUID": "pod-uid",
        "serviceAccountName": "web",
        "nodeName": "node1",
        "nodeUID": "node-uid",
        "maxExpirationSeconds": 86_400,
        "stubPKCS10Request": STANDARD.encode(csr.der()),
    }})
}
