//! Paths and encodings of tiles and entry bundles (C2SP tlog-tiles).
//!
//! Each tile has exactly one valid path. A full tile holds 256 hashes, and a partial tile has its width in its path.

use std::fmt;

use thiserror::Error;

use crate::tree::{HASH_LENGTH, Hash};

/// Number of hashes (or entries) in a full tile.
pub const TILE_WIDTH: u64 = 256;

/// Number of tree levels spanned by one tile level. Equal to log2 of [`TILE_WIDTH`].
pub const TILE_HEIGHT: u8 = 8;

/// Highest tile level of a tree with 2^64 leaves.
pub const LEVEL_MAX: u8 = 7;

/// The contents of a tile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TileLevel {
    /// Hashes of the nodes at tree level `8 * level`.
    Hashes(u8),
    /// The entries themselves.
    Entries,
}

/// Identifies a full or partial tile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TileId {
    /// The tile's level, or a marker for an entry bundle.
    pub level: TileLevel,
    /// Position in its level.
    pub index: u64,
    /// Number of hashes or entries in the tile, from 1 to 256.
    pub width: u16,
}

/// The string is not a valid tile path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("invalid tile path")]
pub struct TilePathError;

/// An error encoding or decoding an entry bundle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum EntryBundleError {
    /// An entry is too long for its 16-bit length prefix.
    #[error("entry {0} is longer than 65535 bytes")]
    EntryTooLong(usize),
    /// The bundle ends inside an entry.
    #[error("the bundle is truncated in entry {0}")]
    Truncated(usize),
    /// More entries than a tile holds.
    #[error("more than 256 entries in one bundle")]
    TooManyEntries,
}

impl fmt::Display for TileId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.level {
            TileLevel::Hashes(level) => write!(f, "tile/{level}/")?,
            TileLevel::Entries => f.write_str("tile/entries/")?,
        }
        // The index is split into groups of three digits. Every group except the last is prefixed with an x.
        let mut groups = Vec::new();
        let mut rest = self.index;
        loop {
            groups.push(rest % 1000);
            rest /= 1000;
            if rest == 0 {
                break;
            }
        }
        for (position, group) in groups.iter().enumerate().rev() {
            if position > 0 {
                write!(f, "x{group:03}/")?;
            } else {
                write!(f, "{group:03}")?;
            }
        }
        if u64::from(self.width) < TILE_WIDTH {
            write!(f, ".p/{}", self.width)
        } else {
            Ok(())
        }
    }
}

impl std::str::FromStr for TileId {
    type Err = TilePathError;

    fn from_str(path: &str) -> Result<Self, Self::Err> {
        let rest = path.strip_prefix("tile/").ok_or(TilePathError)?;
        let (level, rest) = rest.split_once('/').ok_or(TilePathError)?;
        let level = match level {
            "entries" => TileLevel::Entries,
            digits => TileLevel::Hashes(
                decimal(digits)
                    .and_then(|n| u8::try_from(n).ok())
                    .ok_or(TilePathError)?,
            ),
        };
        let (index_text, width) = match rest.split_once(".p/") {
            None => (rest, TILE_WIDTH as u16),
            Some((index, width)) => {
                let width = decimal(width).and_then(|n| u16::try_from(n).ok());
                (index, width.ok_or(TilePathError)?)
            }
        };
        let mut index = 0u64;
        for group in index_text.split('/') {
            let digits = group.strip_prefix('x').unwrap_or(group);
            if digits.len() != 3 || !digits.bytes().all(|b| b.is_ascii_digit()) {
                return Err(TilePathError);
            }
            let value = digits.parse::<u64>().map_err(|_| TilePathError)?;
            index = index.checked_mul(1000).ok_or(TilePathError)?;
            index = index.checked_add(value).ok_or(TilePathError)?;
        }
        let tile = Self {
            level,
            index,
            width,
        };
        // Re-encode to reject non-canonical paths: leading zero groups, a missing or extra x, or an explicit width of
        // 256.
        let level_known = !matches!(level, TileLevel::Hashes(n) if n > LEVEL_MAX);
        let canonical = level_known && (1..=256).contains(&width) && tile.to_string() == path;
        if canonical {
            Ok(tile)
        } else {
            Err(TilePathError)
        }
    }
}

fn decimal(text: &str) -> Option<u64> {
    text.bytes()
        .all(|b| b.is_ascii_digit())
        .then(|| text.parse().ok())
        .flatten()
}

impl TileId {
    /// Returns the nodes that this tile holds, as (tree level, first index, count). An entry bundle holds the leaves
    /// with those indexes.
    #[must_use]
    pub fn node_range(&self) -> (u8, u64, u16) {
        let level = match self.level {
            TileLevel::Hashes(level) => level.saturating_mul(TILE_HEIGHT),
            TileLevel::Entries => 0,
        };
        (level, self.index.saturating_mul(TILE_WIDTH), self.width)
    }
}

/// Returns the tiles to publish when the tree grows from `old_size` to `new_size` leaves. Entry bundles come first,
/// then hash tiles from the lowest level up.
pub fn tiles_added(old_size: u64, new_size: u64) -> impl Iterator<Item = TileId> {
    let entries = level_tiles(TileLevel::Entries, old_size, new_size);
    let hashes = (0..=LEVEL_MAX).flat_map(move |level| {
        let shift = u32::from(level) * u32::from(TILE_HEIGHT);
        level_tiles(
            TileLevel::Hashes(level),
            old_size >> shift,
            new_size >> shift,
        )
    });
    entries.chain(hashes)
}

/// Returns the tiles added to a level when its node count grows from `before` to `nodes`.
fn level_tiles(level: TileLevel, before: u64, nodes: u64) -> impl Iterator<Item = TileId> {
    let full = (before / TILE_WIDTH..nodes / TILE_WIDTH).map(move |index| TileId {
        level,
        index,
        width: TILE_WIDTH as u16,
    });
    let width = nodes % TILE_WIDTH;
    let partial = (width > 0 && nodes > before).then_some(TileId {
        level,
        index: nodes / TILE_WIDTH,
        width: width as u16,
    });
    full.chain(partial)
}

/// Encodes a hash tile.
#[must_use]
pub fn encode_hashes(hashes: &[Hash]) -> Vec<u8> {
    hashes.as_flattened().to_vec()
}

/// Decodes a hash tile. Returns `None` unless it consists of 1 to 256 whole hashes.
#[must_use]
pub fn decode_hashes(bytes: &[u8]) -> Option<&[Hash]> {
    let (hashes, rest) = bytes.as_chunks::<HASH_LENGTH>();
    let fits = rest.is_empty() && (1..=TILE_WIDTH as usize).contains(&hashes.len());
    fits.then_some(hashes)
}

/// Encodes an entry bundle, in which each entry has a 16-bit big-endian length prefix.
///
/// # Errors
/// If an entry is too long or there are more than 256.
pub fn encode_bundle<E: AsRef<[u8]>>(entries: &[E]) -> Result<Vec<u8>, EntryBundleError> {
    if entries.len() > TILE_WIDTH as usize {
        return Err(EntryBundleError::TooManyEntries);
    }
    let mut out = Vec::new();
    for (position, entry) in entries.iter().enumerate() {
        let entry = entry.as_ref();
        let length =
            u16::try_from(entry.len()).map_err(|_| EntryBundleError::EntryTooLong(position))?;
        out.extend_from_slice(&length.to_be_bytes());
        out.extend_from_slice(entry);
    }
    Ok(out)
}

/// Decodes an entry bundle.
///
/// # Errors
/// If the bundle is truncated or contains more than 256 entries.
pub fn decode_bundle(bytes: &[u8]) -> Result<Vec<&[u8]>, EntryBundleError> {
    let mut entries = Vec::new();
    let mut rest = bytes;
    while !rest.is_empty() {
        if entries.len() == TILE_WIDTH as usize {
            return Err(EntryBundleError::TooManyEntries);
        }
        let truncated = EntryBundleError::Truncated(entries.len());
        let (length, tail) = rest.split_first_chunk::<2>().ok_or(truncated)?;
        let length = usize::from(u16::from_be_bytes(*length));
        let (entry, tail) = tail.split_at_checked(length).ok_or(truncated)?;
        entries.push(entry);
        rest = tail;
    }
    Ok(entries)
}
