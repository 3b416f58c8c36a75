//! The commands that run a daemon, or that read a daemon's configuration or data directory.
//!
//! This is the only client-side crate that depends on the server and the agent. The `mintmark` binary includes it with
//! the feature `daemons`.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod agent_init;
pub mod agent_startup;
pub mod backup;
mod checks;
pub mod config;
mod credential_disk;
pub mod daemon;
mod daemon_state;
pub mod dev;
pub mod dev_cluster;
pub mod doctor;
pub mod init;
mod kek_drop_in;
pub mod recover;
pub mod root_certificate;
mod service;
mod stopped_server;
mod systemd_unit;
mod unit_log;
