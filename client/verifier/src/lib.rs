//! Reads, searches, copies and verifies an audit log, from a server of the cluster or from an untrusted copy.
//!
//! Start with [`signed_log`], which authenticates everything that a [`log_source`] returns against a signed checkpoint.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod archive;
mod archived_log;
pub mod copy;
pub mod dropped;
pub mod evidence;
pub mod export;
mod full_scan;
pub mod gaps;
pub mod holders;
mod layout;
pub mod leaf;
mod leaf_time;
pub mod log_key;
pub mod log_source;
pub mod logged_svid;
mod newer_leaf;
pub mod offline;
mod placeholders;
pub mod prove;
pub mod redacted_config;
pub mod search;
pub mod server;
pub mod server_log;
pub mod signed_log;
mod web_log;
pub mod witness_quorum;
