//! A stopped cluster, and the check that its data survives a restart.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::dev::DevCluster;
use super::{binary, wait};

pub const PATIENCE: Duration = Duration::from_secs(60);
pub const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];

pub fn run_json(directory: &Path, arguments: &[&str]) -> Option<serde_json::Value> {
    let output = Command::new(binary::mintmark_binary())
        .args(arguments)
        .args(["-o", "json"])
        .env("MINTMARK_DIR", directory)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    output
        .status
        .success()
        .then(|| serde_json::from_slice(&output.stdout).unwrap())
}

/// Looks through each server that runs. One that has just started may not have applied everything again:
/// only an answer that it had confirmed by a quorum shows whether anything is lost.
pub fn assert_nothing_is_lost(directory: &Path, servers: &[&str], entry: &str, leaves: u64) -> u64 {
    wait::wait_until("an SVID is served", PATIENCE, || {
        run_json(directory, &["x509", "fetch"])
    });
    let mut most = leaves;
    for server in servers {
        let socket = directory.join(format!("admin/{server}.sock"));
        let socket = socket.to_str().unwrap();
        let fresh = ["--consistency", "linearizable", "--server-socket", socket];
        let ask = |what: &[&str]| run_json(directory, &[what, &fresh].concat());
        wait::wait_until("the entry is there", PATIENCE, || {
            ask(&["entry", "show", entry])
        });
        let verified = wait::wait_until("the log verifies", PATIENCE, || ask(&["audit", "verify"]));
        let now = verified["leaves"].as_u64().unwrap();
        assert!(
            now >= most,
            "{server}: the log had {most} leaves and has {now}"
        );
        most = now;
    }
    most
}

/// Makes a cluster with one more entry, keeps a copy of `endpoints.json`, and stops it.
pub fn create_stopped_cluster(directory: &Path, arguments: &[&str]) -> (String, u64) {
    let dev = DevCluster::start_in(directory, arguments);
    let endpoints = dev.endpoints();
    let entry = dev.json(&[
        "entry",
        "create",
        "--parent-id",
        &format!("spiffe://{}/node/dev", endpoints.trust_domain),
        "--spiffe-id",
        &format!("spiffe://{}/kept", endpoints.trust_domain),
        "--selector",
        "unix:uid:4242",
    ]);
    let verified = dev.json(&["audit", "verify", "--consistency", "linearizable"]);
    let leaves = verified["leaves"].as_u64().unwrap();
    let text = std::fs::read(directory.join("endpoints.json")).unwrap();
    assert!(dev.stop().success());
    std::fs::write(directory.join("endpoints.json"), text).unwrap();
    (entry["id"].as_str().unwrap().to_owned(), leaves)
}
