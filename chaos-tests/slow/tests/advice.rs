//! Follows Mintmark's advice verbatim, in the situation that it addresses, and checks that the
//! problem is resolved.
//!
//! `register.txt` names the test of each finding of `mintmark doctor` and of each error code that advises a command.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod agents;
mod authorities;
mod codes;
mod compromise;
mod largest_bundle;
mod limits;
mod nodes;
mod operators;
mod partners;
mod returning;
mod servers;
mod stale;
mod upgrade;
mod witnesses;

use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::init_cluster;
use chaos_tests::real_processes::machine::{Machine, commands};

/// The machine of a server or agent.
fn machine(cluster: &DaemonCluster, name: &str) -> Machine {
    Machine::at(&init_cluster::machine_folder(cluster, name))
}

/// Lets one more server join, or one again that lost its files, by the command that prints the line for it.
fn joins(cluster: &mut DaemonCluster, name: &str, token_command: &str) {
    let printed = machine(cluster, "server-1").runs(&format!("{token_command} -o json"));
    let printed: serde_json::Value = serde_json::from_str(&printed).unwrap();
    init_cluster::run_join_line(cluster, name, printed["command"].as_str().unwrap());
    cluster.start(name);
}

/// Runs a line that fails with this code; the commands that it names as the next step.
fn next_commands(machine: &Machine, line: &str, code: &str) -> Vec<String> {
    advised_commands(&machine.fails(line), code)
}

/// Extracts the advised commands that follow this error code in the output of a command or daemon.
fn advised_commands(said: &str, code: &str) -> Vec<String> {
    let next = said
        .split_once(code)
        .and_then(|(_, rest)| rest.split_once("  next: "));
    let (_, next) = next.unwrap_or_else(|| panic!("no {code} with a next step: {said}"));
    let next = next.lines().next().unwrap();
    commands(next).into_iter().map(str::to_owned).collect()
}
