//! The attestor and a small kubelet, which speak HTTP and TLS over a network in memory.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::sync::{
    Mutex,
    atomic::{AtomicUsize, Ordering},
};

use axum::{Json, Router, http::HeaderMap, routing::get};
use futures_util::{StreamExt as _, future::join_all};
use http::{StatusCode, header::AUTHORIZATION};
use mintmark_identity::workload_selectors::K8S_SELECTOR_NAMES;
use mintmark_k8s::testing::FakeKubernetesApi;
use mintmark_runtime::{
    testing::{MemoryHost, MemoryProcess},
    tls::web::CertificateChecks,
};
use serde_json::{Value, json};
use tokio::{sync::watch, time::sleep};
use tokio_stream::wrappers::WatchStream;

use super::*;
use crate::{
    testing::{at_second, put_groups, selector_texts},
    workload::{WorkloadAttestors, attestor::PodKey, procfs::OsProcessInfo},
};

const UID: &str = "2c48913c-b29f-11e7-9350-020968147796";
const PID: u32 = 4_711;

/// The ID of a container, by a letter.
fn id(letter: &str) -> String {
    letter.repeat(64)
}

fn container(name: &str, letter: &str) -> Value {
    json!({
        "name": name,
        "image": format!("example.org/{name}:1"),
        "imageID": format!("example.org/{name}@sha256:00"),
        "containerID": format!("containerd://{}", id(letter)),
        "state": {"running": {"startedAt": "2026-12-21T08:00:00Z"}},
    })
}

/// A pod with the container `a`, as a kubelet lists it.
fn pod(uid: &str) -> Value {
    json!({
        "metadata": {
            "name": "web-1", "namespace": "shop", "uid": uid,
            "labels": {"app": "web", "empty": ""},
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "0a", "controller": true}],
        },
        "spec": {"serviceAccountName": "shopper", "nodeName": "node1", "containers": [], "ephemeralContainers": [{"name": "debug"}]},
        "status": {
            "phase": "Running",
            "containerStatuses": [container("web", "a"), {"name": "waits", "image": "x", "imageID": ""}],
            "initContainerStatuses": [container("init", "b")],
            "ephemeralContainerStatuses": [container("debug", "e")],
        },
    })
}

struct Node {
    machine: MemoryHost,
    api: FakeKubernetesApi,
    answer: Arc<Mutex<(StatusCode, Value)>>,
    requests: Arc<AtomicUsize>,
    attestor: K8sAttestor,
}

impl Node {
    /// One with these pods, and a process in the container `a`.
    async fn new(pods: &[Value]) -> Self {
        let machine = MemoryHost::new(at_second(1_790_000_000), 1);
        let answer = Arc::new(Mutex::new((StatusCode::OK, Value::Null)));
        let requests = Arc::new(AtomicUsize::new(0));
        let (said, counted) = (Arc::clone(&answer), Arc::clone(&requests));
        let list = move |headers: HeaderMap| {
            counted.fetch_add(1, Ordering::SeqCst);
            let (status, body) = said.lock().unwrap().clone();
            let knows = headers[AUTHORIZATION] == "Bearer secret";
            let status = if knows {
                status
            } else {
                StatusCode::UNAUTHORIZED
            };
            async move { (status, Json(body)) }
        };
        let router = Router::new().route("/pods", get(list));
        let host = machine.host();
        // Its certificate is for another name than the one by which it is called.
        let api = FakeKubernetesApi::start(&host, "localhost:10250", "/agent", router).await;
        api.write("token", "secret\n");
        put_groups(&machine, None, "0::/system.slice/mintmark-agent.service");
        let proc = Arc::new(OsProcessInfo::new(Arc::clone(&host.disk)));
        let kubelet = KubernetesEndpoint {
            address: "127.0.0.1:10250".parse().unwrap(),
            ca_file: Some("/agent/ca.crt".into()),
            checks: CertificateChecks::IgnoreHostName,
            token_file: Some("/agent/token".into()),
        };
        let attestor = K8sAttestor::new(&host, proc, &kubelet);
        let node = Self {
            machine,
            api,
            answer,
            requests,
            attestor,
        };
        node.put(PID, UID, "a");
        node.list(pods);
        node
    }

    fn list(&self, pods: &[Value]) {
        self.answer(StatusCode::OK, json!({"kind": "PodList", "items": pods}));
    }

    fn answer(&self, status: StatusCode, body: Value) {
        *self.answer.lock().unwrap() = (status, body);
    }

    /// Puts a process into a container.
    fn put(&self, pid: u32, uid: &str, letter: &str) {
        let groups = format!("0::/kubepods/burstable/pod{uid}/{}", id(letter));
        put_groups(&self.machine, Some(pid), &groups);
    }

    /// Attests the process with this PID.
    async fn attest(&self, pid: u32) -> AttestedProcess {
        let turn = AttestationSlot::new(Vec::new());
        self.attestor.attest(pid, turn).await.unwrap()
    }

    /// Why the process has no selectors.
    async fn refusal(&self, pid: u32) -> String {
        let attested = self.attest(pid).await;
        assert!(attested.selectors.is_empty(), "{attested:?}");
        match attested.unchecked.first() {
            Some(gap) => gap.to_string(),
            None => attested.unreadable[0].reason.clone(),
        }
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_in_a_pod_has_the_selectors_that_spire_gives() {
    let node = Node::new(&[pod(UID)]).await;
    let attested = node.attest(PID).await;
    assert_eq!(attested.unreadable, []);
    let expected = [
        "k8s:container-image:example.org/web:1",
        "k8s:container-image:example.org/web@sha256:00",
        "k8s:container-name:web",
        "k8s:node-name:node1",
        "k8s:ns:shop",
        "k8s:pod-image-count:2",
        "k8s:pod-image:example.org/web:1",
        "k8s:pod-image:example.org/web@sha256:00",
        "k8s:pod-image:x",
        "k8s:pod-init-image-count:1",
        "k8s:pod-init-image:example.org/init:1",
        "k8s:pod-init-image:example.org/init@sha256:00",
        "k8s:pod-label:app:web",
        "k8s:pod-label:empty:",
        "k8s:pod-name:web-1",
        "k8s:pod-owner-uid:ReplicaSet:0a",
        "k8s:pod-owner:ReplicaSet:web",
        &format!("k8s:pod-uid:{UID}"),
        "k8s:sa:shopper",
    ];
    assert_eq!(selector_texts(&attested), expected);
    for selector in &attested.selectors {
        let (name, _) = selector.value().split_once(':').unwrap();
        assert!(K8S_SELECTOR_NAMES.contains(&name), "{selector}");
    }
    node.put(PID, UID, "b");
    let init = selector_texts(&node.attest(PID).await);
    assert!(init.contains(&"k8s:container-name:init".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_process_is_known_to_be_in_its_pod_also_if_the_kubelet_is_silent() {
    let node = Node::new(&[]).await;
    node.answer(StatusCode::FORBIDDEN, Value::Null);
    let attested = node.attest(PID).await;
    assert_eq!(attested.pod, Some(UID.replace('-', "")));
}

#[tokio::test(start_paused = true)]
async fn a_container_is_described_by_its_names_also_before_it_runs() {
    let node = Node::new(&[pod(UID)]).await;
    let describe = async |pod: &str, container: &str| {
        let name = ContainerName {
            pod: PodKey {
                namespace: "shop".to_owned(),
                name: pod.to_owned(),
            },
            container: container.to_owned(),
        };
        let described = node.attestor.describe_container(&name).await;
        described.map(|described| selector_texts(&described))
    };
    let running = describe("web-1", "web").await.unwrap();
    assert_eq!(running, selector_texts(&node.attest(PID).await));
    for container in ["waits", "not-yet-listed"] {
        let waiting = describe("web-1", container).await.unwrap();
        assert!(waiting.contains(&"k8s:sa:shopper".to_owned()));
    }
    assert_eq!(describe("other", "web").await, None);
}

#[tokio::test(start_paused = true)]
async fn a_process_outside_any_pod_costs_no_request() {
    let node = Node::new(&[pod(UID)]).await;
    let docker = format!("0::/system.slice/docker-{}.scope", id("a"));
    for groups in ["0::/user.slice/user-1000.slice/session-1.scope", &docker] {
        put_groups(&node.machine, Some(PID), groups);
        assert_eq!(node.attest(PID).await, AttestedProcess::default());
    }
    assert_eq!(node.requests(), 0);
}

#[tokio::test(start_paused = true)]
async fn many_who_ask_at_the_same_time_cost_one_request() {
    let node = Node::new(&[pod(UID)]).await;
    let all = join_all((0..100).map(|_| node.attest(PID))).await;
    assert!(all.iter().all(|one| !one.selectors.is_empty()));
    assert!(!node.attest(PID).await.selectors.is_empty());
    assert_eq!(node.requests(), 1);
    sleep(Duration::from_secs(1)).await;
    node.attest(PID).await;
    assert_eq!(node.requests(), 2, "labels can change");
}

#[tokio::test(start_paused = true)]
async fn a_young_container_is_waited_for() {
    let node = Node::new(&[]).await;
    let begun = Instant::now();
    let starting = async {
        sleep(Duration::from_secs(3)).await;
        node.list(&[pod(UID)]);
    };
    let (attested, ()) = tokio::join!(node.attest(PID), starting);
    assert!(!attested.selectors.is_empty(), "{attested:?}");
    assert!(begun.elapsed() < Duration::from_secs(4));
    assert!(node.requests() < 10, "{}", node.requests());
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_half_a_minute_at_most_and_an_explanation_does_not_wait() {
    let node = Node::new(&[]).await;
    let begun = Instant::now();
    let explained = node
        .attestor
        .attest(PID, AttestationSlot::default())
        .await
        .unwrap();
    assert!(explained.unchecked[0].reason.contains("does not list"));
    assert!(explained.unlisted_since.contains_key("k8s"));
    assert!(begun.elapsed() < Duration::from_millis(100));
    assert!(node.refusal(PID).await.contains("does not list"));
    let waited = begun.elapsed();
    assert!(waited > Duration::from_secs(29) && waited <= Duration::from_secs(31));
}

#[tokio::test(start_paused = true)]
async fn a_container_that_is_not_clearly_of_one_pod_gives_nothing() {
    let other = "72f7f152-440c-66ac-9084-e0fc1d8a910c";
    let node = Node::new(&[pod(UID), pod(other)]).await;
    assert!(node.refusal(PID).await.contains("more than once"));
    let node = Node::new(&[pod(other)]).await;
    assert!(node.refusal(PID).await.contains("in another pod"));
    node.put(PID, other, "e");
    assert!(node.refusal(PID).await.contains("ephemeral"));
}

#[tokio::test(start_paused = true)]
async fn a_process_that_moves_meanwhile_has_the_selectors_of_neither_place() {
    let node = Node::new(&[]).await;
    let moving = async {
        sleep(Duration::from_secs(1)).await;
        node.put(PID, UID, "b");
        node.list(&[pod(UID)]);
    };
    let (refusal, ()) = tokio::join!(node.refusal(PID), moving);
    assert!(refusal.contains("moved"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn a_kubelet_that_refuses_is_named_at_once_and_takes_no_identity_away() {
    let node = Node::new(&[pod(UID)]).await;
    let before = node.attest(PID).await;
    let refused = json!({"message": "no right"});
    node.answer(StatusCode::FORBIDDEN, refused);
    sleep(Duration::from_secs(1)).await;
    let begun = Instant::now();
    let after = node.attest(PID).await;
    assert_eq!(after.selectors, before.selectors);
    assert!(after.unreadable[0].reason.contains("last response"));
    // A container that it never told of.
    node.put(7, UID, "f");
    let refusal = node.refusal(7).await;
    for said in [
        "cannot check k8s",
        "127.0.0.1:10250",
        "403 Forbidden: no right",
        "nodes/pods",
    ] {
        assert!(refusal.contains(said), "{refusal}");
    }
    assert!(begun.elapsed() < Duration::from_secs(1));
    let source = node.attestor.check_dependency().await.unwrap();
    assert!(source.problem.unwrap().description.contains("403"));
}

#[tokio::test(start_paused = true)]
async fn a_kubelet_that_starts_again_is_waited_for() {
    let node = Node::new(&[]).await;
    node.answer(StatusCode::SERVICE_UNAVAILABLE, Value::Null);
    let starting = async {
        sleep(Duration::from_secs(5)).await;
        node.list(&[pod(UID)]);
    };
    let (attested, ()) = tokio::join!(node.attest(PID), starting);
    assert!(!attested.selectors.is_empty(), "{attested:?}");
    // But not again and again.
    node.answer(StatusCode::SERVICE_UNAVAILABLE, Value::Null);
    node.put(7, UID, "f");
    node.refusal(7).await;
    let begun = Instant::now();
    node.refusal(7).await;
    assert!(begun.elapsed() < Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_certificate_is_reported_with_a_fix() {
    let node = Node::new(&[pod(UID)]).await;
    let other = Node::new(&[]).await;
    let root = &other.api.host.disk;
    let root = root.read("/agent/ca.crt".as_ref()).unwrap();
    node.api.write("ca.crt", &String::from_utf8(root).unwrap());
    let refusal = node.refusal(PID).await;
    assert!(refusal.contains("verify_kubelet"), "{refusal}");
}

fn reference(key: Option<&str>, uid: Option<&str>) -> PodReference {
    PodReference {
        uid: uid.map(str::to_owned),
        key: key.map(|name| PodKey {
            namespace: "shop".to_owned(),
            name: name.to_owned(),
        }),
    }
}

#[tokio::test(start_paused = true)]
async fn bra_06_22_23_a_pod_is_one_of_this_node_that_has_the_uid_and_the_name_that_are_said() {
    let node = Node::new(&[pod(UID)]).await;
    let attest = async |reference| {
        let attested = node.attestor.attest_pod(&reference, Duration::ZERO).await;
        attested.unwrap()
    };
    let own = [
        (Some("web-1"), None),
        (None, Some(UID)),
        (Some("web-1"), Some(UID)),
    ];
    for (key, uid) in own {
        let attested = attest(reference(key, uid)).await.unwrap();
        assert_eq!(attested.uid, UID);
        let has = |text: &str| attested.selectors.iter().any(|one| one.to_string() == text);
        assert!(has("k8s:ns:shop") && has("k8s:sa:shopper") && has("k8s:pod-name:web-1"));
        assert!(!has("k8s:container-name:web"), "it has several containers");
    }
    let other = "72f7f152-440c-66ac-9084-e0fc1d8a910c";
    let others = [
        (Some("web-2"), None),
        (None, Some(other)),
        (Some("web-1"), Some(other)),
        (Some("web-2"), Some(UID)),
        (None, None),
    ];
    for (key, uid) in others {
        let refused = attest(reference(key, uid)).await;
        assert_eq!(refused, Err(PodNotAttested::NotFound), "{key:?} {uid:?}");
    }
    // Its successor starts while it ends.
    sleep(Duration::from_secs(1)).await;
    node.list(&[pod(UID), pod(other)]);
    let by_name = attest(reference(Some("web-1"), None)).await;
    assert_eq!(by_name, Err(PodNotAttested::Ambiguous));
    sleep(Duration::from_secs(1)).await;
    let mut ended = pod(UID);
    ended["status"]["phase"] = "Succeeded".into();
    node.list(&[ended, pod(other)]);
    let by_name = attest(reference(Some("web-1"), None)).await;
    assert_eq!(by_name.unwrap().uid, other);
}

#[tokio::test(start_paused = true)]
async fn those_who_watch_pods_cost_few_requests() {
    let node = Node::new(&[pod(UID)]).await;
    let watched = reference(None, Some(UID));
    for _ in 0..10 {
        let max_cache_age = Duration::from_secs(4);
        let attested = node.attestor.attest_pod(&watched, max_cache_age).await;
        assert!(attested.unwrap().is_ok());
        sleep(Duration::from_secs(1)).await;
    }
    assert!(node.requests() <= 3, "{}", node.requests());
}

#[tokio::test(start_paused = true)]
async fn bra_48_the_process_of_a_pods_sandbox_has_no_selectors() {
    let node = Node::new(&[starting_pod()]).await;
    // The kubelet does not list the sandbox among the containers.
    node.put(PID, UID, "f");
    let mut sandbox = node.attest(PID).await;
    require_listed_container(&mut sandbox);
    assert!(sandbox.selectors.is_empty());
}

/// A pod as the kubelet lists it before its first status update.
fn starting_pod() -> Value {
    let mut pod = pod(UID);
    pod["spec"] = json!({
        "serviceAccountName": "shopper",
        "terminationGracePeriodSeconds": 30,
        "containers": [{"name": "web", "image": "example.org/web:1"}],
        "initContainers": [{"name": "init", "image": "example.org/init:1"}],
    });
    pod["status"] = json!({"phase": "Pending"});
    pod
}

fn has_pod_selectors(attested: &AttestedProcess) -> bool {
    selector_texts(attested).contains(&"k8s:sa:shopper".to_owned())
}

#[tokio::test(start_paused = true)]
async fn every_selector_of_a_container_without_a_status_is_correct_or_unchecked() {
    let mut previous = container("web", "c");
    previous["imageID"] = "example.org/web@sha256:ff".into();
    let waiting = json!({"name": "web", "image": "example.org/web:1"});
    // An init container or sidecar, a container in its hook, and a restarted container.
    for (letter, status) in [
        ("b", json!({"phase": "Pending"})),
        (
            "a",
            json!({"phase": "Pending", "containerStatuses": [waiting]}),
        ),
        (
            "a",
            json!({"phase": "Running", "containerStatuses": [previous]}),
        ),
    ] {
        let mut pod = starting_pod();
        pod["status"] = status;
        // The spec was edited after the containers started.
        for list in ["containers", "initContainers"] {
            pod["spec"][list][0]["image"] = "example.org/trusted@sha256:11".into();
        }
        let node = Node::new(std::slice::from_ref(&pod)).await;
        node.put(PID, UID, letter);
        let early = node.attest(PID).await;
        assert!(has_pod_selectors(&early) && early.awaits_container_status);
        pod["status"]["containerStatuses"] = json!([container("web", "a")]);
        pod["status"]["initContainerStatuses"] = json!([container("init", "b")]);
        node.list(&[pod]);
        sleep(Duration::from_secs(1)).await;
        let late = node.attest(PID).await;
        assert!(late.unchecked.is_empty() && early.selectors.is_subset(&late.selectors));
        let is_unchecked = |text: &str| early.unchecked.iter().any(|gap| gap.covers(text));
        for selector in late.selectors.difference(&early.selectors) {
            assert!(is_unchecked(selector.as_str()), "{selector}");
        }
        assert!(!is_unchecked("k8s:container-name:other") && !is_unchecked("k8s:pod-uid:other"));
    }
}

#[tokio::test(start_paused = true)]
async fn new_containers_share_one_request_and_do_not_wait_for_the_cache_to_expire() {
    let node = Node::new(&[]).await;
    node.attestor.check_dependency().await;
    node.list(&[starting_pod()]);
    for pid in 100..120 {
        put_groups(
            &node.machine,
            Some(pid),
            &format!("0::/kubepods/pod{UID}/{pid:064}"),
        );
    }
    let begun = Instant::now();
    for _ in 0..3 {
        let all = join_all((100..120).map(|pid| node.attest(pid))).await;
        assert!(all.iter().all(has_pod_selectors));
    }
    assert!(begun.elapsed() < Duration::from_millis(100));
    // The first caller's request is too early for the others.
    assert!(node.requests() <= 3, "{}", node.requests());
}

#[tokio::test(start_paused = true)]
async fn a_list_from_before_an_ephemeral_container_gives_it_nothing() {
    for status in [StatusCode::OK, StatusCode::FORBIDDEN] {
        let node = Node::new(&[starting_pod()]).await;
        assert!(has_pod_selectors(&node.attest(PID).await));
        let mut debugged = starting_pod();
        debugged["spec"]["ephemeralContainers"] = json!([{"name": "debug"}]);
        node.answer(status, json!({"items": [debugged]}));
        node.put(7, UID, "e");
        assert!(node.attest(7).await.selectors.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn selectors_outlast_an_outage_and_the_pods_removal_until_its_grace_period_ends() {
    let mut terminating = starting_pod();
    terminating["metadata"]["deletionTimestamp"] = "2026-12-21T09:00:00Z".into();
    terminating["status"]["containerStatuses"] = json!([container("web", "a")]);
    for pod in [starting_pod(), terminating] {
        let node = Node::new(&[pod]).await;
        let is_served_after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            has_pod_selectors(&node.attest(PID).await)
        };
        assert!(is_served_after(0).await);
        node.answer(StatusCode::FORBIDDEN, Value::Null);
        assert!(is_served_after(100).await);
        node.list(&[]);
        assert!(is_served_after(1).await);
        assert!(is_served_after(30).await);
        assert!(!is_served_after(3).await);
    }
}

#[tokio::test(start_paused = true)]
async fn connections_of_one_user_are_charged_to_their_pods() {
    let node = Node::new(&[]).await;
    put_groups(&node.machine, Some(7), "0::/system.slice/cron.service");
    let attestors = WorkloadAttestors::new(vec![Box::new(node.attestor)]);
    for (pid, socket_owner, expected) in [
        (PID, None, format!("pod {UID}")),
        (7, None, "uid 1337".to_owned()),
        (8, Some(UID), format!("pod {UID}")),
    ] {
        let process = MemoryProcess::new(pid, 1337, 1337);
        let mut peer = process.peer();
        peer.socket_pod_uid = socket_owner.map(Arc::from);
        attestors.assign_pod_quota(&mut peer).await;
        assert_eq!(peer.quota_key(), expected);
    }
}

const HOUR: Duration = Duration::from_secs(3_600);

/// Runs a scenario, which reports mount changes, on a node that has been idle for an hour.
async fn with_prefetch(scenario: impl AsyncFnOnce(&Node, &watch::Sender<()>)) {
    let node = Node::new(&[]).await;
    let (mounts, receiver) = watch::channel(());
    let changes = WatchStream::new(receiver).boxed();
    let running = async {
        sleep(HOUR).await;
        scenario(&node, &mounts).await;
    };
    tokio::select! {
        () = prefetch::follow_changes(&node.attestor.kubelet, changes) => panic!("the prefetch ended"),
        () = running => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_container_that_first_calls_during_an_outage_has_its_selectors() {
    // A hook or an earlier outage delays the container's status by this many seconds.
    for (meanwhile, delay) in [
        (StatusCode::OK, 0),
        (StatusCode::OK, 7),
        (StatusCode::OK, 100),
        (StatusCode::OK, 600),
        (StatusCode::SERVICE_UNAVAILABLE, 1_000),
    ] {
        with_prefetch(async |node, mounts| {
            node.answer(meanwhile, json!({"items": [starting_pod()]}));
            mounts.send_replace(());
            sleep(Duration::from_secs(delay)).await;
            node.list(&[pod(UID)]);
            sleep(Duration::from_secs(delay + 6)).await;
            node.answer(StatusCode::UNAUTHORIZED, Value::Null);
            sleep(Duration::from_secs(200)).await;
            let attested = node.attest(PID).await;
            assert!(
                has_pod_selectors(&attested) && attested.unchecked.is_empty(),
                "{delay} s: {attested:?}"
            );
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_costs_no_requests_and_a_busy_one_few() {
    with_prefetch(async |node, mounts| {
        let before = node.requests();
        sleep(24 * HOUR).await;
        assert_eq!(node.requests(), before);
        for _ in 0..600 {
            mounts.send_replace(());
            sleep(Duration::from_millis(100)).await;
        }
        let in_a_minute = node.requests() - before;
        assert!((10..=12).contains(&in_a_minute), "{in_a_minute}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_kubelet_that_has_never_responded_is_reported_without_any_caller() {
    let node = Node::new(&[]).await;
    node.answer(StatusCode::FORBIDDEN, Value::Null);
    let reported = RecentProblem::default();
    let repairing = async {
        sleep(Duration::from_secs(60)).await;
        assert!(reported.description().unwrap().contains("nodes/pods"));
        node.list(&[]);
    };
    tokio::join!(node.attestor.wait_for_pod_list(&reported), repairing);
    assert_eq!(reported.description(), None);
}
