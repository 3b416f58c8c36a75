//! Stores the latest checkpoint of the replicated state: one encoded snapshot and its head.
//!
//! Both are replaced in one durable transaction, so a crash leaves either the old checkpoint or the new one. Loading
//! verifies the length and SHA-256 recorded in the head.

use std::path::Path;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_runtime::disk::Disk;
use prost::Message;
use sha2::{Digest, Sha256};

use super::StoreError;
use super::database::{
    ChecksummedDatabase, CommitMode, IndexedTable, NamedTable, PageVerification,
};
use super::record::RecordDamage;

/// Name of the file in errors.
pub const STATE_FILE: &str = "state.redb";
/// The record whose presence marks a checkpoint.
pub const HEAD_RECORD: &str = "meta/head";
const META: NamedTable = NamedTable::new("meta");
const HEAD: &str = "head";
const PIECES: IndexedTable = IndexedTable::new("pieces");
/// 1 MiB values keep `redb`'s pages and the writer's buffers small. The headers must fit as well, because `redb`
/// rounds a record up to a power of two.
const PIECE_LEN: usize = 1024 * 1024 - 64;

#[derive(Debug, Clone)]
pub struct Checkpoint {
    /// Raft position and membership that the checkpoint covers.
    pub head: pb::CheckpointHead,
    /// Encoded `SnapshotContent`.
    pub content: Bytes,
}

/// The checkpoint file. Clones share it.
#[derive(Clone)]
pub struct CheckpointStore {
    database: Arc<ChecksummedDatabase>,
    disk: Arc<dyn Disk>,
}

impl CheckpointStore {
    /// Opens or creates the file. This call blocks.
    ///
    /// # Errors
    /// Fails if the file is unusable.
    pub fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, StoreError> {
        let database = ChecksummedDatabase::open(
            &*disk,
            path,
            STATE_FILE,
            CommitMode::TwoPhase,
            PageVerification::AllAtOpen,
        )?;
        Ok(Self {
            database: Arc::new(database),
            disk,
        })
    }

    /// Durably replaces the checkpoint, filling in the head's length and SHA-256.
    ///
    /// # Errors
    /// Fails on a disk error, after which the file rejects all writes.
    pub async fn save(
        &self,
        mut head: pb::CheckpointHead,
        content: Bytes,
    ) -> Result<(), StoreError> {
        let database = Arc::clone(&self.database);
        let work = move || {
            head.length = content.len() as u64;
            head.sha256 = Sha256::digest(&content).to_vec();
            database.write(|writing| {
                writing.remove_range(PIECES, 0, u64::MAX)?;
                let pieces = content.chunks(PIECE_LEN);
                writing.put_all(PIECES, (0_u64..).zip(pieces))?;
                writing.put_named(META, HEAD, &head.encode_to_vec())?;
                Ok(())
            })
        };
        self.run(work).await
    }

    /// Loads the checkpoint, if there is one.
    ///
    /// # Errors
    /// Fails on a disk error or a damaged checkpoint.
    pub async fn load(&self) -> Result<Option<Checkpoint>, StoreError> {
        let database = Arc::clone(&self.database);
        self.run(move || load(&database)).await
    }

    async fn run<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<R, StoreError> + Send + 'static,
    ) -> Result<R, StoreError> {
        let finished = self.disk.run(work).await;
        finished.unwrap_or(Err(StoreError::Interrupted { file: STATE_FILE }))
    }
}

fn load(database: &ChecksummedDatabase) -> Result<Option<Checkpoint>, StoreError> {
    let reading = database.read()?;
    let Some(head) = reading.get_named(META, HEAD)? else {
        return Ok(None);
    };
    let head = pb::CheckpointHead::decode(head.as_slice())
        .map_err(|_| damaged(HEAD_RECORD, RecordDamage::UndecodableContent))?;
    let mut content = BytesMut::new();
    let mut next = 0_u64;
    reading.range(PIECES, 0, u64::MAX, |index, piece| {
        if index != next {
            return Err(damaged(&format!("pieces/{next}"), RecordDamage::Misplaced));
        }
        next = next.saturating_add(1);
        content.extend_from_slice(&piece);
        Ok(true)
    })?;
    if content.len() as u64 != head.length {
        return Err(damaged("pieces", RecordDamage::Truncated));
    }
    if Sha256::digest(&content).as_slice() != head.sha256 {
        return Err(damaged("pieces", RecordDamage::ChecksumMismatch));
    }
    Ok(Some(Checkpoint {
        head,
        content: content.freeze(),
    }))
}

fn damaged(record: &str, record_damage: RecordDamage) -> StoreError {
    StoreError::Damaged {
        file: STATE_FILE,
        record: record.to_owned(),
        damage: record_damage,
    }
}
