//! A `redb` file with checksummed records, accessed through the `Disk` abstraction.
//!
//! - A failed commit closes the file permanently.
//! - Readers are isolated from the writer.
//! - A file whose creation was interrupted by a power failure is recreated. Any other invalid file is rejected.

mod reclaim;
mod shared;

use std::io;
use std::panic::AssertUnwindSafe;
use std::path::Path;

use mintmark_runtime::disk::Disk;
use mintmark_runtime::task::panic_message;
use parking_lot::FairMutex;
use redb::{
    Builder, ReadTransaction, ReadableTable, TableDefinition, TableError, WriteTransaction,
};
use tokio::sync::watch;

use self::reclaim::SpaceUsage;
use self::shared::{ReadGuard, SharedDatabase};
use super::StoreError;
use super::record;

/// A table of checksummed records, keyed by index.
pub type IndexedTable = TableDefinition<'static, u64, &'static [u8]>;
/// A table of checksummed records, keyed by name.
pub type NamedTable = TableDefinition<'static, &'static str, &'static [u8]>;

/// Maximum content length for a record to fit in one 4 KiB page. `redb` rounds larger records up to a power of two,
/// which wastes up to half of the space.
pub const PAGE_CONTENT_LEN: usize = 4064;

/// Page cache size per file. A server has three files.
const CACHE_BYTES: usize = 16 * 1024 * 1024;

/// The commit protocol of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitMode {
    /// One sync per commit. Crash recovery checks the whole file, so it must stay small. An incomplete last commit is
    /// treated as never acknowledged.
    OnePhase,
    /// Two syncs per commit, with no recovery delay after a crash. Suited to files with infrequent commits.
    TwoPhase,
}

/// How much of a file is verified when it is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageVerification {
    /// Verify every page. Use this for files in which a missing record would go unnoticed, since a bit flip can hide a
    /// record so that its checksum is never checked.
    AllAtOpen,
    /// Verify pages on access. Suitable for files of any size, provided that readers know which records must exist.
    WhenRead,
}

/// Length of the magic number that `redb` writes last when it creates a file.
const MAGIC_LEN: u64 = 9;
/// `redb` writes only to the first page until it has written the magic number.
const FIRST_PAGE: usize = 4096;
/// Upper bound on the size of a file without records.
const EMPTY_FILE_LEN_MAX: u64 = 16 * 1024 * 1024;

/// Returns true if a power failure interrupted `redb` while it was creating the file. The file then holds no data and
/// is rejected by `redb`: it has no magic number, and only its first page is written.
///
/// # Errors
/// Fails on a disk error.
pub fn is_partially_created(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    let length = match disk.length(path) {
        Ok(length) => length,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    let is_blank = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    if length == 0 || length > EMPTY_FILE_LEN_MAX || !is_blank(&disk.read_from(path, 0, MAGIC_LEN)?)
    {
        return Ok(false);
    }
    Ok(disk.read(path)?.get(FIRST_PAGE..).is_none_or(is_blank))
}

#[derive(Debug)]
pub struct ChecksummedDatabase {
    file: &'static str,
    database: SharedDatabase,
    /// Held for each write. Unlike `redb`'s own lock it is fair, so a series of writes cannot starve another writer.
    writer: FairMutex<()>,
    space: SpaceUsage,
    commit: CommitMode,
    /// The first write failure, after which no write is attempted.
    fault: watch::Sender<Option<StoreError>>,
}

impl ChecksummedDatabase {
    /// Opens or creates the file. This call blocks.
    ///
    /// # Errors
    /// Fails if the file is locked, unreadable or not a store.
    pub fn open(
        disk: &dyn Disk,
        path: &Path,
        file: &'static str,
        commit: CommitMode,
        page_verification: PageVerification,
    ) -> Result<Self, StoreError> {
        let io = |source| StoreError::io(file, redb::StorageError::Io(source));
        if is_partially_created(disk, path).map_err(io)? {
            tracing::info!(path = %path.display(), "recreating a file whose creation was interrupted");
            disk.remove_file(path).map_err(io)?;
        }
        let backend = disk.open_store(path).map_err(io)?;
        // On a corrupt file, `redb` may fail an assertion before it detects the corruption. All `redb` state is
        // discarded after the panic.
        let opened = std::panic::catch_unwind(AssertUnwindSafe(|| {
            Builder::new()
                .set_cache_size(CACHE_BYTES)
                .set_check_integrity_on_open(page_verification == PageVerification::AllAtOpen)
                .create_with_backend(backend)
        }));
        let database = opened
            .map_err(|panic| {
                let found = format!("damaged: {}", panic_message(&*panic));
                StoreError::io(file, redb::StorageError::Corrupted(found))
            })?
            .map_err(|source| StoreError::io(file, source))?;
        Ok(Self {
            file,
            database: SharedDatabase::new(database),
            writer: FairMutex::new(()),
            space: SpaceUsage {
                path: path.to_owned(),
                bytes_per_record: 0.into(),
            },
            commit,
            fault: watch::Sender::new(None),
        })
    }

    /// Name of the file, for errors.
    #[must_use]
    pub fn file(&self) -> &'static str {
        self.file
    }

    /// Runs `work` in a transaction that is durable on return. This call blocks.
    ///
    /// # Errors
    /// Fails if `work` or the disk returns an error. The file then rejects all further writes.
    pub fn write<R>(
        &self,
        work: impl FnOnce(&RecordWriter) -> Result<R, StoreError>,
    ) -> Result<R, StoreError> {
        let _turn = self.writer.lock();
        if self.has_failed() {
            return Err(StoreError::Closed { file: self.file });
        }
        let result = self.write_unguarded(work);
        if let Err(error) = &result {
            self.fault.send_replace(Some(error.clone()));
        }
        result
    }

    /// Returns true if a write has failed, in which case the file rejects further writes.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.fault.borrow().is_some()
    }

    /// Waits until a write fails with a disk error. The file then rejects writes and may reject reads, so the process
    /// must restart from the data on disk.
    pub async fn wait_for_failure(&self) -> StoreError {
        let mut fault = self.fault.subscribe();
        let of_disk = |fault: &Option<StoreError>| matches!(fault, Some(StoreError::Io { .. }));
        match fault.wait_for(of_disk).await.map(|fault| fault.clone()) {
            Ok(Some(error)) => error,
            _ => StoreError::Closed { file: self.file },
        }
    }

    fn write_unguarded<R>(
        &self,
        work: impl FnOnce(&RecordWriter) -> Result<R, StoreError>,
    ) -> Result<R, StoreError> {
        let io = |source: redb::Error| StoreError::io(self.file, source);
        let mut transaction = self.database.begin_write().map_err(|e| io(e.into()))?;
        transaction.set_quick_repair(self.commit == CommitMode::TwoPhase);
        let writing = RecordWriter {
            file: self.file,
            transaction,
        };
        let result = work(&writing)?;
        writing.transaction.commit().map_err(|e| io(e.into()))?;
        Ok(result)
    }

    /// Opens a consistent read view. May block for one page read, or while [`Self::reclaim_space`] runs.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn read(&self) -> Result<RecordReader, StoreError> {
        let begun = self.database.begin_read();
        let (transaction, guard) = begun.map_err(|source| StoreError::io(self.file, source))?;
        Ok(RecordReader {
            file: self.file,
            transaction,
            _guard: guard,
        })
    }
}

/// An open write transaction.
pub struct RecordWriter {
    file: &'static str,
    transaction: WriteTransaction,
}

impl RecordWriter {
    /// Writes one record.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn put(&self, table: IndexedTable, index: u64, content: &[u8]) -> Result<(), StoreError> {
        self.put_all(table, std::iter::once((index, content)))
    }

    /// Writes several records.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn put_all<'c>(
        &self,
        table: IndexedTable,
        records: impl IntoIterator<Item = (u64, &'c [u8])>,
    ) -> Result<(), StoreError> {
        use redb::TableHandle;
        let mut open = self.transaction.open_table(table).map_err(self.io())?;
        for (index, content) in records {
            let sealed = record::encode(table.name(), &index.to_be_bytes(), content);
            open.insert(index, sealed.as_slice()).map_err(self.io())?;
        }
        Ok(())
    }

    /// Removes the records in `start..end`.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn remove_range(
        &self,
        table: IndexedTable,
        start: u64,
        end: u64,
    ) -> Result<(), StoreError> {
        let mut open = self.transaction.open_table(table).map_err(self.io())?;
        open.retain_in(start..end, |_, _| false).map_err(self.io())
    }

    /// Writes a named record.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn put_named(
        &self,
        table: NamedTable,
        name: &str,
        content: &[u8],
    ) -> Result<(), StoreError> {
        use redb::TableHandle;
        let mut open = self.transaction.open_table(table).map_err(self.io())?;
        let sealed = record::encode(table.name(), name.as_bytes(), content);
        open.insert(name, sealed.as_slice()).map_err(self.io())?;
        Ok(())
    }

    fn io<E: Into<redb::Error>>(&self) -> impl Fn(E) -> StoreError {
        let file = self.file;
        move |source| StoreError::io(file, source)
    }
}

/// A consistent view of a file.
pub struct RecordReader {
    file: &'static str,
    transaction: ReadTransaction,
    _guard: ReadGuard,
}

impl RecordReader {
    /// Reads a named record.
    ///
    /// # Errors
    /// Fails on a disk error or a damaged record.
    pub fn get_named(&self, table: NamedTable, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        use redb::TableHandle;
        let Some(open) = present(self.transaction.open_table(table), self.file)? else {
            return Ok(None);
        };
        let Some(found) = open.get(name).map_err(self.io())? else {
            return Ok(None);
        };
        self.unseal(
            table.name(),
            name.as_bytes(),
            || name.to_owned(),
            found.value(),
        )
        .map(Some)
    }

    /// Reads all records of a named table, in order.
    ///
    /// # Errors
    /// Fails on a disk error or a damaged record.
    pub fn all_named(&self, table: NamedTable) -> Result<Vec<(String, Vec<u8>)>, StoreError> {
        use redb::TableHandle;
        let Some(open) = present(self.transaction.open_table(table), self.file)? else {
            return Ok(Vec::new());
        };
        let mut out = Vec::new();
        for item in open.iter().map_err(self.io())? {
            let (name, found) = item.map_err(self.io())?;
            let name = name.value();
            let content = self.unseal(
                table.name(),
                name.as_bytes(),
                || name.to_owned(),
                found.value(),
            )?;
            out.push((name.to_owned(), content));
        }
        Ok(out)
    }

    /// Visits the records in `start..end` until `visit` returns false.
    ///
    /// # Errors
    /// Fails on a disk error or a damaged record.
    pub fn range(
        &self,
        table: IndexedTable,
        start: u64,
        end: u64,
        mut visit: impl FnMut(u64, Vec<u8>) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        self.range_including_damaged(table, start, end, |index, content| visit(index, content?))
    }

    /// Like [`Self::range`], but passes a damaged record to `visit` as an error.
    ///
    /// # Errors
    /// Returns errors from the disk or `visit`.
    pub fn range_including_damaged(
        &self,
        table: IndexedTable,
        start: u64,
        end: u64,
        mut visit: impl FnMut(u64, Result<Vec<u8>, StoreError>) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        use redb::TableHandle;
        let Some(open) = present(self.transaction.open_table(table), self.file)? else {
            return Ok(());
        };
        for item in open.range(start..end).map_err(self.io())? {
            let (index, found) = item.map_err(self.io())?;
            let index = index.value();
            let content = self.unseal(
                table.name(),
                &index.to_be_bytes(),
                || index.to_string(),
                found.value(),
            );
            if !visit(index, content)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns the first and last index of a table.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn first_and_last_index(
        &self,
        table: IndexedTable,
    ) -> Result<Option<(u64, u64)>, StoreError> {
        let Some(open) = present(self.transaction.open_table(table), self.file)? else {
            return Ok(None);
        };
        let first = open.first().map_err(self.io())?.map(|(key, _)| key.value());
        let last = open.last().map_err(self.io())?.map(|(key, _)| key.value());
        Ok(first.zip(last))
    }

    fn unseal(
        &self,
        table: &str,
        key: &[u8],
        name: impl FnOnce() -> String,
        sealed: &[u8],
    ) -> Result<Vec<u8>, StoreError> {
        match record::decode(table, key, sealed) {
            Ok(content) => Ok(content.to_vec()),
            Err(damage) => Err(StoreError::Damaged {
                file: self.file,
                record: format!("{table}/{}", name()),
                damage,
            }),
        }
    }

    fn io<E: Into<redb::Error>>(&self) -> impl Fn(E) -> StoreError {
        let file = self.file;
        move |source| StoreError::io(file, source)
    }
}

/// Treats a table that was never written as empty.
fn present<T>(table: Result<T, TableError>, file: &'static str) -> Result<Option<T>, StoreError> {
    match table {
        Ok(table) => Ok(Some(table)),
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(source) => Err(StoreError::io(file, source)),
    }
}
