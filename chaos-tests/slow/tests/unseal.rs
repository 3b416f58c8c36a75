//! Auto-unseal and the root in a key service, with real servers against OpenBao, Vault, SoftHSM and moto.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stderr,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod approvals;
mod auto_unseal;
mod backend;
mod credentials;
mod root;
mod site;
