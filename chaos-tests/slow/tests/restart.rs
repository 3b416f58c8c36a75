//! Everything stops and starts again, in every order, and after a pause longer than every certificate.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

use std::process::Command;
use std::time::Duration;

use chaos_tests::real_processes::daemon::Daemon;
use chaos_tests::real_processes::restart::{
    SERVERS, assert_nothing_is_lost, create_stopped_cluster,
};
use chaos_tests::real_processes::{binary, free_address};

fn permutations(names: &[&'static str]) -> Vec<Vec<&'static str>> {
    if names.is_empty() {
        return vec![Vec::new()];
    }
    let mut all = Vec::new();
    for (index, first) in names.iter().enumerate() {
        let mut rest = names.to_vec();
        rest.remove(index);
        for mut tail in permutations(&rest) {
            tail.insert(0, first);
            all.push(tail);
        }
    }
    all
}

#[test]
fn servers_and_agent_restart_in_every_order_and_lose_nothing() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let directory = temporary.path();
    let (entry, mut leaves) = create_stopped_cluster(directory, &["--servers", "3"]);
    let orders = permutations(&[SERVERS.as_slice(), &["agent"]].concat());
    assert_eq!(orders.len(), 24);
    for (round, order) in orders.iter().enumerate() {
        let daemons: Vec<Daemon> = order
            .iter()
            .map(|name| Daemon::start(directory, name))
            .collect();
        leaves = assert_nothing_is_lost(directory, &SERVERS, &entry, leaves);
        // Half of the rounds end politely, half as a power cut would, and in the order they started.
        for daemon in daemons {
            if round % 2 == 0 {
                daemon.kill()
            } else {
                daemon.stop()
            }
        }
    }
}

#[test]
fn after_a_pause_longer_than_every_certificate_it_comes_back_by_itself() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let directory = temporary.path();
    let arguments = ["--servers", "3", "--x509-ttl", "5s", "--ca-ttl", "30s"];
    let (entry, leaves) = create_stopped_cluster(directory, &arguments);
    let held = free_address::occupy_configured_addresses(directory);
    assert!(held.len() >= 6, "{held:?}");
    // Longer than the 30 s of every authority that was made.
    std::thread::sleep(Duration::from_secs(35));
    drop(held);
    let _daemons: Vec<Daemon> = ["agent", "server-2", "server-3", "server-1"]
        .iter()
        .map(|name| Daemon::start(directory, name))
        .collect();
    assert_nothing_is_lost(directory, &SERVERS, &entry, leaves);
    let log = Command::new(binary::mintmark_binary())
        .args(["audit", "tail", "--from", "0", "-o", "json"])
        .env("MINTMARK_DIR", directory)
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&log.stdout).contains("cold"),
        "the log says that the cluster started cold"
    );
}
