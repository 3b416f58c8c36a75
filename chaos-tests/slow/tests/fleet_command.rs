//! The `fleet` command, without servers.

#![allow(
    clippy::disallowed_methods,
    reason = "the test reads the command's files"
)]

use std::process::Command;

use chaos_tests::real_processes::binary::workspace_binary;
use serde_json::{Value, json};

#[test]
fn a_failed_scenario_is_reported_and_the_next_still_runs() {
    let directory = tempfile::tempdir().unwrap();
    let results = directory.path().join("results.json");
    let mut command = Command::new(workspace_binary("fleet"));
    command.args(["run", "--scenarios", "growth,overload", "--json"]);
    command.arg(&results).arg(directory.path().join("missing"));
    assert_eq!(command.output().unwrap().status.code(), Some(1));

    let rows: Vec<Value> = serde_json::from_slice(&std::fs::read(results).unwrap()).unwrap();
    let scenarios: Vec<&Value> = rows.iter().map(|row| &row["scenario"]).collect();
    assert_eq!(scenarios, ["growth", "overload"]);
    for row in &rows {
        assert!(row["errors"].to_string().contains("FAILED: cannot run"));
    }
}

#[test]
fn plots_are_written_only_for_sweeps_with_results() {
    let directory = tempfile::tempdir().unwrap();
    let results = directory.path().join("results.json");
    let figures = json!({"agents": 1000, "server_cpu_percent": 2, "server_rss_mib": 70});
    let rows = json!([{"target": "A & B", "scenario": "idle", "figures": figures}]);
    std::fs::write(&results, rows.to_string()).unwrap();
    let mut command = Command::new(workspace_binary("fleet"));
    command.arg("plot").arg(results);
    command.arg("--out").arg(directory.path());
    assert!(command.output().unwrap().status.success());

    let svg = std::fs::read_to_string(directory.path().join("cost-by-agents.svg")).unwrap();
    assert!(svg.contains(">A &amp; B<") && svg.contains(">1,000<"));
    assert!(!directory.path().join("cost-by-entries.svg").exists());
}
