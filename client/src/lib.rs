//! The client side of Mintmark: locating and authenticating servers, contexts, sign-in, failover, approvals, and
//! [`Failure`](failure::Failure), the error that commands report.
//!
//! This crate depends on neither daemon, and builds on Linux and macOS.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod approval_args;
pub mod approvals;
pub mod connect;
pub mod consistency;
pub mod context;
pub mod dev_endpoints;
pub mod failover;
pub mod failure;
pub mod grants;
pub mod installation;
pub mod notice;
pub mod operators;
pub mod pagination;
pub mod remote;
pub mod shell;
pub mod time_format;
pub mod upgrade;
pub mod workload_api;

/// The return type of large functions that other crates await. An `async fn` is compiled again in every crate that
/// awaits it, but a boxed future only where it is defined.
pub use futures_util::future::{BoxFuture, LocalBoxFuture};
