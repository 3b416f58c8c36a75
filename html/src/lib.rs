//! The layout, style and components that the web pages and reports share. No I/O.
//!
//! Templates are written with `maud`, which escapes text. [`Document`] then reveals invisible and bidirectional
//! characters in the whole body, so a template cannot forget to do so.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod document;
pub mod relative_time;
pub mod table;
pub mod text;

pub use document::{BASE_STYLE, Document, SECURITY_HEADERS};
