//! Clusters of real processes under upstream CAs: OpenSSL, OpenBao, and an offline root.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod disk;
mod key_service;
mod moves;
mod offline;
mod outage;
mod restores;
mod site;
pub mod traffic;
