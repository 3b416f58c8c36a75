//! A write-ahead journal, which makes a small append durable with one block instead of a database transaction.
//!
//! - The log consists of the database and the journal records of the generation that the database names.
//! - Every transaction includes those records and starts a new generation, which overwrites the file from its start.
//! - Records never share a block, and each is synced before the next is written, so only the last one can be torn.
//! - The database records whether the journal is in use, so a lost journal is never taken for an empty one.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::disk::{Disk, StoreBackend};
use prost::Message;
use redb::StorageBackend;

use super::tables::{self, JOURNAL_KEY, LOG_FILE, META_TABLE};
use crate::store::database::{ChecksummedDatabase, RecordWriter};
use crate::store::record::{self, RecordDamage};
use crate::store::{JOURNAL_FILE, StoreError};

const BLOCK_LEN: usize = 4096;
const FILE_LEN: usize = 128 * BLOCK_LEN;
/// Writing more than this twice costs more than the pages that a transaction adds.
pub const APPEND_BYTES_MAX: usize = 8 * BLOCK_LEN;

/// The journal of one log. Its methods block, and it must not be used after an error.
pub struct Journal {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    incarnation: [u8; 16],
    /// Open while the journal is in use.
    file: Option<Box<dyn StoreBackend>>,
    /// As stored in the database.
    mark: pb::JournalMark,
    /// The merged records of the current generation.
    pending: pb::JournalRecord,
    /// Offset of the next record.
    end: usize,
}

impl Journal {
    /// Moves the records that a crash left behind into the database. The journal is not in use afterwards.
    pub fn recover(
        disk: Arc<dyn Disk>,
        path: PathBuf,
        incarnation: [u8; 16],
        database: &ChecksummedDatabase,
    ) -> Result<Self, StoreError> {
        let mut journal = Self {
            disk,
            path,
            incarnation,
            file: None,
            mark: tables::read_journal_mark(database)?,
            pending: pb::JournalRecord::default(),
            end: 0,
        };
        let content = journal.read_file().map_err(io_error)?;
        journal.load_records(&content)?;
        if journal.mark.in_use {
            if content.len() < FILE_LEN {
                return Err(StoreError::Missing {
                    file: JOURNAL_FILE,
                    record: record_name(content.len()),
                });
            }
            if content.iter().all(|byte| *byte == 0) {
                return Err(StoreError::Damaged {
                    file: JOURNAL_FILE,
                    record: record_name(0),
                    damage: RecordDamage::ChecksumMismatch,
                });
            }
            journal.checkpoint(database, false, |_| Ok(()))?;
        }
        Ok(journal)
    }

    /// Whether the database holds everything that was written.
    pub const fn is_empty(&self) -> bool {
        self.end == 0
    }

    /// Makes a record durable. Returns false without writing if the journal is full or not in use.
    pub fn try_append(&mut self, mut record: pb::JournalRecord) -> Result<bool, StoreError> {
        record.generation = self.mark.generation;
        let key = self.checksum_key(self.end);
        let sealed = record::encode(JOURNAL_FILE, &key, &record.encode_to_vec());
        let mut frame = (sealed.len() as u64).to_le_bytes().to_vec();
        frame.extend_from_slice(&sealed);
        frame.resize(frame.len().next_multiple_of(BLOCK_LEN), 0);
        let fits = self.end + frame.len() <= FILE_LEN;
        let Some(file) = self.file.as_ref().filter(|_| fits) else {
            return Ok(false);
        };
        file.write(self.end as u64, &frame).map_err(io_error)?;
        file.sync_data().map_err(io_error)?;
        self.push(record, frame.len());
        Ok(true)
    }

    /// Writes the journal's records and then `work` in one transaction. `in_use` determines whether the emptied journal
    /// accepts further records.
    pub fn checkpoint(
        &mut self,
        database: &ChecksummedDatabase,
        in_use: bool,
        work: impl FnOnce(&RecordWriter) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        if !in_use && !self.mark.in_use {
            return database.write(work);
        }
        if !in_use {
            self.file = None;
        } else if self.file.is_none() {
            self.file = Some(self.open_preallocated().map_err(io_error)?);
        }
        let generation = self.mark.generation.saturating_add(1);
        let mark = pb::JournalMark { generation, in_use };
        let pending = std::mem::take(&mut self.pending);
        database.write(|writing| {
            tables::put_journal_record(writing, &pending)?;
            writing.put_named(META_TABLE, JOURNAL_KEY, &mark.encode_to_vec())?;
            work(writing)
        })?;
        self.mark = mark;
        self.end = 0;
        Ok(())
    }

    fn push(&mut self, record: pb::JournalRecord, frame_len: usize) {
        self.pending.entries.extend(record.entries);
        self.pending.peers.extend(record.peers);
        if record.committed.is_some() {
            self.pending.committed = record.committed;
        }
        self.end += frame_len;
    }

    /// Examines every block, because only a later record distinguishes damage from a torn write.
    fn load_records(&mut self, content: &[u8]) -> Result<(), StoreError> {
        for offset in (0..content.len()).step_by(BLOCK_LEN) {
            let Some((record, frame_len)) = self.decode_frame(content, offset) else {
                continue;
            };
            if record.generation < self.mark.generation {
                continue;
            }
            // The database has lost a transaction that was durable before this record was written.
            if record.generation > self.mark.generation {
                return Err(StoreError::Missing {
                    file: LOG_FILE,
                    record: format!("meta/{JOURNAL_KEY}"),
                });
            }
            if offset != self.end {
                return Err(StoreError::Damaged {
                    file: JOURNAL_FILE,
                    record: record_name(self.end),
                    damage: RecordDamage::ChecksumMismatch,
                });
            }
            self.push(record, frame_len);
        }
        Ok(())
    }

    /// Returns the intact record at `offset`, if any, and its padded length.
    fn decode_frame(&self, content: &[u8], offset: usize) -> Option<(pb::JournalRecord, usize)> {
        let (prefix, rest) = content.get(offset..)?.split_first_chunk::<8>()?;
        let length = usize::try_from(u64::from_le_bytes(*prefix)).ok()?;
        let key = self.checksum_key(offset);
        let encoded = record::decode(JOURNAL_FILE, &key, rest.get(..length)?).ok()?;
        let record = pb::JournalRecord::decode(encoded).ok()?;
        Some((record, (prefix.len() + length).next_multiple_of(BLOCK_LEN)))
    }

    /// The random incarnation prevents another log's records, or a client's data, from passing as a record.
    fn checksum_key(&self, offset: usize) -> Vec<u8> {
        let mut key = self.incarnation.to_vec();
        key.extend_from_slice(&(offset as u64).to_be_bytes());
        key
    }

    fn read_file(&self) -> io::Result<Vec<u8>> {
        if !self.disk.exists(&self.path)? {
            return Ok(Vec::new());
        }
        let file = self.disk.open_store(&self.path)?;
        let length = usize::try_from(StorageBackend::len(&file)?).unwrap_or(FILE_LEN);
        let mut content = vec![0; length.min(FILE_LEN)];
        file.read(0, &mut content)?;
        Ok(content)
    }

    /// Fills the file, so that later syncs need not update the file system's metadata. The filler is not zero, because
    /// a file that has lost its blocks reads as zeros.
    fn open_preallocated(&self) -> io::Result<Box<dyn StoreBackend>> {
        let file = self.disk.open_store(&self.path)?;
        file.write(0, &vec![u8::MAX; FILE_LEN])?;
        file.sync_data()?;
        // Reopening evicts the file from the page cache, where a small write would otherwise dirty a large folio.
        drop(file);
        self.disk.open_store(&self.path)
    }
}

fn record_name(offset: usize) -> String {
    format!("block/{}", offset / BLOCK_LEN)
}

fn io_error(source: io::Error) -> StoreError {
    StoreError::io(JOURNAL_FILE, redb::StorageError::Io(source))
}
