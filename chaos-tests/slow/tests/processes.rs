//! The long scenarios with the real binaries, and those that start a cluster for each command.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod agents;
mod approving;
mod audit_proof;
mod cli_errors;
mod consistency;
mod development;
mod distance;
mod edges;
mod federation;
mod importing;
mod logs;
mod names;
mod non_voters;
mod operators;
mod policies;
mod reporting;
mod rotating;
mod setup;
mod unlocking;
mod upstream;
