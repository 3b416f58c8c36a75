//! Tests that the signer fulfils a kubelet's request or reports the reason for denying it.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::time::Duration;

use mintmark_identity::pem;
use mintmark_proto::mintmark::raft::v1::{CreateEntries, command};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519};
use serde_json::{Value, json};

use super::*;
use crate::testing::{POD_PATH, REQUEST_PATH, TestCluster, certificate_request, pod};

/// A cluster whose signer runs.
async fn cluster() -> TestCluster {
    let cluster = TestCluster::new().await;
    let raw = crate::settings::RawKubernetes {
        cluster: Some("prod".to_owned()),
        ..Default::default()
    };
    let settings = raw.check(&mut |_, _| {});
    let name = "example.org/spiffe".parse().unwrap();
    let signer = PodCertificateSigner {
        host: cluster.server.host.clone(),
        consensus: cluster.server.consensus.clone(),
        issuer: PodIssuer {
            issuer: Arc::clone(&cluster.server.signer.issuer),
            count_issued: Arc::new(|_| {}),
        },
        api: cluster.api.clone(),
        watcher: cluster.watcher(),
        cluster: settings.cluster,
        name,
    };
    let tasks = cluster.server.tasks.clone();
    tasks.spawn("signer", async move { signer.run().await });
    cluster
}

async fn cluster_with_entry(selector: &str) -> TestCluster {
    let cluster = cluster().await;
    cluster.name_nodes().await;
    cluster.create("web", "/nodes", "/web", &[selector]).await;
    cluster
}

async fn answer(cluster: &TestCluster) -> Value {
    let found = |request: &Value| request.get("status").cloned();
    let waiting = cluster.objects.wait_for(ALL, found);
    tokio::time::timeout(Duration::from_secs(90), waiting)
        .await
        .unwrap()
}

/// Submits a new request, and returns the certificate chain if one is issued.
async fn request_chain(cluster: &TestCluster) -> Option<Value> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    cluster.objects.delete(REQUEST_PATH);
    cluster.objects.put(REQUEST_PATH, certificate_request(&key));
    tokio::time::sleep(Duration::from_secs(5)).await;
    let request = cluster.objects.get(REQUEST_PATH).unwrap();
    request.pointer("/status/certificateChain").cloned()
}

const ALL: &str = request::REQUESTS_PATH;

#[tokio::test(start_paused = true)]
async fn a_pod_gets_the_identity_that_its_entry_gives() {
    let cluster = cluster().await;
    cluster.name_nodes().await;
    let selectors = ["k8s:ns:shop", "k8s:pod-label:app:web"];
    cluster.create("web", "/nodes", "/web", &selectors).await;
    cluster.objects.put(POD_PATH, pod());
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    cluster.objects.put(REQUEST_PATH, certificate_request(&key));

    let status = answer(&cluster).await;
    assert_eq!(status["conditions"][0]["type"], "Issued", "{status}");
    let chain = status["certificateChain"].as_str().unwrap();
    let chain = pem::parse_certificates(chain.as_bytes()).unwrap();
    let leaf = String::from_utf8_lossy(&chain[0]);
    assert!(leaf.contains("spiffe://example.org/web"), "{leaf}");
    let times =
        ["notBefore", "beginRefreshAt", "notAfter"].map(|name| status[name].as_str().unwrap());
    assert!(times.is_sorted(), "{times:?}");
    assert!(
        times
            .iter()
            .all(|time| time.len() == "2026-11-24T11:00:00Z".len()),
        "{times:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_pod_without_an_entry_is_told_and_gets_its_identity_later() {
    let cluster = cluster().await;
    cluster.name_nodes().await;
    cluster.objects.put(POD_PATH, pod());
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    cluster.objects.put(REQUEST_PATH, certificate_request(&key));
    let event = cluster
        .objects
        .wait_for("/api/v1/events", |event| Some(event.clone()))
        .await;
    assert_eq!(event["involvedObject"]["uid"], "pod-uid");
    assert_eq!(event["reason"], "NoRegistrationEntry");
    let message = event["message"].as_str().unwrap();
    assert!(message.contains("k8s:ns:shop and k8s:sa:web"), "{message}");
    assert!(
        cluster
            .objects
            .get(REQUEST_PATH)
            .unwrap()
            .get("status")
            .is_none()
    );

    cluster
        .create("web", "/nodes", "/web", &["k8s:sa:web"])
        .await;
    let status = answer(&cluster).await;
    assert_eq!(status["conditions"][0]["type"], "Issued", "{status}");
    assert_eq!(cluster.objects.list("/api/v1/events").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_pod_whose_entry_comes_just_after_its_request_gets_no_warning() {
    let cluster = cluster().await;
    cluster.name_nodes().await;
    cluster.objects.put(POD_PATH, pod());
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    cluster.objects.put(REQUEST_PATH, certificate_request(&key));
    tokio::time::sleep(ENTRY_GRACE / 10).await;
    cluster
        .create("web", "/nodes", "/web", &["k8s:sa:web"])
        .await;

    let status = answer(&cluster).await;
    assert_eq!(status["conditions"][0]["type"], "Issued", "{status}");
    tokio::time::sleep(ENTRY_GRACE * 2).await;
    assert_eq!(cluster.objects.list("/api/v1/events").len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_told_that_the_agent_of_its_node_is_banned() {
    let cluster = cluster_with_entry("k8s:sa:web").await;
    let agent = cluster.ban_node("node-uid").await;

    cluster.objects.put(POD_PATH, pod());
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    cluster.objects.put(REQUEST_PATH, certificate_request(&key));
    let event = cluster
        .objects
        .wait_for("/api/v1/events", |event| Some(event.clone()))
        .await;
    assert_eq!(event["reason"], "NoPodCertificate");
    let message = event["message"].as_str().unwrap();
    assert!(message.contains("is banned"), "{message}");
    assert!(message.contains(&agent), "{message}");
    assert_eq!(request_chain(&cluster).await, None);
}

#[tokio::test(start_paused = true)]
async fn only_what_can_never_pass_is_denied() {
    let cluster = cluster().await;
    cluster.objects.put(POD_PATH, pod());
    let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
    cluster.objects.put(REQUEST_PATH, certificate_request(&key));
    let status = answer(&cluster).await;
    assert_eq!(status["conditions"][0]["type"], "Denied");
    assert_eq!(status["conditions"][0]["reason"], "UnsupportedKeyType");
    assert_eq!(status.as_object().unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_does_not_fit_its_pod_gets_nothing() {
    let cluster = cluster_with_entry("k8s:ns:shop").await;
    cluster.objects.put(POD_PATH, pod());
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    for (field, value) in [
        ("podUID", "other"),
        ("nodeName", "node2"),
        ("serviceAccountName", "admin"),
        ("podName", "../../nodes/x"),
    ] {
        let mut request = certificate_request(&key);
        request["spec"][field] = json!(value);
        cluster.objects.put(REQUEST_PATH, request);
        tokio::time::sleep(Duration::from_secs(5)).await;
        let request = cluster.objects.get(REQUEST_PATH).unwrap();
        assert!(request.get("status").is_none(), "{field}");
        cluster.objects.delete(REQUEST_PATH);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_can_renew_after_a_revocation_but_not_after_its_entry_is_deleted() {
    let cluster = cluster_with_entry("k8s:sa:web").await;
    cluster.objects.put(POD_PATH, pod());
    assert!(request_chain(&cluster).await.is_some());
    cluster.revoke_active_authority().await;
    assert!(request_chain(&cluster).await.is_some());
    cluster.delete("web").await;
    assert_eq!(request_chain(&cluster).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_pod_gets_a_certificate_only_for_the_key_type_of_its_entry() {
    let cluster = cluster().await;
    cluster.name_nodes().await;
    cluster.finish_upgrade().await;
    let mut entry = mintmark_state::testing::entry("web", "/nodes", "/web", &["k8s:ns:shop"]);
    entry.key_type = "ec-p384".to_owned();
    cluster
        .server
        .apply(command::Body::CreateEntries(CreateEntries {
            entries: vec![entry],
        }))
        .await;
    cluster.objects.put(POD_PATH, pod());
    assert_eq!(request_chain(&cluster).await, None);
    let event = cluster
        .objects
        .wait_for("/api/v1/events", |event| Some(event.to_string()))
        .await;
    assert!(event.contains("has key type ec-p384"), "{event}");

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    cluster.objects.delete(REQUEST_PATH);
    cluster.objects.put(REQUEST_PATH, certificate_request(&key));
    assert_eq!(answer(&cluster).await["conditions"][0]["type"], "Issued");
}

#[tokio::test(start_paused = true)]
async fn a_pod_gets_no_certificate_if_its_entry_requires_post_quantum() {
    let cluster = cluster_with_entry("k8s:ns:shop").await;
    cluster.finish_upgrade().await;
    cluster.enable_post_quantum().await;
    cluster.objects.put(POD_PATH, pod());
    assert!(request_chain(&cluster).await.is_some());
    cluster.require_post_quantum("web").await;
    assert_eq!(request_chain(&cluster).await, None);
    let event = cluster
        .objects
        .wait_for("/api/v1/events", |event| Some(event.to_string()))
        .await;
    assert!(event.contains("cannot enforce"), "{event}");
}
