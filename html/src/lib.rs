//! Shared parts of the web pages and reports. No I/O.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod relative_time;
pub mod text;
