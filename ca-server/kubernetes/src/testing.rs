//! A server and a small Kubernetes API, for tests.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use mintmark_k8s::testing::{FakeKubernetesApi, FakeKubernetesObjects};
use mintmark_k8s::{KubernetesAccess, KubernetesClient};
use mintmark_proto::mintmark::raft::v1::{
    AttestNode, BanAgent, ChangeSettings, CreateEntries, DeleteEntries, RaiseFormat,
    ReplaceAuthorities, RevokeAuthority, TaintAuthority, UpdateEntries, actor, command,
    update_entries,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, Entry, PqMode, Selector};
use mintmark_runtime::job_failures::JobFailures;
use mintmark_runtime::testing::MemoryHost;
use mintmark_signer::testing::{START_TIME, TestSigner, new_csr};
use mintmark_state::{FORMAT_NEWEST, FORMAT_RELEASE_0_3, ScheduledPod};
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

    /// Sets `--pq full`, and waits until an ML-DSA authority is active.
    pub async fn enable_post_quantum(&self) {
        let consensus = &self.server.consensus;
        let mut settings = consensus.read(|state| state.settings().unwrap().clone());
        settings.set_pq(PqMode::Full);
        let change = command::Body::ChangeSettings(ChangeSettings {
            expected_revision: settings.revision,
            settings: Some(settings),
        });
        assert_eq!(self.server.apply(change).await.detail, "");
        let active = async {
            while !consensus.read(|state| state.issues_post_quantum()) {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(600), active)
            .await
            .unwrap();
    }

    pub async fn require_post_quantum(&self, id: &str) {
        let id = id.parse().unwrap();
        let entry = Some(Entry {
            key_type: "ml-dsa-65".to_owned(),
            require_post_quantum: true,
            ..self
                .server
                .consensus
                .read(|state| Entry::from(state.entry(&id).unwrap()))
        });
        let updates = vec![update_entries::Update {
            entry,
            expected_revision: 0,
        }];
        let updated = self
            .server
            .apply(command::Body::UpdateEntries(UpdateEntries { updates }))
            .await;
        assert_eq!(updated.items.first().unwrap().detail, "");
    }

    /// Waits for a warning about the object with this name, and returns its message.
    pub async fn warning_about(&self, name: &str) -> String {
        let message = self.objects.wait_for("/api/v1/events", |event| {
            let is_about = event.pointer("/involvedObject/name")? == name;
            let message = event.get("message")?.as_str()?;
            is_about.then(|| message.to_owned())
        });
        let limit = Duration::from_secs(100);
        tokio::time::timeout(limit, message).await.unwrap()
    }

    /// Creates an entry for all nodes of the cluster `prod`.
    pub async fn name_nodes(&self) {
        let parent = "/spire/server";
        self.create("nodes", parent, "/nodes", &["k8s_psat:cluster:prod"])
            .await;
    }

    /// Attests and bans the agent of a node in the cluster `prod`. Returns its ID.
    pub async fn ban_node(&self, node_uid: &str) -> String {
        let agent = format!("spiffe://example.org/spire/agent/k8s_psat/prod/{node_uid}");
        let attest = command::Body::AttestNode(AttestNode {
            agent_id: agent.clone(),
            attestation_type: "k8s_psat".to_owned(),
            csr_spki_sha256: vec![1; 32],
            can_reattest: true,
            evidence_sha256: vec![2; 32],
            ..AttestNode::default()
        });
        let attested = self.server.propose(actor::Kind::Nobody, attest).await;
        assert!(attested.node.is_some(), "{}", attested.detail);
        let agent_id = agent.clone();
        self.server
            .apply(command::Body::BanAgent(BanAgent { agent_id }))
            .await;
        agent
    }

    /// Replaces the active X.509 authority and revokes it, without waiting for its SVIDs to expire.
    pub async fn revoke_active_authority(&self) {
        let server = &self.server;
        let active = || {
            server.consensus.read(|state| {
                state
                    .active_authority(AuthorityKind::X509)
                    .unwrap()
                    .id
                    .clone()
            })
        };
        let authority_id = active();
        // An authority without a valid SVID would be retired at once.
        self.issue_unrelated_svid().await;
        let replace = ReplaceAuthorities {
            kinds: vec![AuthorityKind::X509.into()],
            keep_old: true,
            ..ReplaceAuthorities::default()
        };
        server
            .apply(command::Body::ReplaceAuthorities(replace))
            .await;
        let replaced = async {
            while active() == authority_id {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(900), replaced)
            .await
            .unwrap();
        let taint = TaintAuthority {
            authority_id: authority_id.clone(),
            spread_seconds: 0,
        };
        server.apply(command::Body::TaintAuthority(taint)).await;
        let revoke = RevokeAuthority { authority_id };
        server.apply(command::Body::RevokeAuthority(revoke)).await;
    }

    async fn issue_unrelated_svid(&self) {
        let (agent, selector) = ("/spire/agent/k8s_psat/prod/other", "k8s:ns:other");
        self.create("other", agent, "/other", &[selector]).await;
        let pod = ScheduledPod {
            selectors: [mintmark_identity::selector::Selector::parse(selector).unwrap()].into(),
            agent_id: format!("spiffe://example.org{agent}").parse().unwrap(),
            node_selectors: [].into(),
        };
        let issuer = &self.server.signer.issuer;
        let issued = issuer.issue_pod_svid(pod, Duration::from_secs(86_400), new_csr());
        issued.await.unwrap();
    }

    pub async fn delete(&self, id: &str) {
        let ids = vec![id.to_owned()];
        self.server
            .apply(command::Body::DeleteEntries(DeleteEntries { ids }))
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
