//! Backups of a whole cluster, each in a single encrypted file. See `restore` for using them.
//!
//! A backup is a consistent snapshot that only its recipients can decrypt. It is signed by the trust-domain key, so
//! that modification or truncation is detected before its contents are used.

pub mod age;
pub mod content;
pub mod create;
pub mod file;
pub mod names;
pub mod schedule;
