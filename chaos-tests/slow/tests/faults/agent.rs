//! Faults of an agent's machine: its disk is full, its disk's syncs fail, its clock jumps.

use std::time::{Duration, Instant};

use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::fault::clock::FakeClock;
use chaos_tests::real_processes::fault::failing_syncs::FailingSyncs;
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::fault::small_disk::SmallDisk;
use chaos_tests::real_processes::wait;
use mintmark_identity::clock::{Clock as _, SystemClock};

use crate::faults::disk::{MEGABYTES, move_folder};
use crate::faults::{AGENT, HOUR};

const SERVER: &str = "server-1";
/// Lives of SVIDs, the agent's own as well: after so long with a fault nothing is left from before it.
const X509_TTL: Duration = Duration::from_secs(20);
/// How long the agent's clock is wrong; the workload's SVIDs live ten times as long.
const WRONG: Duration = Duration::from_secs(6);

/// A server, no agent yet.
fn cluster(x509_ttl: Duration) -> DaemonCluster {
    let ttl = format!("{}s", x509_ttl.as_secs());
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--x509-ttl", &ttl]);
    cluster.start(SERVER);
    cluster
}

fn begins(cluster: &mut DaemonCluster) {
    cluster.start(AGENT);
    cluster.start_workload();
    cluster.check_guarantees(&[SERVER]);
}

/// The workload gets an SVID that the agent could not have asked for with the identity that it has now.
fn outlives_its_identity(cluster: &DaemonCluster) {
    let ends = SystemClock.now().saturating_add(X509_TTL);
    wait::wait_until("the workload is renewed", WAIT_MAX, || {
        let held = cluster.collected_svids();
        held.iter().any(|one| one.seen_at > ends).then_some(())
    });
}

/// Whoever is entitled from now on is served, and nothing was broken.
fn assert_healthy(cluster: &mut DaemonCluster) {
    let entry = wait::wait_until("an entry is made", WAIT_MAX, || {
        cluster.create_own_entry(None)
    });
    cluster.wait_until_entry_served(&entry);
    cluster.check_guarantees(&[SERVER]);
}

#[test]
fn an_agent_whose_disk_is_full_keeps_its_identity_and_serves() {
    let disk = require(SmallDisk::create(MEGABYTES));
    let mut cluster = cluster(X509_TTL);
    for kind in ["data", "keys"] {
        move_folder(&cluster, AGENT, kind, &disk);
    }
    begins(&mut cluster);
    disk.fill();
    outlives_its_identity(&cluster);
    assert_healthy(&mut cluster);
    let begin = Instant::now();
    cluster.kill(AGENT);
    cluster.start(AGENT);
    wait::wait_until("it serves again", WAIT_MAX, || cluster.fetch_svids().ok());
    eprintln!(
        "the agent serves {:.1?} after a start on a full disk",
        begin.elapsed()
    );
    assert_healthy(&mut cluster);
    disk.free_blocks();
    let cache = disk.root().join("data").join("cache.sealed");
    wait::wait_until("the cache is written", WAIT_MAX, || {
        cache.exists().then_some(())
    });
    cluster.kill(SERVER);
    cluster.kill(AGENT);
    cluster.start(AGENT);
    wait::wait_until("it serves from its cache", WAIT_MAX, || {
        cluster.fetch_svids().ok()
    });
    cluster.start(SERVER);
    assert_healthy(&mut cluster);
}

#[test]
fn an_agent_whose_syncs_fail_keeps_its_identity_and_serves() {
    let folder = tempfile::tempdir().unwrap();
    let made = FailingSyncs::create(folder.path());
    let syncs = require(made);
    let mut cluster = cluster(X509_TTL);
    cluster.set_environment(AGENT, syncs.environment());
    begins(&mut cluster);
    syncs.fail_all_syncs(cluster.pid(AGENT));
    outlives_its_identity(&cluster);
    assert_healthy(&mut cluster);
    cluster.kill(AGENT);
    cluster.start(AGENT);
    assert_healthy(&mut cluster);
}

#[test]
fn an_agent_recovers_once_its_clock_is_corrected() {
    let folder = tempfile::tempdir().unwrap();
    let clock = require(FakeClock::create(folder.path()));
    let mut cluster = cluster(WRONG * 10);
    cluster.set_environment(AGENT, clock.environment());
    begins(&mut cluster);
    for by in [HOUR, -HOUR] {
        clock.set_offset(by);
        // It hears of an entry meanwhile, and would ask for an SVID.
        let entry = cluster.create_own_entry(None).unwrap();
        std::thread::sleep(WRONG);
        let begin = Instant::now();
        clock.set_offset(0);
        cluster.wait_until_entry_served(&entry);
        eprintln!(
            "the agent serves {:.1?} after its clock was {by} s off",
            begin.elapsed()
        );
        assert_healthy(&mut cluster);
        assert!(cluster.is_running(AGENT), "{}", cluster.log_of(AGENT));
    }
}
