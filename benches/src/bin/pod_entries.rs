//! How soon a new pod has its registration entry, among few pods and among many.
//!
//!     cargo run --release -p benches --bin pod_entries -- [PODS]
//!
//! The Kubernetes API is a small one in this process. 100 new pods come each second. If they came faster than their entries,
//! the last ones would wait for seconds.

#![allow(
    clippy::print_stdout,
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::large_futures,
    reason = "a measuring tool"
)]

use std::cell::RefCell;
use std::path::Path;
use std::time::{Duration, Instant};

use benches::table::{format_ms, percentile, print_row};
use ca_server::config::RawConfig;
use ca_server::{RunningServer, Server};
use mintmark_k8s::testing::{FakeKubernetesApi, FakeKubernetesObjects};
use mintmark_runtime::config::{ConfigFormat, parse};
use mintmark_runtime::host::Host;
use mintmark_state::State;
use serde_json::json;

/// Pods in the small cluster.
const FEW: usize = 100;
/// The default size of the large case.
const MANY: usize = 10_000;
/// Pods that come while it is measured.
const NEW: usize = 2_000;
/// Between two of them.
const PAUSE: Duration = Duration::from_millis(10);

#[tokio::main]
async fn main() {
    let many = std::env::args().nth(1);
    let many = many.map_or(MANY, |text| text.parse().unwrap());
    println!("| What | Figure |\n|--|--|");
    let of_few = measure(FEW).await;
    let of_many = measure(many).await;
    let ratio = of_many.as_secs_f64() / of_few.as_secs_f64();
    let what = format!("p50 among {many} pods, as a multiple of that among {FEW}");
    print_row(&what, &format!("{ratio:.1}"));
}

/// Prints how long new pods wait for their entries in a cluster with so many others, and returns the median.
async fn measure(others: usize) -> Duration {
    let folder = tempfile::tempdir().unwrap();
    let objects = FakeKubernetesObjects::default();
    let api_folder = folder.path().join("kubernetes").display().to_string();
    let router = objects.router();
    let api = FakeKubernetesApi::start(&Host::os(), "127.0.0.1:0", &api_folder, router).await;
    objects.put("/api/v1/nodes/node", json!({}));
    objects.put("/api/v1/namespaces/shop", json!({}));
    let template = "spiffe://{{ .TrustDomain }}/pods/{{ .PodMeta.Name }}";
    objects.put(
        "/apis/spire.spiffe.io/v1alpha1/clusterspiffeids/pods",
        json!({"spec": {"spiffeIDTemplate": template}}),
    );
    (0..others).for_each(|number| put_pod(&objects, number));
    let server = start_server(folder.path(), &api.config("token: server")).await;
    wait_for_entries(&server, others, |_| {}).await;

    let (came, waits) = (RefCell::new(Vec::new()), RefCell::new(Vec::new()));
    let come = async {
        let mut next = tokio::time::interval(PAUSE);
        for number in others..others + NEW {
            next.tick().await;
            came.borrow_mut().push(Instant::now());
            put_pod(&objects, number);
        }
    };
    // Entries are made in the order in which pods come, or nearly so.
    let note = |entries: usize| {
        let mut waits = waits.borrow_mut();
        while waits.len() + others < entries {
            let wait = came.borrow()[waits.len()].elapsed();
            waits.push(wait);
        }
    };
    tokio::join!(come, wait_for_entries(&server, others + NEW, note));
    server.shutdown(Duration::from_secs(1)).await;

    let mut waits = waits.into_inner();
    let figures = [50.0, 99.0, 100.0].map(|part| percentile(&mut waits, part));
    let [median, p99, longest] = figures.map(format_ms);
    print_row(
        &format!("new pod until its entry, among {others} others"),
        &format!("p50 {median}, p99 {p99}, longest {longest}"),
    );
    figures[0]
}

fn put_pod(objects: &FakeKubernetesObjects, number: usize) {
    let pod = json!({
        "metadata": {"labels": {"app": "web"}},
        "spec": {
            "nodeName": "node",
            "serviceAccountName": "web",
            "containers": [{"name": "web", "image": "web:1"}],
        },
        "status": {"phase": "Running"},
    });
    let path = format!("/api/v1/namespaces/shop/pods/web-{number}");
    objects.put(&path, pod);
}

async fn start_server(folder: &Path, kubeconfig: &Path) -> RunningServer {
    let folder = folder.display();
    let text = format!(
        "trust_domain = \"example.org\"\ndata_dir = \"{folder}/data\"\nlisten.api = \"127.0.0.1:0\"\n\
         listen.peer = \"127.0.0.1:0\"\nlisten.admin_socket = \"{folder}/admin.sock\"\n\
         [kubernetes]\nkubeconfig = {kubeconfig:?}\n[kubernetes.entries]\n"
    );
    let raw: RawConfig = parse(&text, ConfigFormat::Toml, Path::new("server.toml")).unwrap();
    let config = raw.check(&|_| None).unwrap();
    let server = Server::start(Host::os(), config).await.unwrap();
    server.wait_until_ready().await;
    server
}

/// Waits until there are `count` entries, and passes each intermediate count to `tell`.
async fn wait_for_entries(server: &RunningServer, count: usize, tell: impl Fn(usize)) {
    let consensus = server.consensus();
    let mut applied = consensus.watch_position();
    loop {
        let present = consensus.read(State::entry_count);
        tell(present);
        if present >= count {
            return;
        }
        applied.changed().await.unwrap();
    }
}
