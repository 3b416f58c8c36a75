//! One simulated history, so that `cargo test` alone catches obvious breakage. `fuzz` runs
//! thousands (docs/testing.md).

#![allow(
    clippy::panic,
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use chaos_tests::sim::plan::SimulationPlan;
use chaos_tests::sim::plan::scripts::Script;
use chaos_tests::sim::run::{RunOutcome, run};

fn good(plan: &SimulationPlan) -> RunOutcome {
    let outcome = run(plan);
    if let Some(violation) = &outcome.violation {
        let last = outcome.trace.len().saturating_sub(60);
        let trace = outcome.trace[last..].join("\n");
        let seed = outcome.seed;
        panic!(
            "seed {seed}: {violation}\nagain: cargo run --profile simulation -p chaos-tests --bin fuzz -- --script faults --seed {seed} --trace\n{trace}"
        );
    }
    outcome
}

#[test]
fn a_run_with_faults_holds_every_property() {
    let outcome = good(&Script::Faults.plan(2));
    assert!(!outcome.coverage.is_empty(), "no fault became active");
}

/// A history redirects standard output, so it needs its own process.
#[test]
fn a_history_with_a_restore_after_a_year_holds_every_property() {
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_fuzz"))
        .args([
            "--seed=1",
            "--features=one-server",
            "--steps=years-off,restore",
        ])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}
