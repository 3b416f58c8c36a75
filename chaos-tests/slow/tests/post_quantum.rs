//! Mutual TLS with ML-DSA between stock TLS stacks, beside clients that do not support it.
//!
//! All workloads have the same SPIFFE ID and DNS name, so only the algorithm can explain a refusal.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::path::Path;
use std::time::{Duration, Instant};

use chaos_tests::real_processes::binary::mintmark_binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, current_uid};
use chaos_tests::real_processes::envoy::GREETING;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_identity::pem;
use mintmark_identity::svid::x509::Certificate;
use serde_json::Value;

use self::peer::Peer;

mod peer;
mod proxies;
mod unaffected;

const PATIENCE: Duration = Duration::from_secs(180);
const WORKLOAD: &str = "spiffe://pq.test/workload";
const DNS_NAME: &str = "workload.pq.test";
/// The length of an ML-DSA-65 `SubjectPublicKeyInfo`.
const ML_DSA_KEY_BYTES: usize = 1_974;

/// A client and a server.
type Pair<'a> = (&'a Peer, &'a Peer);

/// Runs a command until it succeeds.
fn run(cluster: &DaemonCluster, line: &str) -> Value {
    cluster.run_json_until_success(None, &line.split(' ').collect::<Vec<_>>())
}

/// Starts a classical cluster, whose entry keeps the default key type.
fn start_cluster(svid_ttl: &str, server_config: &str) -> DaemonCluster {
    let flags = format!("--trust-domain pq.test --ca-ttl 24h --x509-svid-ttl {svid_ttl}");
    let mut cluster =
        DaemonCluster::create(mintmark_binary(), &flags.split(' ').collect::<Vec<_>>());
    cluster.edit_config("server-1", |text| format!("{text}\n{server_config}"));
    cluster.start("server-1");
    cluster.start("agent");
    let id = &cluster.endpoints().workload_spiffe_id;
    let entries = run(&cluster, &format!("entry list --spiffe-id {id}"));
    let entry = entries[0]["id"].as_str().unwrap();
    run(
        &cluster,
        &format!("entry update {entry} --spiffe-id {WORKLOAD} --dns-name {DNS_NAME}"),
    );
    cluster
}

/// Starts `agent-2` and `agent-3`, and returns the ID of the entry that only they serve.
fn add_migrating_nodes(cluster: &mut DaemonCluster) -> String {
    let (alias, uid) = ("spiffe://pq.test/node/migrating", current_uid());
    let names = format!("--parent-id {alias} --spiffe-id {WORKLOAD} --dns-name {DNS_NAME}");
    let entry = run(
        cluster,
        &format!("entry create {names} --selector unix:uid:{uid}"),
    );
    for agent in ["agent-2", "agent-3"] {
        cluster.prepare_agent_as(agent, alias);
        cluster.start(agent);
    }
    entry["id"].as_str().unwrap().to_owned()
}

fn socket(cluster: &DaemonCluster, agent: &str) -> String {
    format!("unix://{}", cluster.socket(agent).display())
}

/// Returns the public keys in a file that `x509 fetch` writes.
fn fetch_keys(cluster: &DaemonCluster, agent: &str, file: &str) -> Vec<Vec<u8>> {
    let (socket, files) = (socket(cluster, agent), tempfile::tempdir().unwrap());
    run(
        cluster,
        &format!(
            "x509 fetch --socket {socket} --write {}",
            files.path().display()
        ),
    );
    let certificates = pem::parse_certificates(&std::fs::read(files.path().join(file)).unwrap());
    let key = |der: &[u8]| Certificate::parse(der).unwrap().parts.tbs.spki.to_vec();
    certificates.unwrap().iter().map(|der| key(der)).collect()
}

/// Returns true for each ML-DSA key in that file.
fn ml_dsa_keys(cluster: &DaemonCluster, agent: &str, file: &str) -> Vec<bool> {
    let keys = fetch_keys(cluster, agent, file);
    keys.iter()
        .map(|key| key.len() == ML_DSA_KEY_BYTES)
        .collect()
}

/// Returns all connections between two groups, in both directions.
fn between<'a>(left: &'a [Peer], right: &'a [Peer]) -> Vec<Pair<'a>> {
    let both = |one| {
        right
            .iter()
            .flat_map(move |other| [(one, other), (other, one)])
    };
    left.iter().flat_map(both).collect()
}

fn among(peers: &[Peer]) -> Vec<Pair<'_>> {
    let servers = |client| peers.iter().map(move |server| (client, server));
    peers.iter().flat_map(servers).collect()
}

/// Asserts that each pair connects, or that each is refused, within `limit`.
#[track_caller]
fn expect(pairs: &[Pair<'_>], connects: bool, limit: Duration) {
    let started = Instant::now();
    for (client, server) in pairs {
        loop {
            let response = client.call(server);
            if response.contains(GREETING) == connects {
                break;
            }
            assert!(
                started.elapsed() < limit,
                "{} to {}: {response}",
                client.name,
                server.name
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

/// Makes new connections, none of which may fail, until `is_done`.
#[track_caller]
fn connect_until(pairs: &[Pair<'_>], is_done: impl Fn() -> bool) {
    let started = Instant::now();
    while !is_done() {
        assert!(started.elapsed() < PATIENCE, "the change did not finish");
        expect(pairs, true, Duration::ZERO);
        std::thread::sleep(Duration::from_millis(200));
    }
    expect(pairs, true, Duration::ZERO);
}

/// Replaces every root under traffic.
#[track_caller]
fn rotate(cluster: &DaemonCluster, pairs: &[Pair<'_>]) {
    let roots = || fetch_keys(cluster, "agent", "bundle.0.pem");
    let old = roots();
    run(cluster, "authority rotate --kind x509");
    connect_until(pairs, || {
        run(cluster, "authority rotate --status")["state"] == "finished"
    });
    wait_until("a root is removed", PATIENCE, || {
        (!roots().contains(&old[0])).then_some(())
    });
    expect(pairs, true, Duration::ZERO);
}

/// No workload restarts on the way to ML-DSA or back.
#[test]
fn go_rust_nginx_and_envoy_migrate_and_refuse_ecdsa_beside_older_clients() {
    let mut cluster = start_cluster("1h", "");
    let entry = add_migrating_nodes(&mut cluster);
    let update = |flags| run(&cluster, &format!("entry update {entry} {flags}"));
    let [first, second, third] = ["agent", "agent-2", "agent-3"].map(|name| socket(&cluster, name));
    let migrating = [
        peer::go(&second),
        peer::rust(&third),
        proxies::nginx(&third),
        proxies::envoy(&second),
    ];
    // The first of these accepts ML-DSA peers, so any refusal comes from the other side.
    let classical = [peer::go(&first), peer::old_go(&first), peer::java(&first)];
    let across = between(&migrating, &classical[..1]);
    let within = [among(&migrating), among(&classical)].concat();
    let all = [&within[..], &across].concat();
    let both_have = |file, keys: &[bool]| {
        ["agent-2", "agent-3"]
            .iter()
            .all(|agent| ml_dsa_keys(&cluster, agent, file) == keys)
    };
    expect(&all, true, PATIENCE);

    run(&cluster, "cluster settings --pq full");
    rotate(&cluster, &all);
    update("--key-type ml-dsa-65");
    connect_until(&all, || both_have("svid.0.pem", &[true]));

    update("--require-post-quantum");
    connect_until(&within, || both_have("bundle.0.pem", &[true]));
    expect(&across, false, PATIENCE);
    let root = fetch_keys(&cluster, "agent-2", "bundle.0.pem");
    rotate(&cluster, &within);
    connect_until(&within, || both_have("bundle.0.pem", &[true]));
    assert_ne!(fetch_keys(&cluster, "agent-2", "bundle.0.pem"), root);
    expect(&across, false, Duration::ZERO);
    assert_eq!(ml_dsa_keys(&cluster, "agent", "svid.0.pem"), [false]);
    assert_eq!(
        ml_dsa_keys(&cluster, "agent", "bundle.0.pem"),
        [false, true]
    );
    for server in &migrating {
        let response = migrating[0].call(server);
        assert!(
            response.ends_with("X25519MLKEM768"),
            "{}: {response}",
            server.name
        );
    }

    update("--require-post-quantum=false");
    expect(&across, true, PATIENCE);
    update("--key-type ec-p256");
    connect_until(&all, || both_have("svid.0.pem", &[false]));
    run(&cluster, "cluster settings --pq off");
    rotate(&cluster, &all);
    connect_until(&all, || both_have("bundle.0.pem", &[false]));
}

fn source(name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/post_quantum")
        .join(name)
}

#[test]
fn rsa_and_p384_svids_work_with_older_clients() {
    let mut cluster = start_cluster("1h", "");
    let entry = add_migrating_nodes(&mut cluster);
    let socket = socket(&cluster, "agent-2");
    let peers = [peer::old_go, peer::java, peer::rust, proxies::nginx].map(|start| start(&socket));
    expect(&among(&peers), true, PATIENCE);
    for (key_type, key_bytes) in [("rsa-2048", 294), ("ec-p384", 120)] {
        run(
            &cluster,
            &format!("entry update {entry} --key-type {key_type}"),
        );
        // A client that ignored the new SVID would lose its root here.
        rotate(&cluster, &among(&peers));
        assert_eq!(
            fetch_keys(&cluster, "agent-2", "svid.0.pem")[0].len(),
            key_bytes
        );
    }
}
