//! One server's clock jumps forward or back by an hour, as when an operator sets the system time.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::fault::clock::FakeClock;
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::{binary, wait};
use mintmark_identity::clock::{Clock as _, SystemClock, Timestamp};
use serde_json::Value;

use crate::faults::{AGENT, HOUR, SERVERS};

/// How far apart clocks of one machine may seem that were read one after the other.
const MOMENT: Duration = Duration::from_secs(5);

/// A cluster each of whose servers has a clock of its own.
struct Clocks {
    cluster: DaemonCluster,
    clocks: BTreeMap<&'static str, FakeClock>,
    _folder: tempfile::TempDir,
}

impl Clocks {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let clocks = SERVERS.map(|name| {
            let own = folder.path().join(name);
            std::fs::create_dir(&own).unwrap();
            FakeClock::create(&own).map(|clock| (name, clock))
        });
        let clocks = clocks.into_iter().collect();
        let clocks: BTreeMap<_, _> = require(clocks);
        let arguments = ["--servers", "3", "--x509-ttl", "60s"];
        let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &arguments);
        for (name, clock) in &clocks {
            cluster.set_environment(name, clock.environment());
            cluster.start(name);
        }
        cluster.start(AGENT);
        cluster.start_workload();
        cluster.check_guarantees(&SERVERS);
        Self {
            cluster,
            clocks,
            _folder: folder,
        }
    }

    /// Returns the finding of `mintmark doctor` about a server's clock.
    fn clock_finding(&self, server: &str) -> Value {
        let socket = self
            .cluster
            .directory()
            .join(format!("admin/{server}.sock"));
        let mut doctor = Command::new(binary::mintmark_binary());
        let doctor = doctor
            .args(["doctor", "-o", "json"])
            .env("MINTMARK_SERVER_SOCKET", socket);
        let findings: Vec<Value> =
            serde_json::from_slice(&doctor.output().unwrap().stdout).unwrap();
        let clock = findings
            .into_iter()
            .find(|finding| finding["id"] == "clock");
        clock.unwrap()
    }

    /// Waits until a server sees its clock like this.
    fn wait_for_clock_status(&self, server: &str, as_what: &str) {
        wait::wait_until("a server judges its clock", WAIT_MAX, || {
            let status = self
                .cluster
                .run_json_on(Some(server), &["cluster", "status"])?;
            (status["clock"] == as_what).then_some(())
        });
    }
}

/// One server's clock jumps: it signs nothing and proposes nothing; the others go on.
fn step_server_clock(site: &mut Clocks, victim: &'static str, by: i64) {
    let begin = Instant::now();
    let others: Vec<&str> = SERVERS.into_iter().filter(|name| *name != victim).collect();
    site.clocks[victim].set_offset(by);
    site.wait_for_clock_status(victim, "skewed");
    let successor = site.cluster.wait_for_leader(&others);
    for server in &others {
        site.cluster.wait_until_issuing(Some(server));
        site.cluster.append_log_entry(Some(server));
    }
    for refused in site.cluster.errors_of_change_and_signature(victim) {
        assert!(refused.contains("MM-1314"), "{victim}: {refused}");
    }
    let wrong = site.clock_finding(victim);
    assert_eq!(wrong["severity"], "critical", "{wrong}");
    assert_eq!(wrong["fix"], "timedatectl set-ntp true");
    // Simulate the effect of the advised command.
    site.clocks[victim].set_offset(0);
    site.wait_for_clock_status(victim, "good");
    assert_eq!(site.clock_finding(victim)["severity"], "ok");
    site.cluster.check_guarantees(&SERVERS);
    eprintln!(
        "{victim} by {by} s, {successor} led: {:.1?}",
        begin.elapsed()
    );
}

/// Checks that no audit event has a timestamp from the wrong clock.
fn no_leaf_bears_a_wrong_time(site: &Clocks, since: Timestamp) {
    let until = SystemClock.now().saturating_add(MOMENT).to_string();
    let since = since.saturating_sub(MOMENT).to_string();
    for leaf in site.cluster.ledger.leaves() {
        // All times are written alike and in UTC, so their texts have their order.
        let time = leaf["time"].as_str().unwrap();
        let right = (since.as_str()..until.as_str()).contains(&time);
        assert!(right, "stamped by a wrong clock: {leaf}");
    }
}

#[test]
fn a_server_whose_clock_jumps_takes_no_part_until_it_is_right() {
    let since = SystemClock.now();
    let mut site = Clocks::start();
    for by in [HOUR, -HOUR] {
        let leader = site.cluster.wait_for_leader(&SERVERS);
        let (leaders, followers): (Vec<_>, Vec<_>) =
            SERVERS.into_iter().partition(|name| *name == leader);
        step_server_clock(&mut site, leaders[0], by);
        step_server_clock(&mut site, followers[0], by);
    }
    no_leaf_bears_a_wrong_time(&site, since);
}
