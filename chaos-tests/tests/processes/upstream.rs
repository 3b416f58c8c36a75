//! A cluster under an external CA that is created with OpenSSL.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::upstream_root::{authorities, below, leads_to, root};
use chaos_tests::real_processes::{binary, wait};

#[test]
fn an_agent_that_missed_a_revocation_below_a_root_comes_back_by_itself() {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--x509-ttl", "20s"]);
    let directory = cluster.directory().to_owned();
    root(&directory, "root");
    below(&cluster, "root");
    cluster.start("server-1");
    cluster.start("agent");
    cluster.start_workload();
    leads_to(&cluster, "root");
    let old = authorities(&cluster, "active").remove(0);
    cluster.kill("agent");
    cluster.run_json_until_success(None, &["authority", "taint", &old]);
    wait::wait_until("another authority signs", WAIT_MAX, || {
        authorities(&cluster, "old").contains(&old).then_some(())
    });
    cluster.run_json_until_success(None, &["authority", "revoke", &old]);
    cluster.start("agent");
    let new = authorities(&cluster, "active").remove(0);
    wait::wait_until("the agent gets SVIDs again", WAIT_MAX, || {
        let fetched = cluster.run_json(&["x509", "fetch"])?;
        fetched.to_string().contains(&new).then_some(())
    });
}
