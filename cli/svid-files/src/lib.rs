//! Delivers SVIDs and secrets to workloads that do not use the Workload API: `mintmark export`,
//! `exchange` and `run`.
//!
//! Related files are replaced atomically, and the service is notified afterwards. Failed updates are retried while the
//! previous files remain in use.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod agent_sources;
pub mod child;
pub mod exchange;
pub mod export;
pub mod file_layout;
pub mod file_set;
mod pkcs12;
mod published_files;
pub mod reload;
pub mod run;
mod startup;
pub mod svid_file_updater;
pub mod temporary;
mod wanted_identities;
