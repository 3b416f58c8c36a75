//! The audit archive: a copy of the audit log in a directory or an S3 bucket, stored as C2SP tiles.
//!
//! The store is not trusted. [`VerifiedTiles`] returns only data that matches a tree that the caller trusts.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod archived_log;
mod bucket;
mod config;
mod directory;
pub mod layout;
mod store;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod verified;

use std::sync::Arc;

pub use mintmark_cloud::aws::s3::S3Encryption;
pub use mintmark_proto::mintmark::state::v1::ArchivePart;
use mintmark_runtime::Host;

pub use self::archived_log::ArchivedLog;
pub use self::config::{ArchiveConfig, ArchiveUrl, ArchiveUrlError};
pub use self::store::{Created, OBJECT_BYTES_MAX, ObjectError, ObjectStore};
pub use self::verified::VerifiedTiles;

/// An error reading a log from an archive. Paths are relative to the archive's URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    #[error("{path} is missing from the audit archive")]
    Missing { path: String },
    #[error("{path} in the audit archive does not match the log")]
    Altered { path: String },
    #[error(transparent)]
    Store(#[from] ObjectError),
    /// The archive does not contain the requested log, or the request is outside of the log.
    #[error("{0}")]
    NoLog(String),
}

impl ArchiveError {
    /// Returns the path of the missing, altered or unreadable object.
    #[must_use]
    pub fn damaged_path(&self) -> Option<&str> {
        match self {
            Self::Missing { path }
            | Self::Altered { path }
            | Self::Store(ObjectError::Unreadable { path, .. }) => Some(path),
            Self::Store(_) | Self::NoLog(_) => None,
        }
    }
}

/// Returns the configured store. This does no I/O, so it succeeds while the store is down.
///
/// # Errors
/// If the endpoint or the region is invalid.
pub fn open(host: &Host, config: &ArchiveConfig) -> Result<Arc<dyn ObjectStore>, ObjectError> {
    Ok(match &config.url {
        ArchiveUrl::Directory(root) => Arc::new(directory::DirectoryStore::new(host, root)),
        ArchiveUrl::S3 { bucket, prefix } => {
            Arc::new(bucket::BucketStore::new(host, config, bucket, prefix)?)
        }
    })
}
