//! Verified access to a tree that is read from its tiles.
//!
//! [`CheckedTiles`] returns only hashes that are authenticated by the checkpoint, so the tiles may come from an
//! untrusted source. It tells the caller which tile to fetch next, requesting parents before children.

use std::collections::BTreeMap;
use std::error::Error as StdError;

use thiserror::Error;

use crate::checkpoint::Checkpoint;
use crate::proof::{HashReader, ReadError};
use crate::tile::{LEVEL_MAX, TILE_HEIGHT, TILE_WIDTH, TileId, TileLevel};
use crate::tree::{Frontier, Hash, node_hash};

/// Reads hash tiles.
pub trait TileReader {
    /// Returns the tile at this level and index with all of its known hashes, or `None` if it does not exist.
    ///
    /// # Errors
    /// If the tile cannot be read.
    fn tile(&self, level: u8, tile_index: u64) -> Result<Option<Vec<Hash>>, TileReadError>;
}

/// The error type of a [`TileReader`].
pub type TileReadError = Box<dyn StdError + Send + Sync>;

/// Reads tree nodes from tiles, computing those that lie between tile levels.
#[derive(Debug)]
pub struct TileHashReader<R>(pub R);

/// Returns the location of the stored hashes from which a node is computed, as (tile level, first index, count).
fn hashes_of_node(level: u8, index: u64) -> Option<(u8, u64, u64)> {
    let tiles = (level / TILE_HEIGHT).min(LEVEL_MAX);
    let above = level.saturating_sub(tiles.saturating_mul(TILE_HEIGHT));
    let count = 1_u64.checked_shl(above.into())?;
    Some((tiles, index.checked_mul(count)?, count))
}

/// Returns the tile that contains a node, or the hashes needed to compute it, in a tree of `tree_size` leaves.
#[must_use]
pub fn tile_containing_node(level: u8, index: u64, tree_size: u64) -> Option<TileId> {
    let (level, first, _) = hashes_of_node(level, index)?;
    let index = first / TILE_WIDTH;
    let nodes = tree_size >> (u32::from(level) * u32::from(TILE_HEIGHT));
    let width = nodes.checked_sub(index.checked_mul(TILE_WIDTH)?)?;
    (width > 0).then_some(TileId {
        level: TileLevel::Hashes(level),
        index,
        width: width.min(TILE_WIDTH) as u16,
    })
}

impl<R: TileReader> HashReader for TileHashReader<R> {
    fn node(&self, level: u8, index: u64) -> Result<Hash, ReadError> {
        let absent = || ReadError::Missing { level, index };
        let (tiles, first, count) = hashes_of_node(level, index).ok_or_else(absent)?;
        let tile = self.0.tile(tiles, first / TILE_WIDTH);
        let tile = tile.map_err(|source| ReadError::Failed {
            level,
            index,
            source,
        })?;
        let offset = first % TILE_WIDTH;
        let part = tile.as_deref().and_then(|tile| {
            let end = offset.checked_add(count)?;
            tile.get(usize::try_from(offset).ok()?..usize::try_from(end).ok()?)
        });
        part.and_then(subtree_root).ok_or_else(absent)
    }
}

/// Computes the root of a run of adjacent nodes. The number of nodes must be a power of two.
fn subtree_root(nodes: &[Hash]) -> Option<Hash> {
    let mut level = nodes.to_vec();
    while level.len() > 1 {
        let (pairs, _) = level.as_chunks::<2>();
        level = pairs
            .iter()
            .map(|[left, right]| node_hash(left, right))
            .collect();
    }
    level.first().copied()
}

/// A tile that does not belong to the tree.
#[derive(Debug, Error)]
pub enum TileMismatch {
    /// The tile was altered, belongs to another log or has the wrong width.
    #[error("{0} does not match the checkpoint")]
    Altered(TileId),
    /// A tile on the right edge was altered. This is detected only through the root hash, so the specific tile is
    /// unknown.
    #[error("the last tiles of the log do not match the checkpoint's root hash")]
    EdgeTileAltered,
}

/// Tiles that have been verified against a checkpoint. The most recent full tile of each level is cached, which makes
/// sequential reads efficient.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CheckedTiles {
    size: u64,
    edge: Tiles,
    inner: Tiles,
}

/// One tile per level, with its index.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Tiles(BTreeMap<u8, (u64, Vec<Hash>)>);

impl Tiles {
    fn get(&self, level: u8, tile_index: u64) -> Option<&[Hash]> {
        let (kept, hashes) = self.0.get(&level)?;
        (*kept == tile_index).then_some(hashes.as_slice())
    }
}

impl TileReader for &Tiles {
    fn tile(&self, level: u8, tile_index: u64) -> Result<Option<Vec<Hash>>, TileReadError> {
        Ok(self.get(level, tile_index).map(<[Hash]>::to_vec))
    }
}

/// Returns the partial tiles of a tree, lowest level first. All other tiles descend from them.
pub fn edge_tiles(size: u64) -> impl Iterator<Item = TileId> {
    (0..=LEVEL_MAX).filter_map(move |level| {
        let nodes = size >> (u32::from(level) * u32::from(TILE_HEIGHT));
        let width = nodes % TILE_WIDTH;
        (width > 0).then_some(TileId {
            level: TileLevel::Hashes(level),
            index: nodes / TILE_WIDTH,
            width: width as u16,
        })
    })
}

impl CheckedTiles {
    /// Verifies the edge tiles, which must be given in the order of [`edge_tiles`].
    ///
    /// # Errors
    /// Fails if the tiles do not hash to the checkpoint's root.
    pub fn open(
        checkpoint: &Checkpoint,
        edge_tile_hashes: Vec<Vec<Hash>>,
    ) -> Result<Self, TileMismatch> {
        let (tiles, frontier) = Self::from_edge(checkpoint.size, edge_tile_hashes)?;
        match frontier.root() == checkpoint.root {
            true => Ok(tiles),
            false => Err(TileMismatch::EdgeTileAltered),
        }
    }

    /// Returns the tree that these edge tiles describe. The caller must authenticate the frontier's root.
    pub(crate) fn from_edge(
        size: u64,
        edge_tile_hashes: Vec<Vec<Hash>>,
    ) -> Result<(Self, Frontier), TileMismatch> {
        let mut tiles = Tiles::default();
        let mut given = edge_tile_hashes.into_iter();
        for id in edge_tiles(size) {
            let hashes = given.next().filter(|it| it.len() == usize::from(id.width));
            let hashes = hashes.ok_or(TileMismatch::Altered(id))?;
            if let TileLevel::Hashes(level) = id.level {
                tiles.0.insert(level, (id.index, hashes));
            }
        }
        let reader = TileHashReader(&tiles);
        let frontier = Frontier::from_nodes(size, |level, index| reader.node(level, index).ok());
        let tiles = Self {
            size,
            edge: tiles,
            inner: Tiles::default(),
        };
        Ok((tiles, frontier.ok_or(TileMismatch::EdgeTileAltered)?))
    }

    /// Number of leaves of the tree.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns a tile if it has been verified and is still cached.
    #[must_use]
    pub fn get(&self, level: u8, tile_index: u64) -> Option<&[Hash]> {
        let edge = self.edge.get(level, tile_index);
        edge.or_else(|| self.inner.get(level, tile_index))
    }

    /// Returns the next tile to [`add`](Self::add) on the path to the given tile, or `None` if the given tile is
    /// already present or is not in the tree.
    #[must_use]
    pub fn next_missing(&self, level: u8, tile_index: u64) -> Option<TileId> {
        let (mut level, mut tile_index) = (level, tile_index);
        let mut missing = None;
        while self.get(level, tile_index).is_none() {
            missing = Some(TileId {
                level: TileLevel::Hashes(level),
                index: tile_index,
                width: TILE_WIDTH as u16,
            });
            if level >= LEVEL_MAX {
                return None;
            }
            (level, tile_index) = (level.saturating_add(1), tile_index / TILE_WIDTH);
        }
        missing.filter(|id| self.expected(*id).is_some())
    }

    /// Verifies and adds a full tile whose parent is present.
    ///
    /// # Errors
    /// If the tile does not match the hash in its parent.
    pub fn add(&mut self, id: TileId, hashes: Vec<Hash>) -> Result<(), TileMismatch> {
        let root = subtree_root(&hashes).filter(|_| hashes.len() as u64 == TILE_WIDTH);
        match id.level {
            TileLevel::Hashes(level) if root.is_some() && root == self.expected(id) => {
                self.inner.0.insert(level, (id.index, hashes));
                Ok(())
            }
            _ => Err(TileMismatch::Altered(id)),
        }
    }

    /// Returns the hash that the parent tile records for a full tile.
    fn expected(&self, id: TileId) -> Option<Hash> {
        let TileLevel::Hashes(level) = id.level else {
            return None;
        };
        let above = self.get(level.checked_add(1)?, id.index / TILE_WIDTH)?;
        let place = usize::try_from(id.index % TILE_WIDTH).ok()?;
        above.get(place).copied()
    }
}
