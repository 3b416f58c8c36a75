//! One server, killed while it is made, while it works, and while its authorities turn.

use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::kill_moment::KillMoment;

use crate::kills::{AGENT, SERVER, appears};

/// Times that a server is killed behind an answer.
const ROUNDS: usize = 4;

/// One server that makes a snapshot every few entries, and an agent.
fn cluster() -> DaemonCluster {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--x509-ttl", "60s"]);
    let often = "\n[raft]\nsnapshot_entries = 20\n";
    cluster.edit_config(SERVER, |text| text + often);
    cluster.start(SERVER);
    cluster.start(AGENT);
    cluster.start_workload();
    cluster.check_guarantees(&[SERVER]);
    cluster
}

/// Workloads keep what they have while no server runs.
fn the_agent_serves(cluster: &mut DaemonCluster) {
    let served = cluster.fetch_svids().expect("P5");
    cluster.ledger.add_svids(served);
}

/// If the server died between creating an entry and issuing its SVID, a new caller gets an error instead of a partial set.
fn the_agent_serves_or_names_the_missing_svid(cluster: &mut DaemonCluster) {
    match cluster.fetch_svids() {
        Ok(served) => cluster.ledger.add_svids(served),
        Err(error) => assert!(error.contains("MM-2009"), "{error}"),
    }
}

#[test]
fn what_a_server_has_answered_holds_although_it_is_killed_at_once() {
    let mut cluster = cluster();
    for _ in 0..ROUNDS {
        let entry = cluster.create_own_entry(None).expect("the server runs");
        cluster.kill(SERVER);
        the_agent_serves_or_names_the_missing_svid(&mut cluster);
        cluster.start(SERVER);
        cluster.check_guarantees(&[SERVER]);
        cluster.wait_until_entry_served(&entry);
        cluster.delete_entry(&entry);
        cluster.kill(SERVER);
        the_agent_serves(&mut cluster);
        cluster.start(SERVER);
        cluster.check_guarantees(&[SERVER]);
    }
    let agent = cluster.start_new_agent("agent-banned");
    cluster.run_json_until_success(None, &["agent", "ban", &agent]);
    cluster.kill(SERVER);
    cluster.ledger.banned.insert(agent);
    cluster.start(SERVER);
    cluster.check_guarantees(&[SERVER]);
}

#[test]
fn a_server_that_is_killed_while_it_writes_breaks_no_promise() {
    let mut cluster = cluster();
    for file in [
        // An SVID is issued; leaves are copied; a snapshot is made.
        "data/server-1/raft/log.journal",
        "audit.jsonl",
        "audit.jsonl.cursor",
        "data/server-1/raft/state.redb",
        "data/server-1/raft/leaves.redb",
    ] {
        let written = KillMoment::Changes(file.to_owned());
        cluster.kill_at(SERVER, &written, |cluster| {
            cluster.create_own_entry(None);
        });
        the_agent_serves_or_names_the_missing_svid(&mut cluster);
        cluster.start(SERVER);
        cluster.check_guarantees(&[SERVER]);
    }
    let entry = cluster.create_own_entry(None).expect("the server runs");
    cluster.wait_until_entry_served(&entry);
}

#[test]
fn a_cluster_whose_making_is_interrupted_is_made_once() {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &[]);
    for moment in [
        appears("keys/server-1/vault.key"),
        appears("keys/server-1/peer.key"),
        appears("data/server-1/server.json"),
        appears("data/server-1/raft/log.redb"),
        KillMoment::Says("cluster created"),
        KillMoment::Says("authority prepared"),
        KillMoment::Says("authority rotation advanced"),
    ] {
        cluster.delete_data(SERVER);
        cluster.clear_ledger();
        for copy in ["audit.jsonl", "audit.jsonl.cursor"] {
            let _ = std::fs::remove_file(cluster.directory().join(copy));
        }
        cluster.start_until(SERVER, &moment);
        cluster.start(SERVER);
        cluster.check_guarantees(&[SERVER]);
        let made = cluster.ledger.leaves().iter();
        let made = made.filter(|leaf| leaf["action"] == "cluster.initialize");
        assert_eq!(made.count(), 1, "made once, after {moment:?}");
        cluster.kill(SERVER);
    }
}

#[test]
fn a_server_that_is_killed_whenever_an_authority_moved_goes_on_with_the_rotation() {
    let times = ["--x509-ttl", "4s", "--ca-ttl", "24s"];
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &times);
    cluster.outlives_restarts = false;
    cluster.start(SERVER);
    cluster.start(AGENT);
    cluster.start_workload();
    // Prepared, published, activated; and the one before it retired.
    for _ in 0..4 {
        cluster.kill_at(
            SERVER,
            &KillMoment::Says("authority rotation advanced"),
            |_| {},
        );
        cluster.start(SERVER);
        cluster.check_guarantees(&[SERVER]);
    }
    let entry = cluster.create_own_entry(None).expect("the server runs");
    cluster.wait_until_entry_served(&entry);
    cluster.check_guarantees(&[SERVER]);
}
