//! The read-only web console that `mintmark ui` serves.
//!
//! The console queries the servers as the operator who started it, so it shows the same data as that operator's
//! commands. It stores no data, and serves only browsers that have opened one of its login URLs.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod access;
mod agents;
mod changes;
mod cluster;
mod document;
mod entry;
mod event_filter;
mod event_names;
mod expiring;
mod findings;
mod identities;
mod issuance;
mod leaf;
mod navigation;
mod operator;
mod overview;
mod page_content;
mod page_link;
mod pod;
mod reasons;
mod routes;
mod search;
mod view;

pub use access::UiAuthenticator;
pub use operator::OperatorConnection;
pub use page_link::PageLink;
pub use routes::console_router;
