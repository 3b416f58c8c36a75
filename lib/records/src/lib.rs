//! The replicated records, commands and audit leaves, as both servers and clients read them.
//!
//! The state machine calls this crate from `apply()`, so it is deterministic and performs no I/O. Changing a name,
//! limit or encoding that reaches the state or the audit log requires a new format.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod action;
pub mod agent_version;
pub mod authority;
pub mod changes;
pub mod erased;
pub mod federation;
pub mod format;
pub mod join_token;
pub mod leaf;
pub mod request_text;
pub mod settings;
