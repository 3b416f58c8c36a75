//! Tests with a real signer, a fake Kubernetes API, and a client that follows ztunnel's `caclient.rs`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use mintmark_attestation::k8s_psat::objects::TOKEN_REVIEWS_PATH;
use mintmark_attestation::k8s_psat::settings::ClusterSettings;
use mintmark_identity::bundle::{Bundle, BundleCertificate};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::{SVID_BACKDATE, Validity};
use mintmark_k8s::KubernetesAccess;
use mintmark_k8s::testing::FakeKubernetesApi;
use mintmark_kubernetes::testing::TestCluster;
use mintmark_proto::istio::auth::IstioCertificateRequest;
use mintmark_proto::mintmark::raft::v1::{PutFederation, ReplaceAuthorities, command};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use prost_types::value::Kind;
use rustls::RootCertStore;
use rustls::server::ParsedCertificate;
use rustls_pki_types::{CertificateDer, UnixTime};
use serde_json::{Value, json};

use super::settings::{RawIstio, RawIstioCluster};
use super::*;

const WEB: &str = "spiffe://example.org/ns/shop/sa/web";
const DB: &str = "spiffe://example.org/ns/shop/sa/db";
/// The fake API's tokens are `AUDIENCE NAMESPACE ACCOUNT POD UID`.
const ZTUNNEL_1: &str = "istio-ca mesh ztunnel ztunnel-1 ztunnel-1-uid";
const ZTUNNEL_2: &str = "istio-ca mesh ztunnel ztunnel-2 ztunnel-2-uid";
const SIDECAR: &str = "istio-ca shop web web-1 web-1-uid";
const DAY: i64 = 86_400;

/// The cluster `prod`, in which `web` runs on node1 and `db` on node2.
struct TestMesh {
    cluster: TestCluster,
    authorizer: ProxyAuthorizer,
    _api: FakeKubernetesApi,
}

/// The parts of a response that a proxy keeps.
#[derive(Debug)]
struct Credentials {
    leaf: CertificateDer<'static>,
    roots: RootCertStore,
    svid: SignedX509,
}

async fn review(body: String) -> (StatusCode, Json<Value>) {
    let request: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(request["spec"]["audiences"], json!(["istio-ca"]));
    let token = request["spec"]["token"].as_str().unwrap();
    let status = match token.split(' ').collect::<Vec<_>>()[..] {
        ["forbidden"] => return (StatusCode::FORBIDDEN, Json(json!({"message": "forbidden"}))),
        ["silent"] => std::future::pending().await,
        [audience, namespace, account, pod, uid] => json!({
            "authenticated": true,
            "audiences": [audience],
            "user": {
                "username": format!("system:serviceaccount:{namespace}:{account}"),
                "extra": {
                    "authentication.kubernetes.io/pod-name": [pod],
                    "authentication.kubernetes.io/pod-uid": [uid],
                },
            },
        }),
        _ => json!({}),
    };
    (StatusCode::OK, Json(json!({"status": status})))
}

fn section(dns_name: &str, account: &str) -> RawIstio {
    let node_accounts = vec![account.to_owned()];
    RawIstio {
        dns_names: vec![dns_name.to_owned()],
        clusters: [("prod".to_owned(), RawIstioCluster { node_accounts })].into(),
    }
}

fn message(identity: Option<&str>, seconds: i64) -> IstioCertificateRequest {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    // Names in the CSR must be ignored.
    let name = "spiffe://example.org/admin".try_into().unwrap();
    params.subject_alt_names = vec![rcgen::SanType::URI(name)];
    let csr = params.serialize_request(&rcgen::KeyPair::generate().unwrap());
    let metadata = identity.map(|id| {
        let kind = Some(Kind::StringValue(id.to_owned()));
        let field = (
            "ImpersonatedIdentity".to_owned(),
            prost_types::Value { kind },
        );
        let fields = [field].into();
        prost_types::Struct { fields }
    });
    IstioCertificateRequest {
        csr: pem::encode("CERTIFICATE REQUEST", csr.unwrap().der()),
        validity_duration: seconds,
        metadata,
    }
}

impl TestMesh {
    async fn new() -> Self {
        let cluster = Box::pin(TestCluster::new()).await;
        cluster.finish_upgrade().await;
        cluster.name_nodes().await;
        let host = cluster.api_server.host.clone();
        let router = Router::new().route(TOKEN_REVIEWS_PATH, post(review));
        let router = router.merge(cluster.objects.router());
        let api = FakeKubernetesApi::start(&host, "127.0.0.1:6444", "/prod", router).await;
        let access = KubernetesAccess::Kubeconfig(api.config("token: server"));
        let prod = ClusterSettings::with_defaults("prod", "mesh:agent".to_owned(), access).unwrap();
        let server = &cluster.server;
        let clusters = Clusters::new(&host, &server.consensus, None, &[prod]);
        let settings = section("ca.example.org", "mesh:ztunnel");
        let settings = settings.check(&mut |key, problem| assert_eq!(problem, "", "{key}"));
        let (clock, consensus) = (server.host.clock.clone(), server.consensus.clone());
        let mesh = Self {
            authorizer: ProxyAuthorizer::new(&settings, clock, consensus, clusters),
            cluster,
            _api: api,
        };
        for (n, account) in [(1, "web"), (2, "db")] {
            let node = format!("node{n}");
            let cluster = &mesh.cluster;
            cluster
                .objects
                .put(&format!("/api/v1/nodes/{node}"), json!({}));
            mesh.put_pod("mesh", "ztunnel", &format!("ztunnel-{n}"), &node, "Running");
            mesh.put_pod("shop", account, &format!("{account}-1"), &node, "Running");
            let (path, selector) = (
                format!("/ns/shop/sa/{account}"),
                format!("k8s:sa:{account}"),
            );
            cluster
                .create(account, "/nodes", &path, &["k8s:ns:shop", &selector])
                .await;
        }
        mesh
    }

    fn put_pod(&self, namespace: &str, account: &str, name: &str, node: &str, phase: &str) {
        let pod = json!({
            "metadata": {"uid": format!("{name}-uid")},
            "spec": {"nodeName": node, "serviceAccountName": account},
            "status": {"phase": phase},
        });
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
        self.cluster.objects.put(&path, pod);
    }

    fn now(&self) -> Timestamp {
        self.cluster.server.host.clock.now()
    }

    async fn send(
        &self,
        cluster: &str,
        token: &str,
        message: &IstioCertificateRequest,
    ) -> Result<Credentials, ProxyError> {
        let bearer = format!("Bearer {token}");
        let header = |name| match name {
            "authorization" => Some(bearer.as_str()),
            "clusterid" => Some(cluster),
            _ => None,
        };
        let request = ProxyRequest::parse(header, message)?;
        let pod = self.authorizer.authorize(&request, "127.0.0.1").await?;
        let csr = VerifiedCsr::verify(&request.csr).unwrap();
        let issuer = &self.cluster.server.signer.issuer;
        let svid = issuer.issue_proxied_svid(pod, csr, None).await?;
        let chain = self.authorizer.response(&svid)?.cert_chain;
        let parse = |text: &String| pem::parse_certificates(text.as_bytes()).unwrap();
        let [leaf, roots] = <[String; 2]>::try_from(chain).unwrap();
        let mut store = RootCertStore::empty();
        assert_eq!(store.add_parsable_certificates(parse(&roots)).1, 0);
        Ok(Credentials {
            leaf: parse(&leaf).remove(0),
            roots: store,
            svid,
        })
    }

    async fn fetch(&self, token: &str, identity: &str, seconds: i64) -> Credentials {
        let message = message(Some(identity), seconds);
        let credentials = self.send("prod", token, &message).await.unwrap();
        assert_eq!(credentials.svid.spiffe_id.as_str(), identity);
        credentials
    }

    async fn refusal(&self, token: &str, identity: &str) -> String {
        let message = message(Some(identity), DAY);
        let refused = self.send("prod", token, &message).await;
        refused.unwrap_err().to_string()
    }
}

impl Credentials {
    fn accepts(&self, peer: &Self, now: Timestamp) -> bool {
        let seconds = u64::try_from(now.unix_secs()).unwrap();
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(&peer.leaf).unwrap(),
            &self.roots,
            &[],
            UnixTime::since_unix_epoch(Duration::from_secs(seconds)),
            provider.signature_verification_algorithms.all,
        )
        .is_ok()
    }
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_ztunnel_gets_only_the_identities_of_pods_on_its_node() {
    let mesh = TestMesh::new().await;
    let web = mesh.fetch(ZTUNNEL_1, WEB, DAY).await;
    let db = mesh.fetch(ZTUNNEL_2, DB, DAY).await;
    assert!(web.accepts(&db, mesh.now()) && db.accepts(&web, mesh.now()));
    let entry_ttl = Duration::from_secs(3_600);
    assert_eq!(web.svid.validity.lifetime(), entry_ttl + SVID_BACKDATE);

    let elsewhere = "no pod with the service account shop:db runs on the caller's node node1";
    assert_eq!(mesh.refusal(ZTUNNEL_1, DB).await, elsewhere);
    mesh.put_pod("shop", "db", "db-2", "node1", "Succeeded");
    assert_eq!(mesh.refusal(ZTUNNEL_1, DB).await, elsewhere);
    mesh.put_pod("shop", "db", "db-2", "node1", "Pending");
    mesh.fetch(ZTUNNEL_1, DB, DAY).await;
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_gets_only_its_own_identity_and_at_a_limited_rate() {
    let mesh = TestMesh::new().await;
    mesh.put_pod("shop", "db", "db-2", "node1", "Running");
    let own = message(None, 0);
    let credentials = mesh.send("prod", SIDECAR, &own).await.unwrap();
    assert_eq!(credentials.svid.spiffe_id.as_str(), WEB);
    assert_contains(
        &mesh.refusal(SIDECAR, DB).await,
        "shop:web may request only its own identity",
    );

    let mut is_limited = false;
    for _ in 0..2 * SIDECAR_RATE.burst {
        let outcome = mesh.send("prod", SIDECAR, &own).await;
        is_limited |= matches!(outcome, Err(ProxyError::RateLimited(_)));
    }
    assert!(is_limited);
    mesh.fetch(ZTUNNEL_1, WEB, DAY).await;
}

#[tokio::test(start_paused = true)]
async fn entries_decide() {
    let mesh = TestMesh::new().await;
    let id = "spiffe://example.org/ns/shop/sa/cart";
    mesh.put_pod("shop", "cart", "cart-1", "node1", "Running");
    let cluster = &mesh.cluster;
    cluster
        .create("other-id", "/nodes", "/cart", &["k8s:sa:cart"])
        .await;
    cluster
        .create(
            "other-pod",
            "/nodes",
            "/ns/shop/sa/cart",
            &["k8s:pod-name:cart-2"],
        )
        .await;
    cluster
        .create("other-node", "/vm", "/ns/shop/sa/cart", &["k8s:sa:cart"])
        .await;
    assert_contains(&mesh.refusal(ZTUNNEL_1, id).await, "no entry assigns");
    cluster
        .create("cart", "/nodes", "/ns/shop/sa/cart", &["k8s:sa:cart"])
        .await;
    mesh.fetch(ZTUNNEL_1, id, DAY).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_and_api_failures_name_their_cause() {
    let mesh = TestMesh::new().await;
    for (token, identity, cause) in [
        ("", WEB, "no bearer token"),
        ("unknown", WEB, "has expired"),
        (
            "api mesh ztunnel ztunnel-1 ztunnel-1-uid",
            WEB,
            "lacks the audience",
        ),
        (
            "istio-ca mesh ztunnel ztunnel-1 earlier-uid",
            WEB,
            "its pod no longer runs",
        ),
        (
            "istio-ca mesh ztunnel deleted uid",
            WEB,
            "its pod no longer runs",
        ),
        (
            "istio-ca shop ztunnel web-1 web-1-uid",
            WEB,
            "its pod no longer runs",
        ),
        ("forbidden", WEB, "istio=ambient"),
        ("silent", WEB, "the Kubernetes API of cluster \"prod\""),
        (
            ZTUNNEL_1,
            "spiffe://cluster.local/ns/shop/sa/web",
            "meshConfig.trustDomain to example.org",
        ),
        (
            ZTUNNEL_1,
            "spiffe://example.org/ns/shop/sa/web/x",
            "is not spiffe://",
        ),
        (
            ZTUNNEL_1,
            "spiffe://example.org/spire/server",
            "is not spiffe://",
        ),
    ] {
        assert_contains(&mesh.refusal(token, identity).await, cause);
    }
    let mut message = message(Some(WEB), DAY);
    let refused = mesh
        .send("Kubernetes", ZTUNNEL_1, &message)
        .await
        .unwrap_err();
    assert_contains(&refused.to_string(), "multiCluster.clusterName");
    message.csr.clear();
    let refused = mesh.send("prod", ZTUNNEL_1, &message).await.unwrap_err();
    assert_contains(&refused.to_string(), "csr is not a PEM");
}

#[tokio::test(start_paused = true)]
async fn proxies_get_only_classical_certificates_from_a_post_quantum_cluster() {
    let mesh = TestMesh::new().await;
    mesh.cluster.enable_post_quantum().await;
    let web = mesh.fetch(ZTUNNEL_1, WEB, DAY).await;
    let db = mesh.fetch(ZTUNNEL_2, DB, DAY).await;
    assert!(web.accepts(&db, mesh.now()) && db.accepts(&web, mesh.now()));
    // An ML-DSA-65 public key has 1,952 bytes.
    assert!(
        web.roots
            .roots
            .iter()
            .all(|root| root.subject_public_key_info.len() < 100)
    );

    mesh.cluster.require_post_quantum("web").await;
    for token in [ZTUNNEL_1, SIDECAR] {
        let message = message((token == ZTUNNEL_1).then_some(WEB), DAY);
        let refused = mesh.send("prod", token, &message).await.unwrap_err();
        assert_contains(&refused.to_string(), "cannot enforce");
    }
    mesh.fetch(ZTUNNEL_2, DB, DAY).await;
}

#[tokio::test(start_paused = true)]
async fn replacing_the_root_never_breaks_proxies_that_renew_at_half_life() {
    /// Half of it is longer than the delay for Pod Certificates.
    const TTL: i64 = 600;
    let mesh = TestMesh::new().await;
    let mut web = mesh.fetch(ZTUNNEL_1, WEB, TTL).await;
    tokio::time::sleep(Duration::from_secs(200)).await;
    let mut db = mesh.fetch(ZTUNNEL_2, DB, TTL).await;
    let first = web.svid.authority_id.clone();
    let server = &mesh.cluster.server;
    let replace = ReplaceAuthorities {
        kinds: vec![AuthorityKind::X509.into()],
        keep_old: false,
        deadline_seconds: 0,
    };
    server
        .apply(command::Body::ReplaceAuthorities(replace))
        .await;
    let is_due = |validity: Validity| {
        validity.not_before.saturating_add(validity.lifetime() / 2) <= mesh.now()
    };
    // A proxy that starts gets an SVID of the newest authority before the others renew.
    for _ in 0..60 {
        tokio::time::sleep(Duration::from_secs(30)).await;
        if is_due(web.svid.validity) {
            web = mesh.fetch(ZTUNNEL_1, WEB, TTL).await;
        }
        if is_due(db.svid.validity) {
            db = mesh.fetch(ZTUNNEL_2, DB, TTL).await;
        }
        let started = mesh.fetch(ZTUNNEL_1, WEB, TTL).await;
        for peer in [&web, &started] {
            assert!(db.accepts(peer, mesh.now()) && peer.accepts(&db, mesh.now()));
        }
        if db.svid.authority_id != first && db.roots.len() == 1 {
            return;
        }
    }
    assert_eq!(
        (db.svid.authority_id != first, db.roots.len()),
        (true, 1),
        "the replacement did not end"
    );
}

#[tokio::test(start_paused = true)]
async fn the_next_request_after_a_ban_or_a_deleted_entry_is_refused() {
    let mesh = TestMesh::new().await;
    let node = json!({"metadata": {"uid": "node1-uid"}});
    mesh.cluster.objects.delete("/api/v1/nodes/node1");
    mesh.cluster.objects.put("/api/v1/nodes/node1", node);
    mesh.fetch(ZTUNNEL_1, WEB, DAY).await;
    mesh.cluster.ban_node("node1-uid").await;
    for proxy in [ZTUNNEL_1, SIDECAR] {
        assert_contains(&mesh.refusal(proxy, WEB).await, "no entry assigns");
    }
    mesh.fetch(ZTUNNEL_2, DB, DAY).await;
    mesh.cluster.delete("db").await;
    assert_contains(&mesh.refusal(ZTUNNEL_2, DB).await, "no entry assigns");
}

#[tokio::test(start_paused = true)]
async fn the_next_response_after_a_revocation_omits_the_root() {
    let mesh = TestMesh::new().await;
    let (old, issued_at) = (mesh.fetch(ZTUNNEL_1, WEB, 120).await, mesh.now());
    assert!(old.accepts(&old, issued_at));
    mesh.cluster.revoke_active_authority().await;
    let new = mesh.fetch(ZTUNNEL_2, DB, DAY).await;
    assert!(new.accepts(&new, mesh.now()) && !new.accepts(&old, issued_at));
}

#[tokio::test(start_paused = true)]
async fn proxies_get_no_federated_root_that_would_have_to_be_withdrawn() {
    let mesh = TestMesh::new().await;
    let mut root = rcgen::CertificateParams::default();
    root.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let root = root.self_signed(&rcgen::KeyPair::generate().unwrap());
    let mut partner = Bundle::empty(TrustDomain::parse("partner.test").unwrap());
    partner.x509 = vec![BundleCertificate::parse(root.unwrap().der()).unwrap()];
    let put = PutFederation {
        trust_domain: partner.trust_domain.to_string(),
        bundle: partner.to_document(),
        ..PutFederation::default()
    };
    let server = &mesh.cluster.server;
    server.apply(command::Body::PutFederation(put)).await;
    assert_eq!(mesh.fetch(ZTUNNEL_1, WEB, DAY).await.roots.len(), 1);
}

#[test]
fn invalid_settings_are_reported() {
    let faults = |raw: RawIstio| {
        let mut keys = Vec::new();
        raw.check(&mut |key, _| keys.push(key));
        keys
    };
    let both = ["istio.dns_names", "istio.clusters"];
    assert_eq!(faults(RawIstio::default()), both);
    assert_eq!(faults(section("ca.example.org:8081", "mesh/ztunnel")), both);
}
