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
