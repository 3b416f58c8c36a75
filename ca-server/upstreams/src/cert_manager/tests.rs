//! The test plays cert-manager's controllers, on a fake Kubernetes API.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::validity::Validity;
use mintmark_k8s::testing::{FakeKubernetesApi, FakeKubernetesObjects};
use mintmark_runtime::environment::Environment;
use mintmark_runtime::testing::MemoryHost;
use mintmark_signer::authority::upstream::conformance::signing_request;
use serde_json::Value;

use super::*;

const NOW: Timestamp = Timestamp::from_unix_secs(1_790_000_000);
const ALL_REQUESTS: &str = "/apis/cert-manager.io/v1/certificaterequests";
const NAMESPACE: &str = "/apis/cert-manager.io/v1/namespaces/pki";

fn settings(table: Value) -> Result<Settings, Vec<&'static str>> {
    let raw: RawSettings = serde_json::from_value(table).unwrap();
    let mut faults = Vec::new();
    raw.check(&mut |key, _| faults.push(key)).ok_or(faults)
}

struct Fixture {
    objects: FakeKubernetesObjects,
    upstream: CertManager,
    api: FakeKubernetesApi,
}

impl Fixture {
    async fn start() -> Self {
        let objects = FakeKubernetesObjects::default();
        Self::serving(objects.router(), objects).await
    }

    async fn serving(router: axum::Router, objects: FakeKubernetesObjects) -> Self {
        let host = MemoryHost::new(NOW, 1).host();
        let api = FakeKubernetesApi::start(&host, "127.0.0.1:6443", "/etc/kube", router).await;
        let kubeconfig = api.config("token: secret");
        let table = json!({"issuer": "corp", "namespace": "pki", "kubeconfig": kubeconfig, "roots": "/roots.pem"});
        let context = KeyContext {
            host,
            environment: Environment::default(),
            state_dir: PathBuf::new(),
        };
        Self {
            objects,
            upstream: settings(table).unwrap().open(&context).unwrap(),
            api,
        }
    }

    async fn sign(&self) -> Result<SignedIntermediate, UpstreamError> {
        let validity = Validity::issued_at(NOW, Duration::from_hours(24));
        self.upstream
            .sign(&signing_request("example.org", validity))
            .await
    }

    /// Gives the next request this status, and returns the result with the request's spec.
    async fn sign_with(&self, status: Value) -> (Result<SignedIntermediate, UpstreamError>, Value) {
        let controller = async {
            let is_new = |object: &Value| object.get("spec").map(|_| object.clone());
            let mut object = self.objects.wait_for(ALL_REQUESTS, is_new).await;
            object["status"] = status;
            let name = object["metadata"]["name"].as_str().unwrap();
            let path = format!("{NAMESPACE}/certificaterequests/{name}");
            self.objects.put(&path, object.clone());
            object["spec"].take()
        };
        tokio::join!(self.sign(), controller)
    }

    fn request_names(&self) -> Vec<Value> {
        let requests = self.objects.list(ALL_REQUESTS).into_iter();
        requests
            .map(|one| one["metadata"]["name"].clone())
            .collect()
    }
}

fn condition(name: &str, status: &str, reason: &str) -> Value {
    json!({"type": name, "status": status, "reason": reason, "message": "as the controller says"})
}

fn certificates<const N: usize>() -> [Vec<u8>; N] {
    std::array::from_fn(|_| {
        let generated = rcgen::generate_simple_self_signed(["ca.test".to_owned()]);
        generated.unwrap().cert.der().to_vec()
    })
}

fn issued(chain: &[&Vec<u8>]) -> Value {
    json!({
        "conditions": [condition("Approved", "True", ""), condition("Ready", "True", "Issued")],
        "certificate": STANDARD.encode(pem::encode_certificates(chain)),
    })
}

#[tokio::test(start_paused = true)]
async fn an_issued_request_gives_the_chain_and_is_deleted() {
    let fixture = Fixture::start().await;
    let [own, intermediate, root] = certificates();
    let mut status = issued(&[&own, &intermediate]);
    status["ca"] = json!(STANDARD.encode(pem::encode_certificates([&root])));
    let (signed, spec) = fixture.sign_with(status).await;
    let signed = signed.unwrap();
    assert_eq!(signed.certificate, own);
    assert_eq!(signed.issuer_chain, [intermediate, root]);
    assert_eq!(spec["isCA"], true);
    let issuer = json!({"name": "corp", "kind": "Issuer", "group": "cert-manager.io"});
    assert_eq!(spec["issuerRef"], issuer);
    let csr = STANDARD.decode(spec["request"].as_str().unwrap()).unwrap();
    assert!(csr.starts_with(b"-----BEGIN CERTIFICATE REQUEST-----"));
    assert!(fixture.request_names().is_empty());

    let (without_ca, _) = fixture.sign_with(issued(&[&own])).await;
    assert!(without_ca.unwrap().issuer_chain.is_empty());
}

#[tokio::test(start_paused = true)]
async fn each_way_in_which_a_request_fails_has_its_own_error() {
    let fixture = Fixture::start().await;
    let approved = condition("Approved", "True", "");
    let with = |conditions: &[&Value]| json!({"conditions": conditions});
    let mut garbled = issued(&[]);
    garbled["certificate"] = json!("bm90IFBFTQ==");
    for (status, cause, text) in [
        (
            with(&[&condition("Denied", "True", "policy")]),
            UpstreamCause::Denied,
            "approval policy",
        ),
        (
            with(&[&condition("InvalidRequest", "True", "")]),
            UpstreamCause::Configuration,
            "as the controller says",
        ),
        (
            with(&[&approved, &condition("Ready", "False", "Failed")]),
            UpstreamCause::Configuration,
            "CA certificates",
        ),
        (
            with(&[&approved, &condition("Ready", "False", "Pending")]),
            UpstreamCause::Unavailable,
            "as the controller says",
        ),
        (with(&[]), UpstreamCause::Unavailable, "not approved"),
        (
            garbled,
            UpstreamCause::InvalidCertificate,
            "not a PEM certificate",
        ),
    ] {
        let error = fixture.sign_with(status).await.0.unwrap_err();
        assert_eq!(error.cause, cause, "{}", error.problem);
        assert!(error.problem.contains(text), "{}", error.problem);
        assert!(fixture.request_names().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn only_our_expired_requests_are_cleaned_up() {
    let fixture = Fixture::start().await;
    for (name, manager, age) in [
        ("abandoned", "mintmark", 1),
        ("foreign", "helm", 1),
        ("waiting", "mintmark", -60),
    ] {
        let expires = (NOW.unix_secs() - age).to_string();
        let labels = json!({"app.kubernetes.io/managed-by": manager, EXPIRES_LABEL: expires});
        let path = format!("{NAMESPACE}/certificaterequests/{name}");
        fixture
            .objects
            .put(&path, json!({"metadata": {"labels": labels}}));
    }
    let [own] = certificates();
    fixture.sign_with(issued(&[&own])).await.0.unwrap();
    assert_eq!(fixture.request_names(), ["foreign", "waiting"]);
}

#[tokio::test(start_paused = true)]
async fn the_health_check_reads_the_issuer_and_requests_nothing() {
    let fixture = Fixture::start().await;
    let cause = async || {
        fixture
            .upstream
            .check()
            .await
            .err()
            .map(|error| error.cause)
    };
    assert_eq!(cause().await, Some(UpstreamCause::NotFound));
    for (ready, expected) in [("False", Some(UpstreamCause::Unavailable)), ("True", None)] {
        let issuer = json!({"status": {"conditions": [condition("Ready", ready, "")]}});
        fixture
            .objects
            .put(&format!("{NAMESPACE}/issuers/corp"), issuer);
        assert_eq!(cause().await, expected);
    }
    assert!(fixture.request_names().is_empty());
}

#[tokio::test(start_paused = true)]
async fn errors_of_the_api_server_name_their_cause() {
    for (status, cause, text) in [
        (
            StatusCode::UNAUTHORIZED,
            UpstreamCause::Credentials,
            "credentials",
        ),
        (
            StatusCode::FORBIDDEN,
            UpstreamCause::Denied,
            "certificaterequests in namespace pki",
        ),
        (
            StatusCode::NOT_FOUND,
            UpstreamCause::NotFound,
            "cert-manager is installed",
        ),
        (
            StatusCode::TOO_MANY_REQUESTS,
            UpstreamCause::Unavailable,
            "API server",
        ),
    ] {
        let router = axum::Router::new().fallback(async move || status);
        let fixture = Fixture::serving(router, FakeKubernetesObjects::default()).await;
        let error = fixture.sign().await.unwrap_err();
        assert_eq!(error.cause, cause);
        assert!(error.problem.contains(text), "{}", error.problem);
    }
}

#[test]
fn settings_that_can_never_work_are_rejected() {
    let faults = |more: Value| {
        let mut table = json!({"issuer": "corp", "roots": "/roots.pem"});
        table
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        settings(table).err().unwrap_or_default()
    };
    assert_eq!(
        faults(json!({"issuer": "../secrets"})),
        ["upstream.cert_manager.issuer"]
    );
    assert_eq!(
        faults(json!({"issuer_kind": "clusterissuer"})),
        ["upstream.cert_manager.issuer_kind"]
    );
    assert_eq!(
        faults(json!({"kubeconfig": "/config"})),
        ["upstream.cert_manager.namespace"]
    );
    let external = json!({"issuer_kind": "AWSPCAIssuer", "issuer_group": "awspca.cert-manager.io"});
    assert!(faults(external).is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_expiry_of_a_token_in_the_kubeconfig_is_reported() {
    let fixture = Fixture::start().await;
    assert_eq!(fixture.upstream.keep_alive().await.unwrap().expiry, None);
    let claims = STANDARD.encode(r#"{"exp":1800000000}"#);
    let _ = fixture.api.config(&format!("token: a.{claims}.c"));
    let expiry = fixture.upstream.keep_alive().await.unwrap().expiry.unwrap();
    assert!(
        expiry.description.ends_with("2027-01-15T08:00:00Z"),
        "{expiry:?}"
    );
}
