//! Full cluster backups, each stored as a single encrypted file, and the offline steps of a restore.
//!
//! A backup is a consistent snapshot that only its recipients can decrypt. It is signed by the trust-domain key, so
//! that modification or truncation is detected before its contents are used.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod age;
pub mod content;
pub mod create;
pub mod file;
mod names;
pub mod restore;
pub mod schedule;
