//! On-disk storage of the search index's full segments.
//!
//! The file is created when the first segment is full. It contains only derived data, so it is rebuilt from the leaves
//! if it is corrupt or belongs to another log.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use mintmark_consensus::store::StoreError;
use mintmark_consensus::store::database::{
    ChecksummedDatabase, CommitMode, IndexedTable, NamedTable, PageVerification,
};
use mintmark_consensus::store::record::RecordDamage;
use mintmark_runtime::disk::Disk;
use mintmark_tlog::Hash;

use super::segment::{LeafOffset, OpenSegment, SegmentSummary, decode_bucket};
use super::terms::{SearchTerm, TERM_BUCKETS};

/// Name of the search index in the data directory.
pub const SEARCH_FILE: &str = "search.redb";
const POSTINGS: IndexedTable = IndexedTable::new("postings");
const SUMMARIES: IndexedTable = IndexedTable::new("summaries");
const META: NamedTable = NamedTable::new("meta");
/// Key of the record with the segment size and the hash of the last indexed leaf.
const LAST_INDEXED_LEAF_KEY: &str = "shape";

/// The error returned while the file is closed after a failed write.
const CLOSED: StoreError = StoreError::Closed { file: SEARCH_FILE };

/// Number of bits for the segment number in a postings key.
const SEGMENT_BITS: u32 = 40;

/// Identifies the last leaf in the file. If the log has a different leaf at that index, the file belongs to another
/// log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastIndexedLeaf {
    pub leaves_per_segment: u32,
    /// Hash of the last leaf.
    pub leaf_hash: Hash,
    /// Index of the first leaf in the file. It is omitted while it is 0, so that older releases can read the file.
    pub first_leaf: u64,
}

/// The index file, which is created lazily.
#[derive(Debug, Clone)]
pub struct IndexFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    database: Option<Arc<ChecksummedDatabase>>,
    /// The database handle on which a write failed. A running search may still have it open.
    failed: Option<Weak<ChecksummedDatabase>>,
}

impl IndexFile {
    /// Opens the index in a server's data directory and loads its metadata. This call blocks.
    #[must_use]
    pub fn open(
        disk: Arc<dyn Disk>,
        folder: &Path,
    ) -> (Self, Vec<SegmentSummary>, Option<LastIndexedLeaf>) {
        let path = folder.join(SEARCH_FILE);
        let mut index_store = Self {
            disk,
            path,
            database: None,
            failed: None,
        };
        match index_store.load() {
            Ok((summaries, mark)) => (index_store, summaries, mark),
            Err(error) => {
                tracing::warn!(%error, "cannot read the audit log's search index; rebuilding it");
                index_store.remove_all();
                (index_store, Vec::new(), None)
            }
        }
    }

    fn load(&mut self) -> Result<(Vec<SegmentSummary>, Option<LastIndexedLeaf>), StoreError> {
        let exists = self.disk.exists(&self.path).unwrap_or(false);
        if !exists {
            return Ok((Vec::new(), None));
        }
        let reading = self.database()?.read()?;
        let (mut summaries, mut first_segment) = (Vec::new(), None);
        reading.range(SUMMARIES, 0, u64::MAX, |segment_number, bytes| {
            let place = segment_number.saturating_sub(*first_segment.get_or_insert(segment_number));
            let summary =
                SegmentSummary::decode(&bytes).filter(|_| place == summaries.len() as u64);
            summaries.push(summary.ok_or_else(|| damaged(format!("summaries/{segment_number}")))?);
            Ok(true)
        })?;
        let Some(first_segment) = first_segment else {
            return Ok((summaries, None));
        };
        let mark = reading.get_named(META, LAST_INDEXED_LEAF_KEY)?;
        let mark = mark.and_then(|bytes| LastIndexedLeaf::decode(&bytes));
        let mark = mark.filter(|mark| mark.first_segment() <= first_segment);
        let mut mark = mark.ok_or_else(|| damaged("meta/shape".into()))?;
        // Segments may have been released since the last one was written.
        let start = first_segment.saturating_mul(mark.leaves_per_segment.into());
        mark.first_leaf = mark.first_leaf.max(start);
        Ok((summaries, Some(mark)))
    }

    fn database(&mut self) -> Result<Arc<ChecksummedDatabase>, StoreError> {
        if let Some(database) = &self.database {
            return Ok(Arc::clone(database));
        }
        let opened = ChecksummedDatabase::open(
            &*self.disk,
            &self.path,
            SEARCH_FILE,
            CommitMode::TwoPhase,
            PageVerification::WhenRead,
        )?;
        Ok(Arc::clone(self.database.insert(Arc::new(opened))))
    }

    /// Returns true if a write failed and the file must be reopened.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.failed.is_some() || self.database.as_ref().is_some_and(|one| one.has_failed())
    }

    /// Releases a failed database.
    pub fn close(&mut self) {
        if let Some(database) = self.database.take() {
            self.failed = Some(Arc::downgrade(&database));
        }
    }

    /// Reopens the file after [`Self::close`]. Blocks.
    ///
    /// # Errors
    /// Fails if a search still has the file open, or on a disk error.
    pub fn reopen(&mut self) -> Result<(), StoreError> {
        if self
            .failed
            .as_ref()
            .is_some_and(|one| one.strong_count() > 0)
        {
            return Err(CLOSED);
        }
        self.database()?;
        self.failed = None;
        Ok(())
    }

    /// Moves the open database into a new handle.
    pub fn take(&mut self) -> Self {
        let taken = self.clone();
        (self.database, self.failed) = (None, None);
        taken
    }

    /// Removes the segments before `first_segment`, and returns their space to the file system. This call blocks.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn remove_segments_before(&self, first_segment: u64) -> Result<(), StoreError> {
        let database = self.database.as_ref().ok_or(CLOSED)?;
        database.write(|writing| {
            for bucket in 0..TERM_BUCKETS {
                writing.remove_range(POSTINGS, key(bucket, 0), key(bucket, first_segment))?;
            }
            writing.remove_range(SUMMARIES, 0, first_segment)
        })?;
        database.reclaim_space(&*self.disk)
    }

    pub fn remove_all(&mut self) {
        self.database = None;
        self.failed = None;
        if self.disk.exists(&self.path).unwrap_or(false)
            && let Err(error) = self.disk.remove_file(&self.path)
        {
            tracing::warn!(%error, path = %self.path.display(), "failed to remove the search index");
        }
    }

    /// Stores a full segment. Blocks.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write_segment(
        &mut self,
        segment_number: u64,
        segment: OpenSegment,
        last_indexed_leaf: LastIndexedLeaf,
    ) -> Result<(), StoreError> {
        let summary = segment.summary().encode();
        let rows = segment.encode();
        self.database()?.write(|writing| {
            let rows = rows
                .iter()
                .map(|(bucket, row)| (key(*bucket, segment_number), row.as_slice()));
            writing.put_all(POSTINGS, rows)?;
            writing.put(SUMMARIES, segment_number, &summary)?;
            writing.put_named(META, LAST_INDEXED_LEAF_KEY, &last_indexed_leaf.encode())
        })
    }

    /// Overwrites a stored segment and removes its obsolete postings. This call blocks.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn replace_segment(
        &self,
        segment_number: u64,
        segment: OpenSegment,
    ) -> Result<(), StoreError> {
        let database = self.database.as_ref().ok_or(CLOSED)?;
        let rows: BTreeMap<u16, Vec<u8>> = segment.encode().into_iter().collect();
        database.write(|writing| {
            let rows = (0..TERM_BUCKETS).map(|bucket| {
                let row = rows.get(&bucket).map(Vec::as_slice);
                (key(bucket, segment_number), row.unwrap_or_default())
            });
            writing.put_all(POSTINGS, rows)
        })
    }

    /// Returns the leaves in a full segment that contain the term. This call blocks.
    ///
    /// # Errors
    /// If the disk fails, or the postings are corrupt.
    pub fn leaves_with_term(
        &self,
        segment_number: u64,
        term: SearchTerm,
    ) -> Result<Vec<LeafOffset>, StoreError> {
        let database = self.database.as_ref().ok_or(CLOSED)?;
        let key = key(term.bucket, segment_number);
        let mut found = Vec::new();
        let reading = database.read()?;
        reading.range(POSTINGS, key, key.saturating_add(1), |_, bytes| {
            let postings = decode_bucket(&bytes, term);
            found = postings.ok_or_else(|| damaged(format!("postings/{key}")))?;
            Ok(false)
        })?;
        Ok(found)
    }
}

impl LastIndexedLeaf {
    pub fn first_segment(self) -> u64 {
        self.first_leaf / u64::from(self.leaves_per_segment.max(1))
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.leaves_per_segment.to_be_bytes().to_vec();
        bytes.extend(self.leaf_hash);
        if self.first_leaf > 0 {
            bytes.extend(self.first_leaf.to_be_bytes());
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (leaves_per_segment, rest) = bytes.split_first_chunk::<4>()?;
        let (leaf_hash, first_leaf) = rest.split_first_chunk()?;
        Some(Self {
            leaves_per_segment: u32::from_be_bytes(*leaves_per_segment),
            leaf_hash: *leaf_hash,
            first_leaf: match first_leaf {
                [] => 0,
                bytes => u64::from_be_bytes(bytes.try_into().ok()?),
            },
        })
    }
}

fn key(bucket: u16, segment: u64) -> u64 {
    u64::from(bucket) << SEGMENT_BITS | segment
}

fn damaged(record: String) -> StoreError {
    StoreError::Damaged {
        file: SEARCH_FILE,
        record,
        damage: RecordDamage::UndecodableContent,
    }
}
