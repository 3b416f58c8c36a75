//! The boundaries between crates, checked on the dependency graph that Cargo resolves for each of them alone.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::process::Command;

/// Crates that only a server or an agent needs.
const DAEMON_CRATES: [&str; 7] = [
    "ca-server",
    "mintmark-audit",
    "mintmark-backup",
    "mintmark-consensus",
    "mintmark-daemon-commands",
    "mintmark-signer",
    "node-agent",
];

/// Returns the packages in the output of `cargo tree`, without development and build dependencies.
fn tree(arguments: &[&str]) -> BTreeSet<String> {
    let tree = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--offline"])
        .args(["--edges=normal", "--prefix=none", "--format={p}"])
        .args(arguments)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    let problem = String::from_utf8_lossy(&tree.stderr);
    assert!(tree.status.success(), "{problem}");
    let tree = String::from_utf8(tree.stdout).unwrap();
    let names = tree.lines().filter_map(|line| line.split(' ').next());
    names.map(str::to_owned).collect()
}

fn assert_excludes(arguments: &[&str], forbidden: &[&str]) {
    let names = tree(arguments);
    assert!(names.contains("mintmark-identity"), "{names:?}");
    for name in forbidden {
        assert!(!names.contains(*name), "{arguments:?} depends on {name}");
    }
}

#[test]
fn nothing_that_does_io_is_a_dependency_of_the_state() {
    let io = [
        "tokio",
        "tonic",
        "rustls",
        "openraft",
        "redb",
        "hyper",
        "mintmark-runtime",
    ];
    assert_excludes(&["--package=mintmark-state"], &io);
}

#[test]
fn applications_build_only_the_spiffe_types_and_the_wire_formats() {
    let mut ours = tree(&["--package=mintmark-workload-api", "--all-features"]);
    ours.retain(|name| name.starts_with("mintmark"));
    let expected = [
        "mintmark-identity",
        "mintmark-proto",
        "mintmark-workload-api",
    ];
    assert_eq!(ours, expected.map(str::to_owned).into());
}

#[test]
fn the_client_side_builds_without_the_daemons() {
    let portable = ["--package=mintmark", "--no-default-features"];
    assert_excludes(&portable, &DAEMON_CRATES);
}

#[test]
fn the_signer_depends_on_no_feature_of_the_server() {
    let features = [
        "ca-server",
        "mintmark-audit",
        "mintmark-backup",
        "mintmark-federation",
        "mintmark-kubernetes",
        "mintmark-pages",
    ];
    assert_excludes(&["--package=mintmark-signer"], &features);
}

#[test]
fn the_agent_builds_without_the_server() {
    let server = [
        "ca-server",
        "mintmark-consensus",
        "mintmark-signer",
        "mintmark-state",
    ];
    assert_excludes(&["--package=node-agent"], &server);
}
