//! The server's gRPC API: SPIRE's services, and our own.
//!
//! Always: each service has what it needs and no more, and every method passes the gate first (`request`); the same
//! services answer on the TCP listener and on the private socket, and the caller makes the difference.
//!
//! Not here: what anything means; methods translate between the wire and the modules that do it.

pub mod agent;
pub mod approval;
pub mod attest;
pub mod audit;
pub mod bundle;
pub mod cluster;
pub mod compliance;
pub mod debug;
pub mod entry;
pub mod exchange;
mod federated_domains;
pub mod federation;
pub mod filter;
#[cfg(test)]
pub(crate) mod fixture;
pub mod governance;
pub mod local_authority;
pub mod logger;
pub mod mintmark_agent;
pub mod resume;
pub mod routes;
pub mod secrets;
pub mod sign_in;
pub mod svid;
pub mod trust_domain;

// Where they were before `request` had a module of its own.
pub use crate::request::{IDEMPOTENCY_HEADER, consistency};
