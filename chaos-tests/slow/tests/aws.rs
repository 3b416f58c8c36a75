//! Real agents and servers against moto, which checks signatures, and a fake metadata service for each VM.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::large_futures,
    reason = "tests"
)]

mod cloud;
mod joining;
mod kms;
