//! Syncs of one server's files fail with an error of the device, from one moment on.

use std::time::Instant;

use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::fault::failing_syncs::FailingSyncs;
use chaos_tests::real_processes::fault::require;

use crate::faults::stopping::{it_stops_and_the_others_go_on, pick};
use crate::faults::{AGENT, SERVERS};

#[test]
fn a_server_whose_sync_fails_stops_and_comes_back_with_everything() {
    let folder = tempfile::tempdir().unwrap();
    let made = FailingSyncs::create(folder.path());
    let syncs = require(made);
    let arguments = ["--servers", "3", "--x509-ttl", "60s"];
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &arguments);
    for name in SERVERS {
        cluster.set_environment(name, syncs.environment());
        cluster.start(name);
    }
    cluster.start(AGENT);
    cluster.start_workload();
    cluster.check_guarantees(&SERVERS);
    for leads in [false, true] {
        let begin = Instant::now();
        let victim = pick(&cluster, leads);
        syncs.fail_all_syncs(cluster.pid(victim));
        it_stops_and_the_others_go_on(&mut cluster, victim, "Input/output error");
        cluster.start(victim);
        cluster.check_guarantees(&SERVERS);
        eprintln!(
            "{victim} could not sync, leader: {leads}: {:.1?}",
            begin.elapsed()
        );
    }
}
