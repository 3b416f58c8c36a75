//! Generates reports of a cluster's evidence for audit controls, and verifies those reports offline.
//!
//! A report file is sealed: its hash is recorded in the audit log, and the file carries the inclusion proof. Reports
//! contain no scores or verdicts, because software cannot assess an organization. The controls are in
//! `controls.toml`, and the queries in `leaf_queries` and `state_queries`.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod access;
mod assessment;
mod controls;
mod coverage;
mod crypto;
mod document;
mod facts;
mod html;
mod leaf_queries;
mod log_proofs;
mod seal;
mod state_queries;
mod verify;

pub use assessment::{Assessment, FileFormat};
pub use crypto::CryptoInventory;
pub use log_proofs::LogProver;
pub use seal::leaf_subject;
pub use verify::{is_report, verify_report};
