//! The audit archive and the servers' window, with real processes, a directory and SeaweedFS.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod expiring;
mod faults;
mod reading;
mod releasing;
mod restoring;
pub(crate) mod site;
pub(crate) mod store;
