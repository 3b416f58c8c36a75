//! Daemons stop and start again. The slow tests try every order, and a pause in which all certificates expire.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

use chaos_tests::real_processes::daemon::Daemon;
use chaos_tests::real_processes::restart::{
    PATIENCE, SERVERS, assert_nothing_is_lost, create_stopped_cluster, run_json,
};
use chaos_tests::real_processes::wait;

#[test]
fn a_cluster_restarts_and_loses_nothing() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let directory = temporary.path();
    let (entry, leaves) = create_stopped_cluster(directory, &["--servers", "3"]);
    let _agent = Daemon::start(directory, "agent");
    let _servers = SERVERS.map(|name| Daemon::start(directory, name));
    assert_nothing_is_lost(directory, &SERVERS, &entry, leaves);
}

#[test]
fn an_agent_serves_the_same_svid_after_a_restart_with_no_server_in_reach() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let directory = temporary.path();
    create_stopped_cluster(directory, &["--x509-ttl", "10m"]);
    let agent = Daemon::start(directory, "agent");
    let fetched = || run_json(directory, &["x509", "fetch"]);
    let before = wait::wait_until("an SVID is served", PATIENCE, fetched);
    agent.kill();
    let _agent = Daemon::start(directory, "agent");
    let after = wait::wait_until("an SVID is served", PATIENCE, fetched);
    assert_eq!(before[0]["serial"], after[0]["serial"]);
}
