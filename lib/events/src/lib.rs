//! Audit events as servers and clients interpret them: JSON documents, queries, detection rules and policy input.
//!
//! `mintmark_state::audit` defines their content, and `mintmark_audit` serves them.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod action;
pub mod detection;
pub mod document;
pub mod forecast;
pub mod gap;
pub mod query;
pub mod site_policy;
pub mod timeline;
