//! Benchmarks. `README.md` describes how to run them, and `docs/performance.md` has the results.
//!
//! Nothing here asserts an absolute speed.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::cast_precision_loss,
    reason = "a measuring tool stands outside the product and fails loudly"
)]

pub mod admin;
pub mod agent_session;
pub mod cluster;
pub mod control_group;
pub mod daemon;
pub mod delay_proxy;
pub mod dev_cluster;
pub mod fleet;
pub mod issuance;
pub mod latency;
pub mod metrics;
pub mod node_ca;
pub mod node_network;
pub mod pod_start;
pub mod process;
pub mod raw_signatures;
pub mod sample_log;
pub mod spire;
pub mod table;
pub mod uprobe;
pub mod wait;

pub const TRUST_DOMAIN: &str = "example.org";
