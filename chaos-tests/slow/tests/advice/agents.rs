//! Agents that cannot reach a server, the kubelet or the container engine, and agents without
//! evidence or an SVID.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixListener;
use std::path::Path;

use axum::routing::get;
use chaos_tests::real_processes::init_cluster;
use chaos_tests::real_processes::machine::{Machine, commands};
use mintmark_k8s::testing::FakeKubernetesApi;
use mintmark_runtime::Host;
use serde_json::{Value, json};

use crate::advice::{machine, next_commands};

/// Changes the agent's configuration.
fn edit(folder: &Path, change: impl FnOnce(String) -> String) {
    let file = folder.join("agent.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, change(text)).unwrap();
}

/// An engine that is asked once in a while whether it is there.
fn serve_engine(socket: &Path) {
    let listener = UnixListener::bind(socket).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nOK");
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_finds_its_evidence_its_kubelet_and_its_engine_where_it_is_told_to_look() {
    let folder = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let (folder, machine) = (folder.path(), Machine::at(folder.path()));
    machine.runs(&format!(
        "mintmark agent init --server 127.0.0.1:1 --trust-domain node.test --pin {} --k8s-cluster prod --only-write --dir .",
        "0".repeat(64)
    ));
    let token = folder.join("token");
    edit(folder, |text| {
        text.replace(
            "cluster = \"prod\"",
            &format!("cluster = \"prod\"\ntoken_path = {token:?}"),
        )
    });
    let advice = machine.is_told("evidence", "critical");
    assert!(
        advice.contains("mintmark help node-attestation"),
        "{advice}"
    );
    // Simulate the volume that the documentation describes.
    std::fs::write(&token, "secret").unwrap();
    machine.is_rid_of("evidence");

    let pods = || async { axum::Json(json!({"kind": "PodList", "items": []})) };
    let routes = axum::Router::new().route("/pods", get(pods));
    let path = folder.to_str().unwrap();
    let kubelet = FakeKubernetesApi::start(&Host::os(), "127.0.0.1:0", path, routes).await;
    let wrong = format!(
        "\n[workload.docker]\nsocket = {:?}\n[workload.k8s]\nkubelet = \"{}\"\n",
        folder.join("nowhere.sock"),
        kubelet.address
    );
    edit(folder, |text| text + &wrong);
    let advice = machine.is_told("docker", "critical");
    assert!(advice.contains("workload.docker.socket"), "{advice}");
    serve_engine(&folder.join("engine.sock"));
    edit(folder, |text| text.replace("nowhere.sock", "engine.sock"));
    machine.is_rid_of("docker");

    let advice = machine.is_told("k8s", "critical");
    assert!(
        advice.ends_with("set workload.k8s.token_path and workload.k8s.kubelet_ca"),
        "{advice}"
    );
    let more = format!(
        "token_path = {token:?}\nkubelet_ca = {:?}\n",
        folder.join("ca.crt")
    );
    edit(folder, |text| text + &more);
    machine.is_rid_of("k8s");
}

#[test]
fn agents_return_and_new_ones_attest_when_the_server_that_is_named_runs_again() {
    let mut cluster = init_cluster::start_cluster(&["server-1"]);
    let server = machine(&cluster, "server-1");
    let old = Machine::at(cluster.directory());
    let folder = cluster.directory().join("new");
    std::fs::create_dir(&folder).unwrap();
    let new = Machine::at(&folder);
    let made = server.runs("mintmark token create -o json");
    let made: Value = serde_json::from_str(&made).unwrap();
    let line = made["command"].as_str().unwrap();
    new.runs(&format!("{line} --only-write --dir ."));
    new.runs("mv agent/join-token kept");
    let advice = new.is_told("files", "critical");
    let (_, file) = advice.split_once("daemon's user: ").unwrap();
    new.runs(&format!("mv kept {file}"));
    new.is_rid_of("files");
    new.runs("sed -i '/^trust_domain_key/d' agent.toml");
    let start = new.is_told("running", "critical");
    let show = next_commands(&new, &start, "MM-2022").remove(0);
    std::fs::write(folder.join("bundle.pem"), server.runs(&show)).unwrap();
    edit(&folder, |text| {
        format!(
            "trust_bundle_path = {:?}\n{text}",
            folder.join("bundle.pem")
        )
    });
    cluster.kill("server-1");

    let _agent = new.starts(&new.is_told("running", "critical"));
    let advice = new.is_told("svid", "critical");
    assert!(advice.starts_with("fix the other findings"), "{advice}");
    new.is_told("connected", "warning");
    let advice = old.is_told("connected", "warning");
    assert_eq!(commands(&advice), ["mintmark doctor"]);
    let _server = server.starts(&server.is_told("running", "critical"));
    for agent in [old, new] {
        agent.is_rid_of("connected");
        agent.is_rid_of("svid");
    }
}
