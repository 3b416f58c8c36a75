//! The simulator's modes: without faults, with failing key services, with replays and with power cuts. `.ci/full` also runs hundreds of seeds.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::process::Command;

use chaos_tests::real_processes::binary::simulator_binary;
use chaos_tests::sim::plan::SimulationPlan;
use chaos_tests::sim::plan::scripts::Script;
use serde_json::{Value, json};

/// Asserts that the simulator finds no violation, and returns its last line of output.
fn simulate(arguments: &[&str]) -> String {
    let output = Command::new(simulator_binary())
        .args(arguments)
        .output()
        .unwrap();
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{stdout}\n{stderr}");
    stdout.lines().last().unwrap_or_default().to_owned()
}

fn report(arguments: &[&str]) -> Value {
    serde_json::from_str(&simulate(&[&["--json"], arguments].concat())).unwrap()
}

#[test]
fn a_calm_run_holds_every_property_and_gives_everybody_an_identity() {
    let report = report(&["--seed", "1", "--script=faults", "--calm"]);
    assert!(report["svids"].as_u64().unwrap() > 100, "{report}");
    assert_eq!(report["coverage"], json!({}));
}

/// Each run needs its own process: tokio numbers tasks per process, and drops them in an order that depends on their numbers.
#[test]
fn one_seed_is_one_history() {
    let digest = || {
        report(&["--seed", "4"])["digest"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    assert_eq!(digest(), digest());
}

#[test]
fn every_property_holds_after_a_power_cut_during_an_operation() {
    simulate(&["--power-cuts", "4"]);
}

#[test]
fn a_power_cut_while_the_cluster_is_created_leaves_it_complete() {
    for effect in (3..160).step_by(8) {
        simulate(&["--power-cut", &format!("server-1:{effect}")]);
    }
}

#[test]
fn a_run_with_failing_key_services_holds_every_property() {
    // The run lasts until an intermediate expires, so take a small one whose last outage has short retry delays.
    let is_quick = |plan: &SimulationPlan| {
        let shape = &plan.shape;
        (shape.servers, shape.agents, shape.workloads, shape.people) == (3, 2, 1, 0)
            && shape.ca_ttl_seconds <= 56
            && shape.chaos.as_secs() < 30
            && !shape.hybrid
            && shape.conditions.is_none()
    };
    let mut seeds = (2_000_000_000..).step_by(4);
    let seed = seeds
        .find(|seed| is_quick(&Script::KeyServiceFaults.plan(*seed)))
        .unwrap();
    let report = report(&["--script=key-service-faults", "--seed", &seed.to_string()]);
    let mut faults = report["coverage"].as_object().unwrap().keys();
    assert!(faults.any(|kind| kind.contains("key")), "{report}");
}

#[test]
fn stolen_keys_are_revoked_in_time_with_a_node_offline() {
    for seed in ["2", "4"] {
        simulate(&["--compromise", "--seed", seed]);
    }
}

#[test]
fn stolen_keys_are_revoked_in_time_with_a_node_and_a_server_offline() {
    simulate(&["--compromise", "--seed", "1"]);
}

#[test]
fn stolen_keys_are_revoked_in_time_with_most_nodes_offline() {
    simulate(&["--compromise", "--seed", "6"]);
}
