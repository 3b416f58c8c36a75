//! `mintmark doctor`: its findings, and the checks that work over the API.
//!
//! Checks of the local machine, configuration files and data directories need the daemons' code, and are in
//! `mintmark-daemon-commands`.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod checks;
pub mod cluster_probe;
pub mod command;
pub mod finding;

pub use checks::check_cluster;
