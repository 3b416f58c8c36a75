//! The two database layouts for hash tiles (docs/design/audit-log.md).
//!
//! A full tile is slightly larger than two pages, so it occupies four pages when stored as a single record. The compact
//! layout splits it into two one-page records and a short remainder. The remainders are stored in a separate table,
//! where many of them fit on one page.

use mintmark_consensus::store::StoreError;
use mintmark_consensus::store::database::{
    IndexedTable, PAGE_CONTENT_LEN, RecordReader, RecordWriter,
};

use super::HASHES_FILE;

/// Partial tiles, and all tiles written before format 6.
const TILES: IndexedTable = IndexedTable::new("tiles");
const PARTS: [IndexedTable; 3] = [
    IndexedTable::new("tile_starts"),
    IndexedTable::new("tile_middles"),
    IndexedTable::new("tile_ends"),
];
/// 256 hashes of 32 bytes.
const FULL_TILE_LEN: usize = 8192;

pub fn write(
    writer: &RecordWriter,
    key: u64,
    tile: &[u8],
    is_compact: bool,
) -> Result<(), StoreError> {
    if !is_compact || tile.len() != FULL_TILE_LEN {
        return writer.put(TILES, key, tile);
    }
    for (table, part) in PARTS.into_iter().zip(tile.chunks(PAGE_CONTENT_LEN)) {
        writer.put(table, key, part)?;
    }
    writer.remove_range(TILES, key, key.saturating_add(1))
}

/// Removes the tiles with keys in `start..end`.
pub fn remove(writer: &RecordWriter, start: u64, end: u64) -> Result<(), StoreError> {
    for table in PARTS {
        writer.remove_range(table, start, end)?;
    }
    writer.remove_range(TILES, start, end)
}

pub fn read(reader: &RecordReader, key: u64) -> Result<Option<Vec<u8>>, StoreError> {
    let append = |table, tile: &mut Vec<u8>| {
        reader.range(table, key, key.saturating_add(1), |_, bytes| {
            tile.extend(bytes);
            Ok(false)
        })
    };
    let mut tile = Vec::new();
    append(TILES, &mut tile)?;
    if !tile.is_empty() {
        return Ok(Some(tile));
    }
    for table in PARTS {
        append(table, &mut tile)?;
    }
    match tile.len() {
        0 => Ok(None),
        FULL_TILE_LEN => Ok(Some(tile)),
        _ => Err(StoreError::Missing {
            file: HASHES_FILE,
            record: format!("tiles/{key}"),
        }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::path::Path;

    use mintmark_consensus::store::database::{ChecksummedDatabase, CommitMode, PageVerification};
    use mintmark_runtime::testing::disk::SimDisk;

    use super::*;

    #[test]
    fn a_tile_reads_back_in_either_layout_and_a_lost_part_is_noticed() {
        let database = ChecksummedDatabase::open(
            &SimDisk::new(1),
            Path::new("/hashes.redb"),
            HASHES_FILE,
            CommitMode::TwoPhase,
            PageVerification::WhenRead,
        );
        let database = database.unwrap();
        let full: Vec<u8> = (0..=250).cycle().take(FULL_TILE_LEN).collect();
        let stored = |key| read(&database.read().unwrap(), key);
        for (key, is_compact) in [(0, false), (1, true)] {
            assert_eq!(stored(key).unwrap(), None);
            for tile in [&full[..64], &full[..]] {
                let written = database.write(|writer| write(writer, key, tile, is_compact));
                written.unwrap();
                assert_eq!(stored(key).unwrap().as_deref(), Some(tile));
            }
        }
        let removed = database.write(|writer| writer.remove_range(PARTS[1], 0, 2));
        removed.unwrap();
        assert_eq!(stored(0).unwrap(), Some(full));
        assert!(stored(1).is_err());
    }
}
