//! The CA server, including its gRPC APIs, request checks and startup.
//!
//! - Keys are used only through the handles of `mintmark_signer`.
//! - Identities come from the state, never from a request.
//! - All access to the host goes through `mintmark_runtime::host::Host`.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod api;
pub mod app;
mod cluster;
pub mod config;
mod health;
mod issuance;
mod limit_monitor;
pub mod metrics;
mod openid;
mod request;
mod request_limits;
pub mod restore;
#[cfg(test)]
mod tests;

pub use app::error::{RunError, StartError};
pub use app::{RunningServer, Server, run, run_with_config_file};
