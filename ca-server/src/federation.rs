//! Federation, which lets workloads of different trust domains authenticate each other.
//!
//! Each trust domain serves its bundle at an endpoint. The leader fetches foreign bundles and proposes them to the log
//! (`state::federation`), from where `fanout` distributes them. A foreign bundle never grants access to this server's
//! API. The protocol rules are in `mintmark_identity::federation`.

pub mod configured;
pub mod endpoint;
mod endpoint_svid;
#[cfg(test)]
pub(crate) mod fake_endpoint;
pub mod fetch;
pub mod invitation;
mod pollers;
pub mod refresh;
pub mod settings;
