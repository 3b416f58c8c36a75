//! A summary of a tree's first leaves, which replaces them once they are stored elsewhere.
//!
//! The edge tiles suffice to continue the tree and its tiles, and to authenticate every full tile of the prefix.

use crate::checked_tiles::{CheckedTiles, TileMismatch, edge_tiles};
use crate::tile::{TILE_HEIGHT, TILE_WIDTH, decode_hashes};
use crate::tree::{Frontier, Hash};

/// The edge tiles of a tree's first leaves. The default is the empty prefix.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TreePrefix {
    tiles: CheckedTiles,
    frontier: Frontier,
}

impl TreePrefix {
    /// Decodes the tiles that [`edge_tiles`] lists for `size`. The caller must authenticate [`root`](Self::root).
    ///
    /// # Errors
    /// If the number of tiles or the width of a tile does not match the size.
    pub fn from_tiles(size: u64, tiles: &[impl AsRef<[u8]>]) -> Result<Self, TileMismatch> {
        if tiles.len() != edge_tiles(size).count() {
            return Err(TileMismatch::EdgeTileAltered);
        }
        let hashes = tiles.iter().map(|tile| decode_hashes(tile.as_ref()));
        let hashes = hashes.map(|tile| tile.unwrap_or_default().to_vec());
        let (tiles, frontier) = CheckedTiles::from_edge(size, hashes.collect())?;
        Ok(Self { tiles, frontier })
    }

    /// Number of leaves.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.frontier.size()
    }

    /// Root hash of the prefix.
    #[must_use]
    pub fn root(&self) -> Hash {
        self.frontier.root()
    }

    /// Returns a frontier to which the following leaves can be appended.
    #[must_use]
    pub fn frontier(&self) -> Frontier {
        self.frontier.clone()
    }

    /// Returns the partial tile of a tile level. It is empty if the level has only full tiles.
    #[must_use]
    pub fn tile(&self, level: u8) -> &[Hash] {
        let height = u32::from(level.saturating_mul(TILE_HEIGHT));
        let nodes = self.size().checked_shr(height).unwrap_or(0);
        self.tiles
            .get(level, nodes / TILE_WIDTH)
            .unwrap_or_default()
    }

    /// Returns a verifier for the full tiles of the prefix.
    #[must_use]
    pub fn checked_tiles(&self) -> CheckedTiles {
        self.tiles.clone()
    }
}
