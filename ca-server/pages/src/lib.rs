//! The web pages of the server's HTTP listener: the status page and the WebAuthn approval pages.
//!
//! The pages read the replicated state and the audit log. The only write they perform is submitting an approval through
//! [`ApprovalGate`].

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod approval_page;
mod page;
mod status_page;

pub use approval_page::{ApprovalGate, approval_router};
pub use status_page::access::{PageAccess, StatusPageAudience, UnknownStatusPageAudience};
pub use status_page::{StatusSources, status_page_router};
