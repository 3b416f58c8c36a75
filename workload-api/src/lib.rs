#![doc = include_str!("../README.md")]
//!
//! ## Overview
//!
//! [`X509Source`] and [`JwtSource`] provide identities. [`MutualTls`] opens connections and builds rustls
//! configurations for HTTP and gRPC libraries. At a lower level, [`client`] makes individual calls to the agent,
//! [`source`] caches its latest responses, [`authorization`] attaches tokens to requests, and [`broker`] fetches
//! identities for other workloads. The `testing` feature enables the module of the same name, which provides a fake
//! agent for your tests.
//!
//! Everything that the crate returns has been validated. It uses tokio's timers, so it works with a paused clock, and
//! its tasks stop with the source or listener that started them. The rules for TLS with SVIDs are implemented in
//! `mintmark_identity::tls`.

pub mod authorization;
pub mod backoff;
pub mod broker;
pub mod client;
pub mod connector;
pub mod endpoint;
pub mod error;
pub mod limits;
pub mod mutual_tls;
mod peers;
pub mod source;
#[cfg(feature = "testing")]
pub mod testing;

pub use mintmark_identity::spiffe_id::SpiffeId;
pub use mintmark_identity::svid::jwt::Audience;
pub use mintmark_identity::trust_domain::TrustDomain;
pub use rustls;

pub use crate::error::Error;
pub use crate::mutual_tls::{Connection, Listener, MutualTls};
pub use crate::peers::AllowedPeers;
/// The name of [`AllowedPeers`] in release 0.3.
pub use crate::peers::AllowedPeers as Peers;
pub use crate::source::jwt::JwtSource;
pub use crate::source::x509::X509Source;
