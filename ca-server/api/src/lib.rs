//! The CA server's gRPC services, and the checks that every request passes first.
//!
//! `ca_server` opens the [`ServerResources`], starts the [`Components`], and serves the result of [`build_routes`].
//! This crate reads no configuration file and opens no listener.
//!
//! - Keys are used only through the handles of `mintmark_signer`.
//! - Identities come from the state, never from a request.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod approval_gate;
pub mod cluster;
mod components;
pub mod health;
mod issuance;
pub mod metrics;
mod request;
pub mod request_limits;
mod services;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use approval_gate::GuardedApprovals;
pub use components::{Components, ReplicatedTrust, ServerResources, ServiceSettings};
pub use issuance::admission::Admission;
pub use request::{RequestGuard, check_accepted};
pub use services::agent::pruning::prune_terminated_agents;
pub use services::cluster::status::StatusReader;
pub use services::routes::build_routes;
pub use services::sign_in::SignInSettings;
