//! Layout, styles and components shared by the web pages and reports. This crate performs no I/O.
//!
//! Templates are written with `maud`, which escapes text. [`Document`] then makes invisible and bidirectional
//! characters visible throughout the body, so individual templates do not have to handle them.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod chart;
pub mod components;
mod document;
pub mod relative_time;
pub mod rotation;
pub mod servers;
pub mod table;
pub mod text;

pub use document::{BASE_STYLE, Document, SECURITY_HEADERS};
