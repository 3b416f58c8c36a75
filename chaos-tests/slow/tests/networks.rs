//! Every connection on every kind of network. `networks/connections.sh` lists the connections, and `networks/run.sh`
//! describes the networks.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::path::Path;
use std::process::Command;

use chaos_tests::real_processes::binary::{example_binary, mintmark_binary};

fn try_every_connection(network: &str) {
    let programs = tempfile::tempdir().unwrap();
    let link = |target: &Path, name: &str| {
        std::os::unix::fs::symlink(target, programs.path().join(name)).unwrap();
    };
    link(&mintmark_binary().canonicalize().unwrap(), "mintmark");
    for name in ["http", "grpc", "client", "server"] {
        link(&example_binary(name), name);
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/networks/run.sh");
    let output = Command::new(script)
        .arg(network)
        .arg(programs.path())
        .output()
        .unwrap();
    let report = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&report)
    );
}

#[test]
fn every_connection_works_with_ipv6_addresses() {
    try_every_connection("ipv6-addresses");
}

#[test]
fn every_connection_works_with_ipv6_only() {
    try_every_connection("ipv6-only");
}

#[test]
fn every_connection_works_without_ipv6() {
    try_every_connection("no-ipv6");
}

#[test]
fn every_connection_passes_a_proxy_that_routes_by_server_name() {
    try_every_connection("proxy");
}
