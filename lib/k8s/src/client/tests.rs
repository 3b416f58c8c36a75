//! A small API behind TLS, over a network in memory.
#![allow(clippy::unwrap_used, reason = "tests")]

use axum::Router;
use axum::http::HeaderMap;
use axum::response::IntoResponse as _;
use axum::routing::{get, patch, post};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::pem::{CERTIFICATE_LABEL, encode};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::testing::{MemoryHost, TestCa};
use serde_json::{Value, json};

use super::*;
use crate::testing::{FakeKubernetesApi, FakeKubernetesObjects};

mod exec;
mod kubeconfigs;

const FOLDER: &str = "/home/me";

/// A fake API that echoes each request.
async fn api() -> FakeKubernetesApi {
    let machine = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1);
    let echo = |headers: HeaderMap, body: String| async move {
        let header = |name| {
            headers
                .get(name)
                .map(|value| value.to_str().unwrap().to_owned())
        };
        let body: Value = serde_json::from_str(&body).unwrap_or_default();
        axum::Json(json!({
            "token": header(header::AUTHORIZATION),
            "kind": header(header::CONTENT_TYPE),
            "body": body,
        }))
    };
    let missing = || async {
        let refusal = json!({"kind": "Status", "message": "pods \"x\" not found"});
        (StatusCode::NOT_FOUND, axum::Json(refusal))
    };
    let router = Router::new()
        .route("/get", get(echo))
        .route("/create", post(echo))
        .route("/apply", patch(echo))
        .route("/missing", get(missing))
        .route("/unauthorized", get(|| async { StatusCode::UNAUTHORIZED }))
        .route("/text", get(|| async { "no JSON" }));
    let api = FakeKubernetesApi::start(&machine.host(), "127.0.0.1:6443", FOLDER, router).await;
    api.write("token", " one\n");
    api
}

/// A client whose file has these keys of the user.
fn asking(api: &FakeKubernetesApi, user: &str) -> KubernetesClient {
    KubernetesClient::new(
        api.host.clone(),
        KubernetesAccess::Kubeconfig(api.config(user)),
    )
}

#[tokio::test(start_paused = true)]
async fn objects_are_got_made_and_applied_with_the_token_as_it_is_now() {
    let api = api().await;
    let client = asking(&api, "tokenFile: token");
    let got: Value = client.get("/get").await.unwrap();
    assert_eq!(got["token"], "Bearer one");
    api.write("token", "two");
    let made: Value = client.create("/create", &json!({"a": 1})).await.unwrap();
    assert_eq!(made["token"], "Bearer two");
    assert_eq!(made["kind"], "application/json");
    assert_eq!(made["body"]["a"], 1);
    let applied: Value = client.apply("/apply", &json!({"a": 1})).await.unwrap();
    assert_eq!(applied["kind"], "application/apply-patch+yaml");

    let direct = KubernetesEndpoint {
        address: api.address.clone(),
        ca_file: Some("/home/me/ca.crt".into()),
        checks: CertificateChecks::All,
        token_file: Some("/home/me/token".into()),
    };
    let direct = KubernetesClient::new(api.host.clone(), KubernetesAccess::Direct(direct));
    let got: Value = direct.get("/get").await.unwrap();
    assert_eq!(got["token"], "Bearer two");
}

#[tokio::test(start_paused = true)]
async fn what_keeps_an_answer_away_is_named() {
    let api = api().await;
    let client = asking(&api, "token: abc");
    let missing = client.get::<Value>("/missing").await.unwrap_err();
    assert!(missing.is_not_found());
    assert!(
        missing
            .to_string()
            .ends_with("404 Not Found: pods \"x\" not found")
    );
    let garbage = client.get::<Value>("/text").await.unwrap_err();
    assert!(
        garbage.to_string().contains("invalid response"),
        "{garbage}"
    );

    for (user, said) in [
        ("exec: {apiVersion: v, command: x}", "kubernetes.allow_exec"),
        ("as: somebody", "as is not supported"),
        ("client-key-data: '!'", "not base64"),
        ("client-certificate: ca.crt", "must be set together"),
        ("tokenFile: none", "cannot use /home/me/none"),
    ] {
        let error = asking(&api, user).get::<Value>("/get").await.unwrap_err();
        assert!(
            describe_with_causes(&error).contains(said),
            "{}",
            describe_with_causes(&error)
        );
    }
    api.write("ca.crt", &encode(CERTIFICATE_LABEL, &TestCa::new().root()));
    let client = asking(&api, "token: abc");
    let stranger = client.get::<Value>("/get").await.unwrap_err();
    assert!(
        describe_with_causes(&stranger).contains("invalid peer certificate"),
        "{}",
        describe_with_causes(&stranger)
    );
    let pod = KubernetesClient::new(api.host.clone(), KubernetesAccess::InCluster);
    assert!(matches!(
        pod.own_namespace(),
        Err(KubernetesError::NotInCluster(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn a_watch_tells_all_objects_and_then_each_change() {
    let machine = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1);
    let objects = FakeKubernetesObjects::default();
    let one = "/api/v1/namespaces/shop/pods/one";
    objects.put(one, json!({"spec": {"a": 1}}));
    objects.put("/api/v1/nodes/n", json!({}));
    let router = objects.router();
    let api = FakeKubernetesApi::start(&machine.host(), "127.0.0.1:6443", FOLDER, router).await;
    let client = asking(&api, "token: one");
    let mut watch = client.watch("/api/v1/pods", "");
    let ObjectChange::Snapshot(all) = watch.next::<Value>().await.unwrap() else {
        unreachable!("the first answer is everything");
    };
    let names = all.iter().map(|pod| pod.pointer("/metadata/name"));
    assert_eq!(names.collect::<Vec<_>>(), [Some(&json!("one"))]);

    objects.put("/api/v1/nodes/n", json!({"a": 1}));
    objects.put(one, json!({"spec": {"a": 2}}));
    let changed = watch.next::<Value>().await.unwrap();
    let ObjectChange::Upserted(changed) = changed else {
        unreachable!("{changed:?}");
    };
    assert_eq!(changed.pointer("/spec/a"), Some(&json!(2)));
    client.delete(one).await.unwrap();
    client.delete(one).await.unwrap();
    let deleted = watch.next::<Value>().await.unwrap();
    assert!(matches!(deleted, ObjectChange::Deleted(_)), "{deleted:?}");
}

#[tokio::test(start_paused = true)]
async fn a_response_that_is_not_a_list_is_not_an_empty_list() {
    let version = json!({"resourceVersion": "1"});
    for (response, is_list) in [
        (json!({}), false),
        (json!({"metadata": version}), false),
        (json!({"metadata": {}, "items": []}), false),
        (json!({"metadata": version, "items": []}), true),
        (json!({"metadata": version, "items": null}), true),
    ] {
        let machine = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1);
        let body = axum::Json(response.clone());
        let router = Router::new().route("/api/v1/pods", get(|| async { body }));
        let api = FakeKubernetesApi::start(&machine.host(), "127.0.0.1:6443", FOLDER, router).await;
        let mut watch = asking(&api, "token: one").watch("/api/v1/pods", "");
        let listed = watch.next::<Value>().await.ok();
        let empty = ObjectChange::Snapshot(Vec::new());
        assert_eq!(listed, is_list.then_some(empty), "{response}");
    }
}

/// Watches pods on an API that responds with `respond(query)`, and records when each request arrived.
async fn scripted_watch(
    respond: impl Fn(&str) -> axum::response::Response + Clone + Send + Sync + 'static,
) -> (FakeKubernetesApi, ObjectWatch, Arrivals) {
    let arrivals = Arrivals::default();
    let recorded = Arc::clone(&arrivals);
    let handler = async move |uri: ::http::Uri| {
        recorded.lock().unwrap().push(tokio::time::Instant::now());
        respond(uri.query().unwrap())
    };
    let router = Router::new().route("/api/v1/pods", get(handler));
    let machine = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1);
    let api = FakeKubernetesApi::start(&machine.host(), "127.0.0.1:6443", FOLDER, router).await;
    let watch = asking(&api, "token: one").watch("/api/v1/pods", "");
    (api, watch, arrivals)
}

type Arrivals = Arc<std::sync::Mutex<Vec<tokio::time::Instant>>>;

fn page(items: Value, next: &str) -> axum::response::Response {
    let metadata = json!({"resourceVersion": "1", "continue": next});
    axum::Json(json!({"metadata": metadata, "items": items})).into_response()
}

#[tokio::test(start_paused = true)]
async fn a_page_that_is_too_large_is_requested_in_smaller_parts() {
    let (_api, mut watch, _) = scripted_watch(|query| match query {
        "&limit=500&continue=" => page(json!([1]), "second"),
        "&limit=500&continue=second" => vec![b' '; ANSWER_MAX + 1].into_response(),
        "&limit=125&continue=second" => page(json!([2]), ""),
        _ => StatusCode::BAD_REQUEST.into_response(),
    })
    .await;
    let listed = watch.next::<u8>().await.unwrap();
    assert_eq!(listed, ObjectChange::Snapshot(vec![1, 2]));
}

#[tokio::test(start_paused = true)]
async fn lists_and_watches_obey_retry_after() {
    for throttled in ["limit", "watch"] {
        let (_api, mut watch, arrivals) = scripted_watch(move |query| {
            let refusal = (StatusCode::TOO_MANY_REQUESTS, [(header::RETRY_AFTER, "30")]);
            match query.contains(throttled) {
                true => refusal.into_response(),
                false => page(json!([]), ""),
            }
        })
        .await;
        for _ in 0..3 {
            let _ = watch.next::<Value>().await;
        }
        let [.., before, last] = arrivals.lock().unwrap().clone()[..] else {
            unreachable!("there were three requests");
        };
        assert!(last - before >= Duration::from_secs(30), "{throttled}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_ends_at_once_is_not_reopened_in_a_tight_loop() {
    let (_api, mut watch, arrivals) = scripted_watch(|query| match query.contains("watch") {
        true => StatusCode::OK.into_response(),
        false => page(json!([]), ""),
    })
    .await;
    watch.next::<Value>().await.unwrap();
    let waited = tokio::time::timeout(Duration::from_secs(5), watch.next::<Value>()).await;
    assert!(waited.is_err());
    assert!(arrivals.lock().unwrap().len() <= 7);
}

#[tokio::test(start_paused = true)]
async fn a_self_contained_kubeconfig_cannot_name_credential_files() {
    let api = api().await;
    let access = |user| KubernetesAccess::SelfContainedKubeconfig(api.config(user));
    for user in [
        "tokenFile: /home/me/token",
        "client-certificate: ca.crt, client-key: token",
    ] {
        let client = KubernetesClient::new(api.host.clone(), access(user));
        let error = client.get::<Value>("/get").await.unwrap_err().to_string();
        assert!(error.contains("must contain its credentials"), "{error}");
    }
    let client = KubernetesClient::new(api.host.clone(), access("token: own"));
    let got: Value = client.get("/get").await.unwrap();
    assert_eq!(got["token"], "Bearer own");
}

#[tokio::test(start_paused = true)]
async fn an_endless_list_is_an_error() {
    let (_api, mut watch, _) = scripted_watch(|_| page(json!([1, 2]), "more")).await;
    watch.bytes_max = 10_000;
    let error = watch.next::<u8>().await.unwrap_err().to_string();
    assert!(error.contains("the list is larger"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn endless_changes_lead_to_a_new_list() {
    let (_api, mut watch, _) = scripted_watch(|query| match query.contains("watch=1") {
        true => {
            let object = json!({"metadata": {"resourceVersion": "2"}});
            format!("{}\n", json!({"type": "ADDED", "object": object})).into_response()
        }
        false => page(json!([]), ""),
    })
    .await;
    watch.bytes_max = 2_000;
    let mut is_list = Vec::new();
    for _ in 0..5 {
        let change = watch.next::<Value>().await.unwrap();
        is_list.push(matches!(change, ObjectChange::Snapshot(_)));
    }
    assert_eq!(is_list, [true, false, false, false, true]);
}
