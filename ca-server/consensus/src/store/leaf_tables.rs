//! The two layouts of audit leaves in their database: one row per leaf, and compressed blocks
//! (docs/design/audit-log.md).
//!
//! Rows store the incomplete last block and all leaves written before format 6. A row takes precedence over the block
//! that covers its index, so the leaves of a corrupt block can be restored incrementally.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;

use super::database::{IndexedTable, PAGE_CONTENT_LEN, RecordReader, RecordWriter};
use super::leaf_blocks::{self, BLOCK_LEAVES};
use super::record::RecordDamage;
use super::{LEAVES_FILE, StoreError};

const ROWS: IndexedTable = IndexedTable::new("leaves");
/// Blocks, split into parts. The key is the block number followed by the part number.
const BLOCKS: IndexedTable = IndexedTable::new("blocks");
const PART_BITS: u32 = 20;

/// The stored leaves of a range.
#[derive(Default)]
pub struct StoredRange {
    /// The first leaf that was not read because the size limit was reached.
    pub until: Option<u64>,
    pub leaves: BTreeMap<u64, Bytes>,
    pub damaged: BTreeMap<u64, StoreError>,
}

impl StoredRange {
    /// Reads block by block, up to `bytes_max`. This call blocks.
    pub fn read(
        reader: &RecordReader,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Self, StoreError> {
        let mut stored = Self::default();
        let (mut next, mut bytes) = (range.start, 0_usize);
        while next < range.end && stored.until.is_none() {
            let end = leaves_of(next / BLOCK_LEAVES).end.min(range.end);
            stored.read_within_block(reader, next..end)?;
            let read = stored.leaves.range(next..).map(|(_, leaf)| leaf.len());
            bytes = read.fold(bytes, usize::saturating_add);
            stored.until = (bytes >= bytes_max).then_some(end);
            next = end;
        }
        Ok(stored)
    }

    fn read_within_block(
        &mut self,
        reader: &RecordReader,
        range: Range<u64>,
    ) -> Result<(), StoreError> {
        reader.range_including_damaged(ROWS, range.start, range.end, |index, leaf| {
            self.insert(index, leaf.map(Bytes::from));
            Ok(true)
        })?;
        if range.clone().all(|index| self.contains(index)) {
            return Ok(());
        }
        let leaves: Vec<Result<Bytes, StoreError>> = match read_block(reader, &range) {
            Ok(leaves) => leaves.into_iter().map(Ok).collect(),
            Err(damage @ StoreError::Damaged { .. }) => {
                range.clone().map(|_| Err(damage.clone())).collect()
            }
            Err(error) => return Err(error),
        };
        self.fill_gaps(range, leaves);
        Ok(())
    }

    fn fill_gaps(&mut self, range: Range<u64>, leaves: Vec<Result<Bytes, StoreError>>) {
        for (index, leaf) in range.zip(leaves) {
            if !self.contains(index) {
                self.insert(index, leaf);
            }
        }
    }

    fn contains(&self, index: u64) -> bool {
        self.leaves.contains_key(&index) || self.damaged.contains_key(&index)
    }

    fn insert(&mut self, index: u64, leaf: Result<Bytes, StoreError>) {
        match leaf {
            Ok(leaf) => drop(self.leaves.insert(index, leaf)),
            Err(damage) => drop(self.damaged.insert(index, damage)),
        }
    }
}

/// Reads a range within a single block. Returns no leaves if the block does not exist.
fn read_block(reader: &RecordReader, range: &Range<u64>) -> Result<Vec<Bytes>, StoreError> {
    let number = range.start / BLOCK_LEAVES;
    let damaged = || StoreError::Damaged {
        file: LEAVES_FILE,
        record: format!("blocks/{number}"),
        damage: RecordDamage::UndecodableContent,
    };
    let mut keys = keys_of(number);
    let mut block = Vec::new();
    reader.range(BLOCKS, keys.start, keys.end, |key, part| {
        // Checksums cannot detect a missing part, so check that the keys are consecutive.
        if keys.next() != Some(key) {
            return Err(damaged());
        }
        block.extend(part);
        Ok(true)
    })?;
    if block.is_empty() {
        return Ok(Vec::new());
    }
    let first = leaves_of(number).start;
    let offset = |index: u64| usize::try_from(index.saturating_sub(first)).unwrap_or(usize::MAX);
    leaf_blocks::decode(&block, offset(range.start)..offset(range.end)).ok_or_else(damaged)
}

/// The encoded blocks of one commit, by number.
#[derive(Default)]
pub struct PackedBlocks(BTreeMap<u64, Vec<u8>>);

impl PackedBlocks {
    /// Encodes each block affected by `changed`, provided that all of its leaves are available. This call blocks.
    pub fn pack(reader: &RecordReader, changed: &BTreeMap<u64, Bytes>) -> Result<Self, StoreError> {
        let numbers: BTreeSet<u64> = changed.keys().map(|index| index / BLOCK_LEAVES).collect();
        let mut packed = Self::default();
        for number in numbers {
            let range = leaves_of(number);
            let mut stored = StoredRange::default();
            if !range.clone().all(|index| changed.contains_key(&index)) {
                stored.read_within_block(reader, range.clone())?;
            }
            let leaf = |index: u64| changed.get(&index).or(stored.leaves.get(&index)).cloned();
            if let Some(leaves) = range.map(leaf).collect::<Option<Vec<Bytes>>>() {
                packed.0.insert(number, leaf_blocks::encode(&leaves));
            }
        }
        Ok(packed)
    }

    /// Writes the blocks, replacing the rows they cover, and writes the remaining leaves in `changed` as rows.
    pub fn write(
        &self,
        writer: &RecordWriter,
        changed: &BTreeMap<u64, Bytes>,
    ) -> Result<(), StoreError> {
        for (number, block) in &self.0 {
            let (rows, keys) = (leaves_of(*number), keys_of(*number));
            writer.remove_range(ROWS, rows.start, rows.end)?;
            writer.remove_range(BLOCKS, keys.start, keys.end)?;
            writer.put_all(BLOCKS, keys.zip(block.chunks(PAGE_CONTENT_LEN)))?;
        }
        let rows = changed.iter().map(|(index, leaf)| (*index, leaf.as_ref()));
        let rows = rows.filter(|(index, _)| !self.0.contains_key(&(index / BLOCK_LEAVES)));
        writer.put_all(ROWS, rows)
    }
}

/// Returns the lowest index in either layout.
pub fn first_stored(reader: &RecordReader) -> Result<Option<u64>, StoreError> {
    let row = reader.first_and_last_index(ROWS)?.map(|(first, _)| first);
    let block = reader.first_and_last_index(BLOCKS)?;
    let block = block.map(|(key, _)| leaves_of(key >> PART_BITS).start);
    Ok(row.into_iter().chain(block).min())
}

/// Removes the rows and whole blocks below `end`.
pub fn remove_below(writer: &RecordWriter, end: u64) -> Result<(), StoreError> {
    writer.remove_range(ROWS, 0, end)?;
    writer.remove_range(BLOCKS, 0, keys_of(end / BLOCK_LEAVES).start)
}

/// Returns the first leaf of the block that contains `index`.
pub fn block_start(index: u64) -> u64 {
    leaves_of(index / BLOCK_LEAVES).start
}

fn leaves_of(block: u64) -> Range<u64> {
    let first = block.saturating_mul(BLOCK_LEAVES);
    first..first.saturating_add(BLOCK_LEAVES)
}

fn keys_of(block: u64) -> Range<u64> {
    block << PART_BITS..block.saturating_add(1) << PART_BITS
}
