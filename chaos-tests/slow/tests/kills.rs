//! Real daemons that are killed by `SIGKILL`, and what must be true afterwards.
//!
//! Always: the moment can be seen from outside: an answer, a file, a line in a log. What a power cut at any other moment
//! leaves, a simulated disk and network show (`sim::power_cuts`, and `crashes` in `ca-server` and `node-agent`).

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod agent;
mod membership;
mod server;

use chaos_tests::real_processes::kill_moment::KillMoment;

const SERVER: &str = "server-1";
const AGENT: &str = "agent";

/// A file appears.
fn appears(file: &str) -> KillMoment {
    KillMoment::Appears(file.to_owned())
}
