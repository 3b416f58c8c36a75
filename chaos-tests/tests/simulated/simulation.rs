//! A few simulated histories, so that `cargo test` alone catches obvious breakage. `fuzz` runs
//! thousands (docs/testing.md).

#![allow(
    clippy::panic,
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::process::Command;

use chaos_tests::sim::key_services::FIRST_KEY_SERVICE_SEED;
use chaos_tests::sim::plan::SimulationPlan;
use chaos_tests::sim::run::{RunOutcome, run};

fn good(plan: &SimulationPlan) -> RunOutcome {
    let outcome = run(plan);
    if let Some(violation) = &outcome.violation {
        let last = outcome.trace.len().saturating_sub(60);
        let trace = outcome.trace[last..].join("\n");
        let seed = outcome.seed;
        panic!(
            "seed {seed}: {violation}\nagain: cargo run --profile simulation -p chaos-tests --bin fuzz -- --seed {seed} --trace\n{trace}"
        );
    }
    outcome
}

#[test]
fn a_calm_run_holds_every_property_and_gives_everybody_an_identity() {
    let outcome = good(&SimulationPlan::from_seed(1).without_faults());
    assert!(
        outcome.svids > 100 && outcome.coverage.is_empty(),
        "{outcome:?}"
    );
}

#[test]
fn a_run_with_faults_holds_every_property() {
    let outcome = good(&SimulationPlan::from_seed(2));
    assert!(!outcome.coverage.is_empty(), "no fault became active");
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
    let seeds = (FIRST_KEY_SERVICE_SEED..).step_by(4);
    let outcome = good(&seeds.map(SimulationPlan::from_seed).find(is_quick).unwrap());
    println!("seed {}, {:?}", outcome.seed, outcome.elapsed);
    let mut faults = outcome.coverage.keys();
    assert!(
        faults.any(|kind| kind.contains("key")),
        "{:?}",
        outcome.coverage
    );
}

/// Runs this seed alone in a separate process, and returns the digest of its history.
fn digest_of(seed: u64) -> String {
    let output = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "simulated::simulation::a_history_in_a_process_of_its_own",
            "--nocapture",
        ])
        .env(ALONE, seed.to_string())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let digest = text.lines().find_map(|line| line.strip_prefix(DIGEST));
    digest
        .unwrap_or_else(|| panic!("{}: {text}", output.status))
        .to_owned()
}

/// The seed that a child of these tests is to run.
const ALONE: &str = "MINTMARK_SIMULATION_SEED";
const DIGEST: &str = "digest: ";

/// The subprocess of [`digest_of`]. Does nothing when run as an ordinary test.
#[test]
fn a_history_in_a_process_of_its_own() {
    if let Ok(seed) = std::env::var(ALONE) {
        let plan = SimulationPlan::from_seed(seed.parse().unwrap());
        println!("\n{DIGEST}{}", good(&plan).digest);
    }
}

/// Compared between processes: tokio numbers the tasks of a process in one row, and in which order a runtime
/// that is dropped drops its tasks follows from their numbers.
#[test]
fn one_seed_is_one_history() {
    assert_eq!(digest_of(4), digest_of(4));
}

/// A few of the places where it may go; `.ci/full` tries hundreds.
#[test]
fn the_power_of_a_machine_goes_in_the_middle_of_what_it_does_and_every_property_holds() {
    let output = Command::new(env!("CARGO_BIN_EXE_fuzz"))
        .args(["--power-cuts", "4"])
        .output()
        .unwrap();
    let [said, found] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{said}\n{found}");
}
