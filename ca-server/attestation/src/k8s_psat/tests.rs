//! Real TLS with a small cluster in memory.

use axum::extract::{Path as Segments, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mintmark_identity::clock::Timestamp;
use mintmark_k8s::testing::FakeKubernetesApi;
use mintmark_runtime::config::{ConfigFormat, parse};
use mintmark_runtime::testing::MemoryHost;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::settings::RawPsat;
use super::*;
use crate::conformance::{AnsweringNode, ValidEvidence, check_attestor};

const NOW: i64 = 1_790_000_000;
const AGENT: &str = "system:serviceaccount:spire:spire-agent";

/// The responses of the fake Kubernetes API, which tests modify.
#[derive(Clone)]
struct World {
    user: &'static str,
    /// The audience of the only valid token.
    audience: &'static str,
    knows_audiences: bool,
    pod_uid: &'static str,
    pod: Option<&'static str>,
    node_uid: &'static str,
    answers: Answer,
}

#[derive(Clone, Copy, PartialEq)]
enum Answer {
    Well,
    Never,
    Forbidden,
    Elsewhere,
}

impl Default for World {
    fn default() -> Self {
        Self {
            user: AGENT,
            audience: "spire-server",
            knows_audiences: true,
            pod_uid: "pod-1",
            pod: Some("pod-1"),
            node_uid: "node-1",
            answers: Answer::Well,
        }
    }
}

type Shared = Arc<Mutex<World>>;

fn world(shared: &Shared) -> World {
    shared.lock().clone()
}

/// A token as Kubernetes makes them, with a signature that only the API could judge.
fn token(audience: &str, expires: i64) -> String {
    let claims = json!({"aud": [audience], "exp": expires, "sub": AGENT}).to_string();
    format!("e30.{}.c2lnbmF0dXJl", URL_SAFE_NO_PAD.encode(claims))
}

fn good_token() -> String {
    token("spire-server", NOW + 3_600)
}

async fn review(State(shared): State<Shared>, Json(asked): Json<Value>) -> Response {
    let world = world(&shared);
    match world.answers {
        Answer::Well => {}
        Answer::Never => std::future::pending().await,
        Answer::Forbidden => return StatusCode::FORBIDDEN.into_response(),
        Answer::Elsewhere => return Redirect::temporary("/redirected").into_response(),
    }
    let wanted = asked["spec"]["audiences"].as_array().unwrap();
    let fits = !world.knows_audiences || wanted.iter().any(|one| one == world.audience);
    if asked["spec"]["token"] != good_token().as_str() || !fits {
        let error = "[invalid bearer token]";
        return Json(json!({"status": {"error": error}})).into_response();
    }
    let extra = json!({
        "authentication.kubernetes.io/pod-name": ["spire-agent-x"],
        "authentication.kubernetes.io/pod-uid": [world.pod_uid],
    });
    let audiences = if world.knows_audiences {
        json!([world.audience])
    } else {
        json!([])
    };
    let user = json!({"username": world.user, "extra": extra});
    let status = json!({"authenticated": true, "user": user, "audiences": audiences});
    Json(json!({"status": status})).into_response()
}

async fn pod(State(shared): State<Shared>, Segments(name): Segments<String>) -> Response {
    let Some(uid) = world(&shared).pod.filter(|_| name == "spire-agent-x") else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let metadata = json!({"uid": uid, "labels": {"app": "agent", "other": "x"}});
    let spec = json!({"nodeName": "worker-1.example"});
    Json(json!({"metadata": metadata, "spec": spec, "status": {"hostIP": "10.0.0.7"}}))
        .into_response()
}

async fn node(State(shared): State<Shared>, Segments(name): Segments<String>) -> Response {
    assert_eq!(name, "worker-1.example");
    let labels = json!({"topology.kubernetes.io/zone": "a", "secret": "y"});
    Json(json!({"metadata": {"uid": world(&shared).node_uid, "labels": labels}})).into_response()
}

async fn redirected() {
    panic!("a redirect was followed");
}

/// A cluster called `prod`, and the attestor of a server outside it.
struct Bed {
    world: Shared,
    attestor: K8sPsatAttestor,
    _api: FakeKubernetesApi,
}

impl Bed {
    async fn new(more: &str) -> Self {
        let shared = Shared::default();
        let router = Router::new()
            .route(TOKEN_REVIEWS_PATH, post(review))
            .route("/api/v1/namespaces/spire/pods/{name}", get(pod))
            .route("/api/v1/nodes/{name}", get(node))
            .route("/redirected", post(redirected))
            .with_state(Arc::clone(&shared));
        let machine = MemoryHost::new(Timestamp::from_unix_secs(NOW), 1);
        let api = FakeKubernetesApi::start(&machine.host(), "127.0.0.1:6443", "/k", router).await;
        let kubeconfig = api.config("token: server").display().to_string();
        let settings = settings(&format!(
            "[clusters.prod]\nservice_accounts = [\"spire:spire-agent\"]\nkubeconfig = {kubeconfig:?}\n{more}"
        ));
        Self {
            world: shared,
            attestor: K8sPsatAttestor::new(&machine.host(), &settings.unwrap()),
            _api: api,
        }
    }

    /// Resets the fake API's responses, and then applies `change`.
    fn change(&self, change: impl FnOnce(&mut World)) {
        let mut world = World::default();
        change(&mut world);
        *self.world.lock() = world;
    }

    async fn attest(
        &self,
        cluster: &str,
        token: &str,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        let domain = TrustDomain::parse("example.org").unwrap();
        let payload = payload(cluster, token);
        let mut node = AnsweringNode(&|_| Vec::new());
        self.attestor.attest(&domain, &payload, &mut node).await
    }

    async fn refusal(&self, token: &str) -> String {
        let refused = self.attest("prod", token).await;
        refused.unwrap_err().to_string()
    }
}

fn payload(cluster: &str, token: &str) -> Vec<u8> {
    json!({"cluster": cluster, "token": token})
        .to_string()
        .into_bytes()
}

/// Returns the validated settings, or the validation errors.
fn settings(text: &str) -> Result<Vec<ClusterSettings>, String> {
    let raw: RawPsat = parse(text, ConfigFormat::Toml, "x".as_ref()).unwrap();
    let mut problems = String::new();
    let checked = raw.check(&mut |_, problem| problems.push_str(&problem));
    if problems.is_empty() {
        Ok(checked)
    } else {
        Err(problems)
    }
}

#[tokio::test(start_paused = true)]
async fn it_conforms() {
    let bed = Bed::new("").await;
    let good = ValidEvidence {
        payload: payload("prod", &good_token()),
        answer: &|_| Vec::new(),
        secret_bytes: good_token().into_bytes(),
    };
    check_attestor(&bed.attestor, good).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_gets_spires_path_and_selectors() {
    let labels = "node_labels = [\"topology.kubernetes.io/zone\"]\npod_labels = [\"app\"]";
    let bed = Bed::new(labels).await;
    let shown = bed.attest("prod", &good_token()).await.unwrap();
    assert_eq!(
        shown.agent_id.as_str(),
        "spiffe://example.org/spire/agent/k8s_psat/prod/node-1"
    );
    assert!(shown.can_reattest);
    let selectors: Vec<_> = shown.selectors.iter().map(ToString::to_string).collect();
    let expected = [
        "agent_node_ip:10.0.0.7",
        "agent_node_label:topology.kubernetes.io/zone:a",
        "agent_node_name:worker-1.example",
        "agent_node_uid:node-1",
        "agent_ns:spire",
        "agent_pod_label:app:agent",
        "agent_pod_name:spire-agent-x",
        "agent_pod_uid:pod-1",
        "agent_sa:spire-agent",
        "cluster:prod",
    ];
    assert_eq!(selectors, expected.map(|one| format!("k8s_psat:{one}")));

    let by_pod = Bed::new("use_pod_uid = true").await;
    let shown = by_pod.attest("prod", &good_token()).await.unwrap();
    assert_eq!(
        shown.agent_id.path(),
        "/spire/agent/k8s_psat/prod/pod/pod-1"
    );
}

#[tokio::test(start_paused = true)]
async fn a_token_that_is_refused_is_answered_with_the_cause_and_the_next_step() {
    let bed = Bed::new("").await;
    for (token, cause, step) in [
        (token("spire-server", NOW), "has expired", "kubelet renews"),
        (
            token("vault", NOW + 9),
            "wrong audience",
            "audience spire-server",
        ),
        (token("spire-server", NOW + 9), "another cluster", "compare"),
        ("x".to_owned(), "not a service account token", "mount"),
    ] {
        let error = bed.refusal(&token).await;
        assert!(error.contains(cause) && error.contains(step), "{error}");
        assert!(error.contains("\"prod\""), "{error}");
    }
    let unknown = bed.attest("other", &good_token()).await.unwrap_err();
    assert!(
        unknown.to_string().contains("\"other\" is not configured"),
        "{unknown}"
    );

    let stranger = "system:serviceaccount:default:web";
    bed.change(|world| world.user = stranger);
    let error = bed.refusal(&good_token()).await;
    assert!(error.contains("default:web is not allowed"), "{error}");
    for (user, cause) in [
        (
            "system:node:spire:spire-agent",
            "does not belong to a service account",
        ),
        (
            "system:serviceaccount:spire",
            "does not belong to a service account",
        ),
        (
            "system:serviceaccount:../x:spire-agent",
            "does not belong to a service account",
        ),
    ] {
        bed.change(|world| world.user = user);
        let error = bed.refusal(&good_token()).await;
        assert!(error.contains(cause), "{error}");
    }
    bed.change(|world| world.pod = None);
    let error = bed.refusal(&good_token()).await;
    assert!(
        error.contains("the pod named in the token no longer exists"),
        "{error}"
    );
    bed.change(|world| world.pod = Some("pod-2"));
    let error = bed.refusal(&good_token()).await;
    assert!(error.contains("the pod was deleted"), "{error}");
    for uid in ["", "..", "a/b", "../../server"] {
        bed.change(|world| world.node_uid = uid);
        let error = bed.refusal(&good_token()).await;
        assert!(error.contains("not valid in a SPIFFE ID"), "{error}");
    }
}

/// SPIRE #5142: an API that does not know audiences accepts tokens for any.
#[tokio::test(start_paused = true)]
async fn the_audience_has_to_be_in_the_answer_and_not_only_in_the_question() {
    let bed = Bed::new("").await;
    bed.change(|world| world.knows_audiences = false);
    let error = bed.refusal(&good_token()).await;
    assert!(
        error.contains("cannot confirm that the token's audience is spire-server"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_api_that_does_not_answer_delays_its_own_nodes_only() {
    let (bed, other) = (Bed::new("").await, Bed::new("").await);
    bed.change(|world| world.answers = Answer::Never);
    let since = tokio::time::Instant::now();
    let token = good_token();
    let many = futures_util::future::join_all(
        (0..2 * CONCURRENT_REVIEWS_MAX).map(|_| bed.attest("prod", &token)),
    );
    let quick = async {
        other.attest("prod", &token).await.unwrap();
        since.elapsed()
    };
    let (many, quick) = tokio::join!(many, quick);
    assert!(quick < Duration::from_secs(1), "{quick:?}");
    assert!(since.elapsed() < TIMEOUT + Duration::from_secs(1));
    for one in many {
        let error = one.unwrap_err();
        assert!(
            matches!(error, AttestationError::VerifierUnavailable(_)),
            "{error}"
        );
        assert!(error.to_string().contains("did not respond"), "{error}");
    }
    bed.change(|_| {});
    bed.attest("prod", &token).await.unwrap();

    bed.change(|world| world.answers = Answer::Forbidden);
    let error = bed.attest("prod", &token).await.unwrap_err();
    assert!(
        error.to_string().contains("denied this server access"),
        "{error}"
    );
    assert!(matches!(error, AttestationError::VerifierUnavailable(_)));
}

/// SPIRE 1.14.2: a server followed redirects to an attacker-chosen address, and echoed the
/// response.
#[tokio::test(start_paused = true)]
async fn redirects_are_not_followed_and_answers_not_repeated() {
    let bed = Bed::new("").await;
    bed.change(|world| world.answers = Answer::Elsewhere);
    let error = bed.refusal(&good_token()).await;
    assert!(error.contains("see the server's log"), "{error}");
    assert!(!error.contains("redirected"), "{error}");
}

#[test]
fn a_cluster_that_anybody_could_use_is_refused() {
    let accounts = "service_accounts = [\"a:b\"]";
    assert_eq!(settings("").unwrap().len(), 0);
    let checked = settings(&format!("[clusters.x]\n{accounts}")).unwrap();
    assert_eq!(checked[0].audiences, ["spire-server"]);
    for (text, problem) in [
        ("[clusters.x]".to_owned(), "requires service_accounts"),
        (
            "[clusters.x]\nservice_accounts = [\"a\"]".to_owned(),
            "expected namespace:name",
        ),
        (
            format!("[clusters.x]\naudiences = []\n{accounts}"),
            "requires audiences",
        ),
        (
            format!("[clusters.\"a/b\"]\n{accounts}"),
            "not valid in a SPIFFE ID",
        ),
        (
            format!("[clusters.\"..\"]\n{accounts}"),
            "not valid in a SPIFFE ID",
        ),
        (
            format!("[clusters.x]\n{accounts}\n[clusters.y]\n{accounts}"),
            "same connection settings as another",
        ),
    ] {
        let problems = settings(&text).unwrap_err();
        assert!(problems.contains(problem), "{text}: {problems}");
    }
}
