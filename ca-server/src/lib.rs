//! The CA server: the replicated trust-domain state, the authority that signs from it, and all server APIs.
//!
//! - Nothing is signed unless it is in the replicated log.
//! - Identities come from the state, never from a request.
//! - All access to the host goes through `mintmark_runtime::host::Host`.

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
