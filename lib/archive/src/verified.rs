//! Reads tiles from an archive, and verifies them against a trusted tree.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mintmark_records::erased::stored_hash;
use mintmark_tlog::checked_tiles::{CheckedTiles, tile_containing_node};
use mintmark_tlog::tile::{
    LEVEL_MAX, TILE_HEIGHT, TILE_WIDTH, TileId, TileLevel, decode_bundle, decode_hashes,
};
use mintmark_tlog::{Hash, leaf_hash};
use tokio::sync::Mutex;

use crate::layout::{ERASED_SUFFIX, tile_end, tile_path};
use crate::{ArchiveError, ArchivePart, ObjectStore};

/// Calls may run concurrently. Reading in order takes about one request per call.
#[derive(Debug)]
pub struct VerifiedTiles {
    store: Arc<dyn ObjectStore>,
    parts: Vec<ArchivePart>,
    size: u64,
    erased_end: u64,
    tree: Mutex<CheckedTiles>,
}

impl VerifiedTiles {
    #[must_use]
    pub fn new(store: Arc<dyn ObjectStore>, parts: Vec<ArchivePart>, tree: CheckedTiles) -> Self {
        Self {
            store,
            parts,
            size: tree.size(),
            erased_end: u64::MAX,
            tree: Mutex::new(tree),
        }
    }

    /// Rejects placeholders in bundles that end after leaf `end`. A placeholder matches the tree, so an attacker with
    /// write access to the archive could otherwise hide any event behind one.
    #[must_use]
    pub fn erased_only_before(mut self, end: u64) -> Self {
        self.erased_end = end;
        self
    }

    /// Returns the number of leaves in the tree.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns all of the tree's hashes in a tile.
    ///
    /// # Errors
    /// If the store fails, or this tile or one of its ancestors is missing or altered.
    pub fn hash_tile(
        &self,
        level: u8,
        index: u64,
    ) -> BoxFuture<'_, Result<Vec<Hash>, ArchiveError>> {
        Box::pin(async move {
            let tile = self.locate(level, index)?;
            if let Some(known) = self.tree.lock().await.get(level, index) {
                return Ok(known.to_vec());
            }
            let (path, hashes) = self.fetch_hashes(tile).await?;
            self.verify(level, index, hashes.clone(), path).await?;
            Ok(hashes)
        })
    }

    /// Returns all of the tree's leaves in an entry bundle.
    ///
    /// # Errors
    /// If the store fails, or the bundle or one of its ancestors is missing or altered.
    pub fn bundle(&self, index: u64) -> BoxFuture<'_, Result<Vec<Bytes>, ArchiveError>> {
        Box::pin(async move {
            let tile = TileId {
                level: TileLevel::Entries,
                ..self.locate(0, index)?
            };
            let mut path = tile_path(&self.parts, tile);
            let mut content = self.store.get(&path).await?;
            let mut hash: fn(&[u8]) -> Hash = leaf_hash;
            if content.is_none() && tile_end(tile) <= self.erased_end {
                let erased = format!("{path}{ERASED_SUFFIX}");
                content = self.store.get(&erased).await?;
                if content.is_some() {
                    path = erased;
                    hash = stored_hash;
                }
            }
            let Some(content) = content else {
                return Err(ArchiveError::Missing { path });
            };
            let leaves = decode_bundle(&content).unwrap_or_default();
            let hashes = leaves.iter().copied().map(hash).collect();
            self.verify(0, index, hashes, path).await?;
            Ok(leaves.iter().map(|leaf| content.slice_ref(leaf)).collect())
        })
    }

    /// Verifies the stored object of a tile, even if its hashes are cached.
    ///
    /// # Errors
    /// As for [`Self::hash_tile`].
    pub fn check(&self, tile: TileId) -> BoxFuture<'_, Result<(), ArchiveError>> {
        Box::pin(async move {
            let TileLevel::Hashes(level) = tile.level else {
                return self.bundle(tile.index).await.map(drop);
            };
            let (path, hashes) = self.fetch_hashes(self.locate(level, tile.index)?).await?;
            self.verify(level, tile.index, hashes, path).await
        })
    }

    fn locate(&self, level: u8, index: u64) -> Result<TileId, ArchiveError> {
        let first = index.checked_mul(TILE_WIDTH).filter(|_| level <= LEVEL_MAX);
        let tile =
            first.and_then(|first| tile_containing_node(level * TILE_HEIGHT, first, self.size));
        tile.ok_or_else(|| {
            ArchiveError::NoLog(format!(
                "the archived log has no tile {index} at level {level}"
            ))
        })
    }

    async fn fetch_hashes(&self, tile: TileId) -> Result<(String, Vec<Hash>), ArchiveError> {
        let path = tile_path(&self.parts, tile);
        match self.store.get(&path).await? {
            Some(content) => Ok((path, decode_hashes(&content).unwrap_or_default().to_vec())),
            None => Err(ArchiveError::Missing { path }),
        }
    }

    /// Verifies the hashes of a tile, which were derived from the object at `path`.
    async fn verify(
        &self,
        level: u8,
        index: u64,
        hashes: Vec<Hash>,
        path: String,
    ) -> Result<(), ArchiveError> {
        // The lock is held while ancestors are fetched, so that concurrent calls share those requests.
        let mut tree = self.tree.lock().await;
        while let Some(tile) = tree.next_missing(level, index) {
            if tile.level == TileLevel::Hashes(level) {
                return tree
                    .add(tile, hashes)
                    .map_err(|_| ArchiveError::Altered { path });
            }
            let (path, ancestor) = self.fetch_hashes(tile).await?;
            tree.add(tile, ancestor)
                .map_err(|_| ArchiveError::Altered { path })?;
        }
        match tree.get(level, index) == Some(hashes.as_slice()) {
            true => Ok(()),
            false => Err(ArchiveError::Altered { path }),
        }
    }
}
