//! The read-only web console that `mintmark ui` serves.
//!
//! It queries the servers as the operator who started it, so it shows the same data as that operator's commands, and it
//! stores nothing. Only browsers that opened one of its login URLs are served.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod access;
mod changes;
mod document;
mod expiring;
mod identities;
mod leaf;
mod operator;
mod page_content;
mod reasons;
mod routes;

pub use access::UiAuthenticator;
pub use operator::OperatorConnection;
pub use routes::console_router;
