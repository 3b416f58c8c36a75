//! The interface to an archive's storage.

use std::fmt::Debug;

use async_trait::async_trait;
use bytes::Bytes;

/// The size of the largest possible entry bundle.
pub const OBJECT_BYTES_MAX: usize = 256 * (2 + u16::MAX as usize);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Created {
    New,
    Exists,
}

/// A failed request. Each message is self-contained.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ObjectError {
    /// The store is unreachable, slow, full or misconfigured.
    #[error("{0}")]
    Unavailable(String),
    /// The store denied the request, as a write-once store does for a replacement.
    #[error("{0}")]
    Refused(String),
    /// The object exists, but is in cold storage or its encryption key is unusable.
    #[error("{message}")]
    Unreadable { path: String, message: String },
}

/// Objects by path, relative to the archive's URL. Every call has a timeout, and writes are atomic and durable.
#[async_trait]
pub trait ObjectStore: Send + Sync + Debug {
    /// Reads an object. One that exceeds [`OBJECT_BYTES_MAX`] is returned as empty, so that it fails verification like
    /// any other altered object.
    async fn get(&self, path: &str) -> Result<Option<Bytes>, ObjectError>;

    /// Like [`Self::get`], for callers that can continue without the object.
    async fn get_if_readable(&self, path: &str) -> Result<Option<Bytes>, ObjectError> {
        match self.get(path).await {
            Err(ObjectError::Unreadable { .. }) => Ok(None),
            result => result,
        }
    }

    /// Writes an object unless it exists. Some S3 servers ignore the condition, so read first if an existing object
    /// could have different content.
    async fn create(&self, path: &str, content: Bytes) -> Result<Created, ObjectError>;

    async fn replace(&self, path: &str, content: Bytes) -> Result<(), ObjectError>;

    /// Succeeds if the object does not exist.
    async fn delete(&self, path: &str) -> Result<(), ObjectError>;

    /// Returns the first `limit` names in a directory, in ascending order. The root directory is `""`.
    async fn list(&self, directory: &str, limit: usize) -> Result<Vec<String>, ObjectError> {
        self.list_after(directory, "", limit).await
    }

    /// Like [`Self::list`], for the names that sort after `after`.
    async fn list_after(
        &self,
        directory: &str,
        after: &str,
        limit: usize,
    ) -> Result<Vec<String>, ObjectError>;
}
