//! The node agent: attests its node, caches and renews the SVIDs of local workloads, and serves them through the
//! Workload API and SDS on a local socket.
//!
//! Workloads only receive what their matching entries allow, and continue to be served while the servers are
//! unavailable.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod admin;
mod agent_context;
mod agent_svid;
mod app;
pub mod attestation;
pub mod broker_api;
pub mod cache;
pub mod config;
mod connection;
mod connection_task;
pub mod csi;
mod csr;
mod expiries;
pub mod grpc_status;
mod health;
pub mod issuer;
mod listeners;
pub mod local_api;
mod log_check;
pub mod metrics;
pub mod node_report;
mod pinning;
mod remote_issuer;
mod rotation;
pub mod sds;
pub mod server_clock;
mod server_tls;
mod storage_health;
mod sync;
#[cfg(test)]
mod testing;
mod trust;
mod verify;
pub mod workload;
pub mod workload_api;
pub mod workload_secrets;

/// Parsers for data received from servers, exported only for fuzzing and seed generation.
#[doc(hidden)]
pub mod fuzzing {
    pub use crate::sync::convert::{ConvertError, parse_update};
}

pub use mintmark_proto::code;

pub use agent_svid::FatalAgentError;
pub use app::{Agent, RunError, RunningAgent, StartError, run, run_with_config_file};
pub use config::Config;
