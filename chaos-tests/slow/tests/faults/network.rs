//! Tests packet loss between three servers and an agent, each in its own network namespace.

use std::time::{Duration, Instant};

use chaos_tests::real_processes::addressed_cluster::{self, PlannedServer};
use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::fault::network::{NamespaceNetwork, PacketLoss};
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::wait;
use tonic::Code;

use crate::faults::{AGENT, SERVERS};

/// Lives of the workload's SVIDs: an agent that was at a server that is cut off needs ten seconds to know.
const X509_TTL: &str = "40s";
/// Of a hundred packets so many get lost at each machine, in each direction.
const LOST: u8 = 5;
/// How long a fault lasts that a cluster can live with: some elections.
const LONG: Duration = Duration::from_secs(6);

struct Site {
    cluster: DaemonCluster,
    network: NamespaceNetwork,
}

impl Site {
    fn found(network: NamespaceNetwork) -> Self {
        let places = SERVERS.map(|name| PlannedServer {
            name: name.to_owned(),
            address: network.address(name),
        });
        let mut cluster = addressed_cluster::create_directory(binary::mintmark_binary(), &places);
        for name in SERVERS.into_iter().chain([AGENT]) {
            cluster.set_environment(name, network.environment(name));
        }
        addressed_cluster::start_cluster(&mut cluster, &places, X509_TTL);
        Self { cluster, network }
    }

    /// The server that leads, and the others.
    fn roles(&self) -> (&'static str, [&'static str; 2]) {
        let leader = self.cluster.wait_for_leader(&SERVERS);
        let (leaders, others): (Vec<_>, Vec<_>) =
            SERVERS.into_iter().partition(|name| *name == leader);
        (leaders[0], others.try_into().unwrap())
    }

    /// Those who still have each other take changes and sign. Returns the last change.
    fn assert_majority_serves(&mut self, majority: &[&str], mut told: impl FnMut(&str)) -> String {
        let mut newest = String::new();
        for server in majority {
            self.cluster.wait_until_issuing(Some(server));
            newest = self.changes(server);
            told(&newest);
        }
        newest
    }

    /// Checks that a server accepts a change, and returns it in a subsequent read.
    fn changes(&mut self, server: &str) -> String {
        let entry = wait::wait_until("a change is taken", WAIT_MAX, || {
            self.cluster.try_append_log_entry(Some(server))
        });
        let reader = self.cluster.fresh_reader(server);
        let read = wait::wait_until("it is read", WAIT_MAX, || reader.read(&entry).ok());
        assert_eq!(read, format!("/{entry}"));
        entry
    }

    /// Ends a fault by which packets were dropped, and holds everything against the promises.
    fn heals(&mut self, fault: &str, begin: Instant) {
        let dropped = self.network.heal();
        assert!(dropped > 0, "{fault}: no packet was lost");
        self.assert_healthy(fault, begin);
    }

    fn assert_healthy(&mut self, fault: &str, begin: Instant) {
        let healed = Instant::now();
        self.cluster.check_guarantees(&SERVERS);
        let (lasted, took) = (healed - begin, healed.elapsed());
        eprintln!("{fault}: {lasted:.1?}, and {took:.1?} until everything agreed");
    }
}

/// A leader that is cut off from its followers in either direction is deposed, and stops serving
/// requests.
fn the_leader_is_cut_off(
    site: &mut Site,
    fault: &str,
    cut: impl FnOnce(&NamespaceNetwork, &str, [&str; 2]),
) {
    let begin = Instant::now();
    let (leader, others) = site.roles();
    let doubter = site.cluster.fresh_reader(leader).start_checking();
    cut(&site.network, leader, others);
    let newest = site.assert_majority_serves(&others, |newest| doubter.add_acknowledged(newest));
    let successor = site.cluster.wait_for_leader(&others);
    assert_ne!(successor, leader);
    let read = site.cluster.fresh_reader(leader).read(&newest);
    let read = read.expect_err("it cannot know what is true");
    assert_eq!(read.code(), Code::Unavailable, "{leader}: {read}");
    for refused in site.cluster.errors_of_change_and_signature(leader) {
        assert!(refused.contains("MM-130"), "{leader}: {refused}");
    }
    let stale = doubter.stale_answers();
    assert_eq!(stale, Vec::<String>::new(), "{leader} says what is over");
    site.heals(fault, begin);
}

/// One server hears both others, which do not hear each other.
fn two_servers_lose_each_other(site: &mut Site) {
    let begin = Instant::now();
    let (leader, [other, between]) = site.roles();
    site.network.separate(&[(leader, other)]);
    while begin.elapsed() < LONG {
        site.assert_majority_serves(&[between], |_| {});
    }
    site.heals("leader and one follower parted", begin);
}

/// Packet loss on all hosts forces many TCP retransmissions.
fn packets_get_lost(site: &mut Site) {
    let begin = Instant::now();
    for host in SERVERS.into_iter().chain([AGENT]) {
        site.network.drop_packets(host, PacketLoss::Percent(LOST));
    }
    while begin.elapsed() < LONG {
        site.assert_majority_serves(&SERVERS, |_| {});
    }
    site.heals("packets lost everywhere", begin);
}

/// A disconnected agent serves from its cache, also after a restart, and renews once it is
/// reconnected.
fn the_agent_is_unplugged(site: &mut Site) {
    let begin = Instant::now();
    site.network.unplug(AGENT);
    site.cluster.kill(AGENT);
    site.cluster.start(AGENT);
    wait::wait_until("the workload is served", WAIT_MAX, || {
        site.cluster.fetch_svids().ok()
    });
    let entry = site.cluster.create_own_entry(None).unwrap();
    site.network.heal();
    site.cluster.wait_until_entry_served(&entry);
    site.assert_healthy("the agent unplugged", begin);
}

#[test]
fn guarantees_hold_under_packet_loss() {
    let hosts: Vec<&str> = SERVERS.into_iter().chain([AGENT]).collect();
    let network = require(NamespaceNetwork::create(&hosts));
    let mut site = Site::found(network);
    site.cluster.check_guarantees(&SERVERS);
    for cut in [
        PacketLoss::Everything,
        PacketLoss::Incoming,
        PacketLoss::Outgoing,
    ] {
        let fault = format!("{cut:?} of the leader lost");
        the_leader_is_cut_off(&mut site, &fault, |network, leader, _| {
            network.drop_packets(leader, cut);
        });
    }
    let fault = "leader and agent parted from the others";
    the_leader_is_cut_off(&mut site, fault, |network, leader, others| {
        let pairs = others.map(|other| [(leader, other), (AGENT, other)]);
        network.separate(pairs.as_flattened());
    });
    two_servers_lose_each_other(&mut site);
    packets_get_lost(&mut site);
    the_agent_is_unplugged(&mut site);
}
