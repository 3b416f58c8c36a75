//! The server's gRPC API: SPIRE's services and Mintmark's own.
//!
//! Each service holds only the dependencies it needs, and every method goes through the request guard (`request`)
//! first. The TCP listener and the admin socket serve the same services; only the caller's identity differs. Methods
//! translate between wire types and the modules that implement the behavior.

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
pub mod governance;
pub mod istio;
pub mod kubernetes;
pub mod local_authority;
pub mod logger;
pub mod mintmark_agent;
pub mod nodes;
pub mod routes;
pub mod secrets;
pub mod sign_in;
pub mod svid;
pub mod trust_domain;
