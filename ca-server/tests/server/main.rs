//! Whole servers over loopback: real sockets, real TLS, a real log on a real disk.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests"
)]

mod approver_text;
mod audit_retention;
mod audit_web;
mod bad_input;
mod cluster;
mod denials;
mod expiry;
mod fanout_model;
mod fanout_resume;
mod federation;
mod fuzz_seeds;
mod harness;
mod life;
mod limits;
mod peer_keys;
mod push;
mod replacement;
mod rotation;
mod strangers;
mod streams;
mod surface;
mod withdrawal;
