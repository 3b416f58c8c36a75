//! A fake agent for application tests, which needs no daemon, cluster or registration entries.
//!
//! ```
//! use mintmark_workload_api::AllowedPeers;
//! use mintmark_workload_api::testing::FakeTrustDomain;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // One agent for each process of the test: it gives everybody who asks the same identities.
//!     let domain = FakeTrustDomain::new("example.org");
//!     let (web, orders) = (domain.agent(&["/web"]), domain.agent(&["/orders"]));
//!
//!     let clients = AllowedPeers::only(domain.spiffe_id("/orders"));
//!     let mut clients = web.source().await.mutual_tls(clients).listen("127.0.0.1:0").await?;
//!     let servers = AllowedPeers::only(domain.spiffe_id("/web"));
//!     let tls = orders.source().await.mutual_tls(servers);
//!     let server = tls.connect(clients.local_addr()).await?;
//!     assert_eq!(server.peer().path(), "/web");
//!     assert_eq!(clients.accept().await.unwrap().peer().path(), "/orders");
//!
//!     orders.withdraw();
//!     Ok(())
//! }
//! ```
//!
//! To use the agent from another process, set `SPIFFE_ENDPOINT_SOCKET` to [`FakeAgent::address`].
//!
//! [`FakeAgent`] serves SVIDs issued by a [`FakeTrustDomain`]. It is built on [`FakeApi`], which client tests can use
//! directly to script each response. The fakes speak real gRPC and issue real SVIDs. This module requires the `testing`
//! feature and is not for production use: it panics on errors.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod agent;
mod api;
mod trust_domain;

pub use agent::FakeAgent;
pub use api::{Answer, Call, FakeApi};
pub use trust_domain::{FakeTrustDomain, signed_token};
