//! TODO

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]
