//! Enables the Cargo features that `cargo test --workspace` enables, so that the tests can reuse a build of `mintmark`.
//!
//! This crate has no code, and installed binaries do not depend on it. `processes::dependencies` checks both its
//! manifest and that boundary.
