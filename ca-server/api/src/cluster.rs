//! Cluster-wide administration: admitting and removing servers, and changing the format, settings and witnesses.

pub(crate) mod admission;
pub(crate) mod commit_probe;
pub mod format;
pub mod removal;
pub mod settings;
pub mod witnesses;
