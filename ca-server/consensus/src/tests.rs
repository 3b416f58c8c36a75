//! Tests of consensus on a small state: the library's own suite, crashes at every write
//! and sync, and clusters in one process.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "tests"
)]

mod clocks;
mod cluster;
mod crashes;
mod distance;
mod divergence;
mod formats;
mod group_commit;
mod harness;
mod journal;
mod leaf_blocks;
mod links;
mod log;
mod long_link;
mod machine;
mod peers;
mod release;
mod reverted;
mod rot;
mod session;
mod state;
mod stores;
mod telling;
