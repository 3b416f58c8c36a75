//! The replicated trust-domain state and the authority that signs from it, with every server API.
//!
//! Always: nothing is signed that is not in the replicated log; identity comes from the state, never
//! from a request; the machine is reached through `mintmark_runtime::host::Host` only.
//!
//! Not here: arguments of a process (`main`, the `mintmark` command).

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod api;
pub mod app;
pub mod approval_page;
pub mod authority;
pub mod backup;
pub mod cluster;
pub mod code;
pub mod config;
pub mod fanout;
pub mod federation;
pub mod health;
pub mod issuance;
pub mod job_failures;
pub mod kubernetes;
pub mod limit_monitor;
pub mod metrics;
pub mod openid;
pub mod own_svid;
pub mod policy;
pub mod publication;
pub mod request;
pub mod restore;
pub mod server_context;
pub mod site_policy;
pub mod status_page;
pub mod web_certificate;

pub use mintmark_state as state;

pub use app::error::{RunError, StartError};
pub use app::{RunningServer, Server, run, run_with_config_file};
