//! Returns the space of removed records to the file system.
//!
//! `redb` reuses free pages, so a file under constant load needs no help. However, it truncates only free pages at the
//! end of a file, and the oldest records are at the start. Both remedies work in place, so they suit a full disk:
//!
//! - Compaction is exact, but blocks readers and writers for a time proportional to the remaining data.
//! - Rewriting the records blocks no reader. `redb` allocates from the first region that has room, so this empties
//!   whole regions only.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mintmark_proto::issuance::is_disk_full;
use mintmark_runtime::disk::Disk;
use redb::{
    ReadOnlyUntypedTable, ReadableTable as _, ReadableTableMetadata as _, StorageError,
    TableDefinition, TableError, TableHandle as _, WriteTransaction,
};

use super::{ChecksummedDatabase, StoreError};

/// Unused space that is never worth reclaiming.
const SLACK_BYTES: u64 = 256 << 10;
/// Maximum amount of data to compact.
const COMPACTED_BYTES_MAX: u64 = 1 << 30;
/// Size of one of `redb`'s allocation regions.
const REGION_BYTES: u64 = 4 << 30;
/// Data rewritten per transaction.
const REWRITE_BYTES: usize = 8 << 20;

#[derive(Debug)]
pub struct SpaceUsage {
    pub path: PathBuf,
    /// Allocated bytes per record after the last measurement, or 0.
    pub bytes_per_record: AtomicU64,
}

impl ChecksummedDatabase {
    /// Shrinks the file if more than a third of it is unused. This call blocks, and may block other calls for seconds.
    /// The caller must not hold a [`super::RecordReader`].
    ///
    /// # Errors
    /// Fails on a disk error, after which the file may reject all writes, or if a reader stays open for too long.
    pub fn reclaim_space(self: &Arc<Self>, disk: &dyn Disk) -> Result<(), StoreError> {
        let io = |source: redb::Error| StoreError::io(self.file, source);
        let allocated = || {
            let bytes = disk.allocated_bytes(&self.space.path);
            bytes.map_err(|source| io(redb::Error::Io(source)))
        };
        let records = self.sum_tables(|table| table.len()).map_err(io)?.max(1);
        let before = allocated()?;
        let usual = self.space.bytes_per_record.load(Ordering::Relaxed);
        let space = disk.space(&self.space.path).unwrap_or_default();
        let is_full = is_disk_full(space.free_bytes, space.total_bytes);
        // A measurement reads every page, which a file under constant load must not repeat.
        if !is_full && before / records <= usual.saturating_add(usual / 4) {
            return Ok(());
        }
        let used = self.sum_tables(used_bytes).map_err(io)?;
        let unused = before.saturating_sub(used).saturating_sub(SLACK_BYTES);
        // On a full disk, issuance is paused until space returns.
        if is_full && unused > used / 64 {
            self.compact()?;
        } else if unused > used / 2 {
            if used <= COMPACTED_BYTES_MAX {
                self.compact()?;
            } else if before > used.next_multiple_of(REGION_BYTES) {
                self.rewrite_records(before / REGION_BYTES)?;
            }
        }
        let usual = allocated()? / records;
        self.space.bytes_per_record.store(usual, Ordering::Relaxed);
        Ok(())
    }

    fn sum_tables(
        &self,
        measure: fn(&ReadOnlyUntypedTable) -> Result<u64, StorageError>,
    ) -> Result<u64, redb::Error> {
        let (transaction, _guard) = &self.database.begin_read()?;
        let mut sum = 0_u64;
        for table in transaction.list_tables()? {
            sum = sum.saturating_add(measure(&transaction.open_untyped_table(table)?)?);
        }
        Ok(sum)
    }

    fn compact(&self) -> Result<(), StoreError> {
        let turn = self.writer.lock();
        if self.has_failed() {
            return Err(StoreError::Closed { file: self.file });
        }
        if let Err(source) = self.database.compact().map_err(redb::Error::from) {
            let is_disk_error = matches!(source, redb::Error::Io(_) | redb::Error::PreviousIo);
            let error = StoreError::io(self.file, source);
            if is_disk_error {
                self.fault.send_replace(Some(error.clone()));
            }
            return Err(error);
        }
        drop(turn);
        // Compaction does not save the allocator's state, without which crash recovery reads the whole file.
        self.write(|_| Ok(()))
    }

    /// Moves all records to the first regions, and truncates the file, which has about `regions` regions.
    pub(crate) fn rewrite_records(self: &Arc<Self>, regions: u64) -> Result<(), StoreError> {
        let io = |source: redb::Error| StoreError::io(self.file, source);
        let tables: Vec<_> = {
            let reader = self.read()?;
            let tables = reader.transaction.list_tables();
            tables.map_err(reader.io())?.collect()
        };
        for table in tables {
            let mut next = Some(0);
            while let Some(start) = next {
                // The store has been dropped, and the process cannot exit until this call returns.
                if Arc::strong_count(self) == 1 {
                    return Ok(());
                }
                next = self.write(|writer| {
                    rewrite_from(&writer.transaction, table.name(), start).map_err(io)
                })?;
            }
        }
        // A commit truncates at most one region, and frees the pages that the previous commit replaced.
        (0..regions.saturating_add(3)).try_for_each(|_| self.write(|_| Ok(())))
    }
}

fn used_bytes(table: &ReadOnlyUntypedTable) -> Result<u64, StorageError> {
    let stats = table.stats()?;
    Ok(stats.stored_bytes() + stats.metadata_bytes() + stats.fragmented_bytes())
}

/// Rewrites some records with their stored checksums, so that damage stays detectable. Returns the next index, if any.
fn rewrite_from(
    transaction: &WriteTransaction,
    name: &str,
    start: u64,
) -> Result<Option<u64>, redb::Error> {
    let mut table = match transaction.open_table(TableDefinition::<u64, &[u8]>::new(name)) {
        // A named table is a single page of metadata, which its store's next write moves.
        Err(TableError::TableTypeMismatch { .. }) => return Ok(None),
        opened => opened?,
    };
    let (mut records, mut bytes, mut next) = (Vec::new(), 0, None);
    for item in table.range(start..u64::MAX)? {
        let (index, record) = item?;
        if bytes >= REWRITE_BYTES {
            next = Some(index.value());
            break;
        }
        bytes += record.value().len();
        records.push((index.value(), record.value().to_vec()));
    }
    for (index, record) in records {
        table.insert(index, record.as_slice())?;
    }
    Ok(next)
}
