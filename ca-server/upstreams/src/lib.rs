//! Upstream CAs that sign the authorities of a cluster, and the `[upstream]` table that selects one.
//!
//! Each upstream implements `mintmark_signer::authority::upstream::UpstreamAuthority`. The signer decides when to call
//! the upstream, and validates the result.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod cert_manager;
pub mod certificate;
pub mod config;
pub mod disk;
pub mod key_service;
pub mod vault;
