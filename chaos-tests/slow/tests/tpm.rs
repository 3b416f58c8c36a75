//! Nodes that join with a TPM, and workloads that are identified by their systemd unit, with real processes.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod device;
mod joining;
mod site;
mod swtpm;
mod systemd;
