//! The attestor and a small engine, which speak HTTP over a network in memory.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::{
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
};

use axum::{Json, Router, routing::get};
use mintmark_runtime::{
    drain::{DrainTrigger, drain},
    http::HttpServer,
    network::{Network as _, SocketPermissions},
    task::Tasks,
    testing::MemoryHost,
};
use serde_json::{Value, json};

use super::*;
use crate::{
    testing::{at_second, put_groups, selector_texts},
    workload::procfs::OsProcessInfo,
};

const SOCKET: &str = "/var/run/docker.sock";
/// The first process of the container `a`, and another one there.
const FIRST: u32 = 100;
const PID: u32 = 4_711;

/// The ID of a container, by a letter.
fn id(letter: &str) -> String {
    letter.repeat(64)
}

struct Node {
    machine: MemoryHost,
    status: Arc<Mutex<StatusCode>>,
    /// Of the engine's API.
    version: Arc<Mutex<&'static str>>,
    requests: Arc<AtomicUsize>,
    attestor: DockerAttestor,
    _running: (Tasks, DrainTrigger),
}

impl Node {
    /// One whose engine runs the container `a`.
    async fn new() -> Self {
        let machine = MemoryHost::new(at_second(1_790_000_000), 1);
        let status = Arc::new(Mutex::new(StatusCode::OK));
        let requests = Arc::new(AtomicUsize::new(0));
        let container = json!({
            "Id": id("a"),
            "Image": "sha256:00",
            "State": {"Status": "running", "Pid": FIRST},
            "Config": {"Image": "web:1", "Labels": {"com.example.app": "web"}, "Env": ["MODE=fast", "EMPTY="]},
        });
        let (said, counted) = (Arc::clone(&status), Arc::clone(&requests));
        let inspect = move || {
            counted.fetch_add(1, Ordering::SeqCst);
            let status = *said.lock();
            async move { (status, Json(container)) }
        };
        let path = format!("/{{version}}/containers/{}/json", id("a"));
        let version = Arc::new(Mutex::new("1.44"));
        let newest = Arc::clone(&version);
        let ping = move || async move { [("Api-Version", *newest.lock())] };
        let wanted = Arc::clone(&version);
        let inspect = move |axum::extract::Path(version): axum::extract::Path<String>| {
            let speaks_it = version == format!("v{}", wanted.lock());
            let answer = speaks_it.then(inspect);
            async move {
                match answer {
                    Some(answer) => answer.await,
                    None => (StatusCode::BAD_REQUEST, Json(Value::Null)),
                }
            }
        };
        let engine = Router::new()
            .route("/_ping", get(ping))
            .route(&path, get(inspect));
        let server = HttpServer::new(engine);
        let socket = Path::new(SOCKET);
        let listener = machine
            .network
            .listen_unix(socket, SocketPermissions::PRIVATE);
        let listener = listener.await.unwrap();
        let (tasks, (trigger, watch)) = (Tasks::new(), drain());
        let owner = tasks.clone();
        tasks.spawn("engine", async move {
            server.serve(listener, &owner, watch).await;
        });
        let host = machine.host();
        let proc = Arc::new(OsProcessInfo::new(Arc::clone(&host.disk)));
        let node = Self {
            attestor: DockerAttestor::new(&host, proc, socket.to_owned()),
            machine,
            status,
            version,
            requests,
            _running: (tasks, trigger),
        };
        put_groups(
            &node.machine,
            None,
            "0::/system.slice/mintmark-agent.service",
        );
        node.put(FIRST, "/system.slice/docker-{a}.scope");
        node.put(PID, "/system.slice/docker-{a}.scope/init.scope");
        node
    }

    /// Puts a process into a group; `{a}` is the ID of the container, `{b}` another one.
    fn put(&self, pid: u32, group: &str) {
        let group = group.replace("{a}", &id("a")).replace("{b}", &id("b"));
        put_groups(&self.machine, Some(pid), &format!("0::{group}"));
    }

    /// Attests the test process.
    async fn attest(&self) -> AttestedProcess {
        let turn = AttestationSlot::new(Vec::new());
        self.attestor.attest(PID, turn).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_in_a_container_has_the_selectors_that_spire_gives() {
    let node = Node::new().await;
    let expected = [
        "docker:env:EMPTY=",
        "docker:env:MODE=fast",
        "docker:image_config_digest:sha256:00",
        "docker:image_id:web:1",
        "docker:label:com.example.app:web",
    ];
    assert_eq!(selector_texts(&node.attest().await), expected);
    // A container that runs in this one has a name that the engine does not know, or even its own.
    for inner in ["{b}", "{a}"] {
        node.put(
            PID,
            &format!("/system.slice/docker-{{a}}.scope/docker/{inner}"),
        );
        assert_eq!(selector_texts(&node.attest().await), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_outside_any_container_costs_no_request() {
    let node = Node::new().await;
    for group in ["/", "/user.slice/user-1000.slice/session-1.scope"] {
        node.put(PID, group);
        assert_eq!(node.attest().await, AttestedProcess::default());
    }
    assert_eq!(node.requests.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn a_group_with_the_name_of_a_container_is_not_the_container() {
    let node = Node::new().await;
    for group in [
        "/user.slice/user-1000.slice/user@1000.service/docker-{a}.scope",
        "/system.slice/docker-{b}.scope/docker-{a}.scope",
        "/docker/{a}",
    ] {
        node.put(PID, group);
        let attested = node.attest().await;
        assert!(attested.selectors.is_empty(), "{group}: {attested:?}");
        assert!(attested.unreadable[0].reason.contains("is not managed by"));
    }
}

#[tokio::test(start_paused = true)]
async fn an_engine_that_starts_again_takes_no_identity_away() {
    let node = Node::new().await;
    let before = node.attest().await;
    *node.status.lock() = StatusCode::INTERNAL_SERVER_ERROR;
    assert_eq!(node.attest().await, before);
    // One that has never answered.
    let other = Node::new().await;
    *other.status.lock() = StatusCode::INTERNAL_SERVER_ERROR;
    let attested = other.attest().await;
    assert!(attested.selectors.is_empty());
    assert!(attested.unchecked[0].reason.contains("returned 500"));
}

#[tokio::test(start_paused = true)]
async fn an_engine_that_was_replaced_is_asked_in_its_own_version() {
    let node = Node::new().await;
    let before = node.attest().await;
    *node.version.lock() = "1.52";
    let requests = node.requests.load(Ordering::SeqCst);
    assert_eq!(node.attest().await, before);
    assert!(
        node.requests.load(Ordering::SeqCst) > requests,
        "answered from memory"
    );
}

#[tokio::test(start_paused = true)]
async fn a_socket_that_nobody_answers_is_a_problem_with_a_remedy() {
    let host = MemoryHost::new(at_second(1_790_000_000), 1).host();
    let proc = Arc::new(OsProcessInfo::new(Arc::clone(&host.disk)));
    let attestor = DockerAttestor::new(&host, proc, SOCKET.into());
    let problem = attestor.check_dependency().await.unwrap().problem.unwrap();
    assert!(problem.description.contains(SOCKET), "{problem:?}");
    assert!(problem.advice.contains("workload.docker.socket"));
}

#[test]
fn an_answer_may_lack_everything_and_have_more() {
    for answer in [
        json!({}),
        json!({"State": {"Pid": 0, "Dead": false}, "Config": {"Labels": null, "Env": null}}),
    ] {
        let container: Container = serde_json::from_value::<Container>(answer).unwrap();
        let mut attested = AttestedProcess::default();
        container.add_to(&mut attested);
        assert_eq!(attested, AttestedProcess::default());
    }
    assert!(serde_json::from_value::<Container>(Value::Null).is_err());
}
