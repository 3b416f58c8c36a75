//! A member's local storage: `redb` files for the log, checkpoints and audit leaves.
//!
//! - Every record has a version and a CRC32C over its location and content.
//! - A transaction is durable when it returns.
//! - Corruption is reported with the name of the record, and is never repaired by dropping committed data.
//! - A file is never written again after a failed write or sync.

pub mod checkpoint;
pub mod database;
mod leaf_blocks;
mod leaf_tables;
pub mod leaves;
pub(crate) mod ranges;
pub mod record;

use std::path::PathBuf;
use std::sync::Arc;

use thiserror::Error;

/// Name of the leaf database in the data directory.
pub const LEAVES_FILE: &str = "leaves.redb";

/// Name of the log's journal, which is in the same directory as the log.
pub(crate) const JOURNAL_FILE: &str = "log.journal";

/// A fatal storage failure. The server stops.
#[derive(Debug, Clone, Error)]
pub enum StoreError {
    /// A record is corrupt. The member must be rebuilt under a new ID.
    #[error("record {record} of {file} is damaged: {damage}")]
    Damaged {
        file: &'static str,
        /// Table and key.
        record: String,
        damage: record::RecordDamage,
    },
    #[error("record {record} of {file} is missing")]
    Missing {
        file: &'static str,
        /// Table and key.
        record: String,
    },
    /// The file failed `redb`'s own checksums. The member must be rebuilt under a new ID.
    #[error("{file} is damaged")]
    Corrupted {
        file: &'static str,
        #[source]
        source: Arc<redb::Error>,
    },
    /// The file system or `redb` returned an error. After a failed write, the file is not written again.
    #[error("cannot read or write {file}")]
    Io {
        file: &'static str,
        #[source]
        source: Arc<redb::Error>,
    },
    /// An earlier write failed, so the file's content is unknown.
    #[error("{file} was closed after a failed write")]
    Closed {
        /// The store's file name.
        file: &'static str,
    },
    /// A disk operation panicked or was cancelled by shutdown.
    #[error("an operation on {file} did not finish")]
    Interrupted {
        /// The store's file name.
        file: &'static str,
    },
    /// An audit leaf was appended again with different content, which means that replicas have diverged.
    #[error("audit event {index} differs from the stored one")]
    LeafDiffers {
        /// Index of the leaf.
        index: u64,
    },
}

impl StoreError {
    /// Wraps any `redb` error for `file`.
    pub(crate) fn io(file: &'static str, source: impl Into<redb::Error>) -> Self {
        let source = Arc::new(source.into());
        match *source {
            redb::Error::Corrupted(_) => Self::Corrupted { file, source },
            _ => Self::Io { file, source },
        }
    }
}

/// Paths of one member's files.
#[derive(Debug, Clone)]
pub struct StorePaths {
    folder: PathBuf,
}

impl StorePaths {
    #[must_use]
    pub fn new(folder: impl Into<PathBuf>) -> Self {
        Self {
            folder: folder.into(),
        }
    }

    #[must_use]
    pub fn folder(&self) -> &std::path::Path {
        &self.folder
    }

    /// Locked while a process uses the directory.
    #[must_use]
    pub fn lock_file(&self) -> PathBuf {
        self.folder.join("lock")
    }

    /// The file that identifies the directory's owner. It is read before any store is opened.
    #[must_use]
    pub fn owner_file(&self) -> PathBuf {
        self.folder.join("owner")
    }

    /// The log, the vote and related metadata.
    #[must_use]
    pub fn log_file(&self) -> PathBuf {
        self.folder.join("log.redb")
    }

    /// The most recent appends to the log.
    #[must_use]
    pub fn journal_file(&self) -> PathBuf {
        self.folder.join(JOURNAL_FILE)
    }

    /// The last checkpoint of the state.
    #[must_use]
    pub fn state_file(&self) -> PathBuf {
        self.folder.join("state.redb")
    }

    #[must_use]
    pub fn leaves_file(&self) -> PathBuf {
        self.folder.join("leaves.redb")
    }
}
