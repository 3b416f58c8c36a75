//! Federation, which lets workloads of different trust domains authenticate each other.
//!
//! Each trust domain serves its bundle at an endpoint. The leader fetches foreign bundles and proposes them to the log
//! (`mintmark_state`), and the servers then push them to agents. A foreign bundle never grants access to this server's
//! API. The protocol rules are in `mintmark_identity::federation`.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod configured;
pub mod endpoint;
mod endpoint_svid;
pub mod fetch;
pub mod invitation;
mod pollers;
pub mod refresh;
pub mod settings;
pub mod statement;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod web_certificate;
