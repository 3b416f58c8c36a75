//! The CA server's configuration, startup and cluster membership. Its gRPC services are in `ca_server_api`.
//!
//! - Keys are used only through the handles of `mintmark_signer`.
//! - Identities come from the state, never from a request.
//! - All access to the host goes through `mintmark_runtime::host::Host`.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod app;
mod cluster;
pub mod config;
mod cpu_headroom;
mod disk_sampler;
mod expiries;
mod health;
mod limit_monitor;
mod openid;
pub mod restore;
#[cfg(test)]
mod tests;

pub use app::error::{RunError, StartError};
pub use app::{RunningServer, Server, run, run_with_config_file};
pub use ca_server_api::metrics;
