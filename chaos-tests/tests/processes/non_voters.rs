//! Servers that serve agents and sign, but never vote.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::machine::Machine;
use chaos_tests::real_processes::{init_cluster, wait};
use serde_json::{Value, json};

use crate::processes::frozen_servers::Frozen;

const VOTER: &str = "server-1";

fn machine(cluster: &DaemonCluster, name: &str) -> Machine {
    Machine::at(&init_cluster::machine_folder(cluster, name))
}

fn status(cluster: &DaemonCluster, server: &str) -> Value {
    cluster.run_json_until_success(Some(server), &["cluster", "status"])
}

/// One field of every member, as the voter reports it.
fn of_members(cluster: &DaemonCluster, field: &str) -> Value {
    let status = status(cluster, VOTER);
    let members = status["members"].as_array().unwrap().iter();
    members.map(|member| member[field].clone()).collect()
}

fn join(cluster: &mut DaemonCluster, name: &str, flags: &[&str]) {
    let token =
        cluster.run_json_until_success(Some(VOTER), &[&["token", "server"], flags].concat());
    init_cluster::run_join_line(cluster, name, token["command"].as_str().unwrap());
    cluster.start(name);
    cluster.wait_until_issuing(Some(name));
}

#[test]
fn a_non_voter_issues_to_an_agent_and_leaves_the_quorum_as_it_is() {
    let mut cluster = init_cluster::start_cluster(&[VOTER]);
    join(&mut cluster, "edge", &["--non-voter"]);

    // The agent is configured with the non-voter only.
    let addresses = of_members(&cluster, "api_address");
    let [voter, edge] = [0, 1].map(|member| addresses[member].as_str().unwrap().to_owned());
    cluster.stop("agent");
    cluster.edit_config("agent", |text| text.replace(&voter, &edge));
    cluster.start("agent");
    let entry = cluster.create_own_entry(Some(VOTER)).unwrap();
    cluster.wait_until_entry_served(&entry);
    let events = machine(&cluster, "edge").runs("mintmark audit tail --from 0 -o json");
    let events = events
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut issued = events.filter(|event| event["action"] == "x509.issue");
    let issued = issued.find(|event| event["subject"].as_str().unwrap().ends_with(&entry));
    assert_eq!(issued.unwrap()["actor"], "server/2");

    // With two voters, this would stop the cluster.
    let frozen = Frozen::new(cluster.pid("edge"));
    cluster.stop(VOTER);
    cluster.start(VOTER);
    cluster.wait_until_issuing(Some(VOTER));
    assert!(
        machine(&cluster, VOTER)
            .is_told("quorum", "warning")
            .starts_with("start edge")
    );
    assert_eq!(status(&cluster, VOTER)["commit"]["result"], "committed");
    drop(frozen);
    cluster.kill("edge");
    cluster.start("edge");
    cluster.wait_until_issuing(Some("edge"));

    // The leader promotes in the order of node IDs, so it has passed over the non-voter when the next server votes.
    assert_eq!(
        machine(&cluster, VOTER).is_told("servers", "warning"),
        "mintmark token server"
    );
    let refused = machine(&cluster, VOTER).fails("mintmark cluster remove 1");
    assert!(
        refused.contains("none of the remaining servers is a voter"),
        "{refused}"
    );
    join(&mut cluster, "server-3", &[]);
    wait::wait_until("the third server votes", WAIT_MAX, || {
        (of_members(&cluster, "voter")[2] == true).then_some(())
    });
    assert_eq!(of_members(&cluster, "voter"), json!([true, false, true]));
    assert_eq!(
        of_members(&cluster, "non_voter"),
        json!([false, true, false])
    );
    wait::wait_until("the table shows the role", WAIT_MAX, || {
        let table = machine(&cluster, "edge").runs("mintmark cluster status");
        table.contains("(non-voter, issuing)").then_some(())
    });

    wait::wait_until("a follower knows the figures of all", WAIT_MAX, || {
        let status = status(&cluster, "edge");
        let is_measured = |member: &Value| {
            let has_round_trip = member["round_trip_ms"].is_f64();
            has_round_trip != (member["node_id"] == status["leader"])
                && member["sync_latency_ms"].is_f64()
                && member["replication_lag_entries"].is_u64()
        };
        let members = status["members"].as_array()?;
        members.iter().all(is_measured).then_some(())
    });

    let removed = cluster.run_json_until_success(Some(VOTER), &["cluster", "remove", "2"]);
    assert_eq!(removed["staying_voters"], 2);
    cluster.wait_until_daemon_ends("edge", |_| {});
}

#[test]
fn a_non_voter_issues_nothing_without_the_voters_and_can_recover_the_cluster() {
    let mut cluster = init_cluster::start_cluster(&[VOTER]);
    join(&mut cluster, "edge", &["--non-voter"]);
    cluster.kill(VOTER);
    let edge = machine(&cluster, "edge");
    wait::wait_until("the last probe has expired", WAIT_MAX, || {
        (status(&cluster, "edge")["commit"]["result"] == "failed").then_some(())
    });
    assert!(!edge.runs("mintmark cluster status").contains("issuing"));
    edge.is_told("quorum", "critical");

    cluster.stop("edge");
    edge.runs("mintmark cluster recover --config server.toml --accept-lost-denials");
    cluster.start("edge");
    cluster.wait_until_issuing(Some("edge"));
    let recovered = &status(&cluster, "edge")["members"][0];
    assert_eq!(
        [&recovered["voter"], &recovered["non_voter"]],
        [true, false]
    );
}

#[test]
fn a_frozen_non_voter_is_reported_at_once_and_holds_up_a_rotation_until_it_is_removed() {
    let mut cluster = init_cluster::start_cluster(&[VOTER]);
    join(&mut cluster, "edge", &["--non-voter"]);
    let voter = machine(&cluster, VOTER);
    voter.is_rid_of("quorum");
    let _frozen = Frozen::new(cluster.pid("edge"));
    let findings = voter.findings();
    let quorum = findings.iter().find(|one| one["id"] == "quorum").unwrap();
    assert_eq!(quorum["severity"], "warning", "{quorum}");

    voter.runs("mintmark authority rotate --kind x509");
    let rotation = || voter.runs("mintmark authority rotate --status");
    let blocked = wait::wait_until("the rotation names the server", WAIT_MAX, || {
        Some(rotation()).filter(|shown| shown.contains("no response from edge"))
    });
    assert!(!blocked.contains("to finish by"), "{blocked}");
    voter.runs(blocked.split('`').nth(1).unwrap());
    wait::wait_until("the rotation continues", WAIT_MAX, || {
        (!rotation().contains("server/2")).then_some(())
    });
}

#[test]
fn a_surviving_non_voter_is_stopped_before_a_voter_recovers_the_cluster() {
    let mut cluster = init_cluster::start_cluster(&[VOTER]);
    join(&mut cluster, "edge", &["--non-voter"]);
    // Recovery probes the API, which a new server serves only after the voter has committed its SVID.
    let addresses = of_members(&cluster, "api_address");
    let address = addresses[1].as_str().unwrap();
    let handshake = format!("openssl s_client -connect {address} </dev/null 2>&1 || true");
    wait::wait_until("the non-voter serves its API", WAIT_MAX, || {
        let shown = machine(&cluster, "edge").runs(&handshake);
        shown.contains("BEGIN CERTIFICATE").then_some(())
    });
    cluster.stop(VOTER);
    let recover = "mintmark cluster recover --config server.toml --accept-lost-denials";
    let refused = machine(&cluster, VOTER).fails(recover);
    let (first_advice, _) = refused.split_once("token server").unwrap();
    assert!(first_advice.contains("including non-voters"), "{refused}");
    cluster.stop("edge");
    machine(&cluster, VOTER).runs(recover);
    cluster.start(VOTER);
    cluster.wait_until_issuing(Some(VOTER));
}
