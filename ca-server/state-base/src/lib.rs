//! Standalone building blocks for the replicated state. Like the state itself, they perform no I/O.
//!
//! Other crates import these items from `mintmark-state`.

#![allow(
    missing_docs,
    clippy::must_use_candidate,
    reason = "only mintmark-state uses the crate"
)]

pub mod after_restore;
pub mod connected_cluster;
pub mod multimap;
pub mod refusals;

pub use mintmark_records::format;
