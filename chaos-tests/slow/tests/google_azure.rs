//! Real servers and agents on a fake Google Cloud and a fake Azure.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "tests"
)]

mod joining;
mod kms;
mod site;
