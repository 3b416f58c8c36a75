//! A request has the same ID in the error of a workload and in the logs of both daemons.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::process::Command;

use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::daemon_logs::{PATIENCE, in_json, lines};
use chaos_tests::real_processes::{binary, wait};

#[test]
fn a_workloads_error_names_the_request_that_both_daemons_have_in_their_logs() {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--servers", "3"]);
    in_json(&cluster, 3);
    for daemon in ["server-1", "server-2", "server-3", "agent"] {
        cluster.start(daemon);
    }
    wait::wait_until("the agent serves", PATIENCE, || {
        cluster.run_json(&["x509", "fetch"])
    });
    // Since its start, one that has not heard from the others yet knows no agent.
    cluster.run_json_until_success(Some("server-1"), &["token", "generate"]);
    // The one that is left cannot record a token, so it signs none.
    cluster.kill("server-2");
    cluster.kill("server-3");
    let fetch = || {
        let mut command = Command::new(binary::mintmark_binary());
        command.args(["jwt", "fetch", "--audience", "somebody"]);
        let output = command
            .env("MINTMARK_DIR", cluster.directory())
            .output()
            .unwrap();
        String::from_utf8(output.stderr).unwrap()
    };
    let id = wait::wait_until("a server refuses a token", PATIENCE, || {
        let error = fetch();
        let (_, rest) = error.split_once("MM-13")?.1.split_once("(request ")?;
        Some(rest.split_once(')')?.0.to_owned())
    });
    assert_eq!(id.len(), 16, "{id}");
    let spiffe_id = &cluster.endpoints().workload_spiffe_id;
    // If the agent's stream becomes fresh during the call, it repeats the request once, under the same ID.
    for (daemon, cause, counts) in [
        ("agent", "no JWT-SVID issued", 1..=1),
        ("server-1", "MM-13", 1..=2),
    ] {
        let log = cluster.log_of(daemon);
        let found = lines(&log, &[&id, cause, spiffe_id]);
        assert!(counts.contains(&found.len()), "{daemon} has {id}:\n{log}");
    }
}
