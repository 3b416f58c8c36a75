//! Mutual TLS between real consumers on separate hosts, through CA rotations, faults, withdrawals and an upgrade.
//!
//! A run is a sequence of episodes. Each one breaks or withdraws something, restores it, and waits for recovery, so every
//! failure is attributed to one episode. The seed determines the episodes, but not their timing.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod consumers;
mod doctor;
mod fault;
mod growth;
mod plan;
mod report;
mod run;
mod sandbox;
mod site;
mod traffic;
mod withdrawal;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use chaos_tests::real_processes::binary::target_directory;

/// The upgrade and the first episodes after it need this long.
const MINUTES_MIN: u64 = 5;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} must be a whole number, not {text:?}"))
    })
}

#[test]
fn the_guarantees_hold_through_rotations_faults_and_an_upgrade() {
    let (minutes, seed) = (
        setting("ENDURANCE_MINUTES", 10),
        setting("ENDURANCE_SEED", 1),
    );
    assert!(
        minutes >= MINUTES_MIN,
        "ENDURANCE_MINUTES must be at least {MINUTES_MIN}"
    );
    let duration = Duration::from_secs(minutes * 60);
    let output = target_directory().join(format!("endurance/{seed}"));
    sandbox::enter(&output, duration, |programs| {
        let mut run = run::Run::start(programs, &output);
        // The measurements up to a failed step are still worth reporting.
        if catch_unwind(AssertUnwindSafe(|| run.execute(seed, duration))).is_err() {
            run.report
                .add_violation("the run ended early; see the panic in its output");
        }
        let text = run.report.render(seed);
        std::fs::write(output.join("report.md"), &text).unwrap();
        eprintln!(
            "\n{text}\nThe report and the logs are in {}",
            output.display()
        );
        assert!(run.report.has_passed());
    });
}
