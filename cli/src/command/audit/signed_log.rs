//! Reads a log from an untrusted source and verifies it against a signed checkpoint.
//!
//! Always: every hash and leaf that comes out of here is the one that the checkpoint vouches for; what is not is named.
//! Tiles are fetched once when they are read in order, and a few ahead.
//!
//! Not here: where they come from (`log_source`).

use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::{StreamExt as _, stream};
use mintmark_consensus::store::erased::stored_hash;
use mintmark_tlog::checked_tiles::{
    CheckedTiles, TileHashReader, TileReadError, TileReader, edge_tiles, tile_containing_node,
};
use mintmark_tlog::checkpoint::OpenCheckpointError;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::proof::{ProofError, ReadError};
use mintmark_tlog::tile::{TILE_WIDTH, TileId, TileLevel};
use mintmark_tlog::{Checkpoint, Hash, consistency_proof, inclusion_proof, verify_consistency};

use super::log_source::{LogSource, missing_file_error};
use crate::failure::{Exit, Failure};

/// Tiles that are fetched at one time.
pub const MAX_CONCURRENT_FETCHES: usize = 8;

/// A log as its last checkpoint says it is.
pub struct SignedLog<'a> {
    source: &'a LogSource,
    pub checkpoint: Checkpoint,
    /// As the log signed it.
    pub note: String,
    /// The leaves that the place has to have, if it has any. Others may be left out.
    pub available_leaves: Range<u64>,
    tiles: CheckedTiles,
}

/// Whether the leaves are wanted, beside their hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeafContents {
    /// Read hashes only.
    Omitted,
    /// Those that the place shows. It may have erased some.
    IfAvailable,
    /// Yes, or the command fails.
    Required,
}

/// Up to 256 leaves in a row.
pub struct TileLeaves<'a> {
    /// Number of the tile.
    pub tile_index: u64,
    /// The hash of each leaf.
    pub hashes: &'a [Hash],
    /// The leaves, where they are shown.
    pub leaves: Option<Vec<Vec<u8>>>,
}

impl TileLeaves<'_> {
    /// The leaves with their places in the log.
    pub fn leaves(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let first = self.tile_index.saturating_mul(TILE_WIDTH);
        let leaves = self.leaves.iter().flatten();
        (first..).zip(leaves.map(Vec::as_slice))
    }
}

/// Something that was altered, or belongs to another log.
pub fn tampered_log_error(description: impl Into<String>) -> Failure {
    Failure::new("MM-3501", Exit::Unhealthy, description).with_next_step(
        "do not rely on it; keep what you got, and ask for the log at another server or copy of it",
    )
}

/// Reads a checkpoint that has to be signed by this key.
pub fn verify_checkpoint(
    note: &str,
    verifier: &NoteVerifier,
    log_location: &str,
) -> Result<Checkpoint, Failure> {
    Checkpoint::open(note, verifier).map_err(|error| {
        let refused = tampered_log_error(format!("the checkpoint of {log_location} does not verify")).with_cause(&error);
        match error {
            OpenCheckpointError::Signature(_) | OpenCheckpointError::OriginMismatch => refused.with_next_step(format!(
                "compare its first line with the name in your key, {}: after a restore a log has a new name and a new key",
                verifier.name()
            )),
            _ => refused,
        }
    })
}

impl<'a> SignedLog<'a> {
    /// Reads the checkpoint and the end of the log.
    pub async fn open(source: &'a LogSource, verifier: &NoteVerifier) -> Result<Self, Failure> {
        let note = source.checkpoint().await?;
        let checkpoint = verify_checkpoint(&note, verifier, &source.display_name())?;
        let mut edge = Vec::new();
        for id in edge_tiles(checkpoint.size) {
            edge.push(source.fetch_hashes(id).await?);
        }
        let tiles =
            CheckedTiles::open(&checkpoint, edge).map_err(|e| tampered_log_error(e.to_string()))?;
        Ok(Self {
            source,
            checkpoint,
            note,
            available_leaves: 0..u64::MAX,
            tiles,
        })
    }

    /// Number of leaves.
    pub fn size(&self) -> u64 {
        self.checkpoint.size
    }

    /// Number of tiles that hold the hashes of leaves.
    pub fn tile_count(&self) -> u64 {
        self.size().div_ceil(TILE_WIDTH)
    }

    /// Whether the place shows leaves, beside their hashes.
    pub async fn has_leaves(&self, tile_index: u64) -> Result<bool, Failure> {
        let leaves = self
            .source
            .leaves(tile_index, self.width(tile_index))
            .await?;
        Ok(leaves.is_some())
    }

    /// The bundle with the leaves of a tile.
    pub fn entry_tile_id(&self, tile_index: u64) -> TileId {
        TileId {
            level: TileLevel::Entries,
            index: tile_index,
            width: self.width(tile_index),
        }
    }

    /// Whether the place says that it has erased some of those.
    pub async fn is_marked_erased(&self, tile_index: u64) -> Result<bool, Failure> {
        self.source
            .is_marked_erased(self.entry_tile_id(tile_index))
            .await
    }

    fn width(&self, tile_index: u64) -> u16 {
        let left = self
            .size()
            .saturating_sub(tile_index.saturating_mul(TILE_WIDTH));
        left.min(TILE_WIDTH) as u16
    }

    /// A tile, checked.
    pub async fn tile(&mut self, level: u8, tile_index: u64) -> Result<&[Hash], Failure> {
        while let Some(id) = self.tiles.next_missing(level, tile_index) {
            let hashes = self.source.fetch_hashes(id).await?;
            self.add(id, hashes)?;
        }
        let tile = self.tiles.get(level, tile_index);
        tile.ok_or_else(|| {
            tampered_log_error(format!(
                "tile {tile_index} of level {level} is beyond the log"
            ))
        })
    }

    fn add(&mut self, id: TileId, hashes: Vec<Hash>) -> Result<(), Failure> {
        let added = self.tiles.add(id, hashes);
        added.map_err(|error| tampered_log_error(error.to_string()))
    }

    /// Reads these tiles of leaf hashes, and the leaves if they are wanted, and shows each to `on_tile`.
    pub async fn read(
        &mut self,
        tile_indexes: impl IntoIterator<Item = u64>,
        leaves: LeafContents,
        mut on_tile: impl FnMut(TileLeaves<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let source = self.source;
        let wanted: Vec<(u64, u16)> = tile_indexes
            .into_iter()
            .map(|n| (n, self.width(n)))
            .collect();
        let fetch = |(tile_index, width)| async move {
            let id = TileId {
                level: TileLevel::Hashes(0),
                index: tile_index,
                width,
            };
            // A partial tile is at the end of the log, which is here.
            let hashes = match u64::from(width) == TILE_WIDTH {
                true => source.fetch_hashes(id).await?,
                false => Vec::new(),
            };
            let leaves = match leaves != LeafContents::Omitted {
                true => {
                    let found = source.leaves(tile_index, width).await?;
                    if found.is_none() && leaves == LeafContents::Required {
                        let level = TileLevel::Entries;
                        let name = TileId { level, ..id }.to_string();
                        return Err(missing_file_error(&source.display_name(), &name));
                    }
                    found
                }
                false => None,
            };
            Ok::<_, Failure>((id, hashes, leaves))
        };
        let mut fetched = stream::iter(wanted)
            .map(fetch)
            .buffered(MAX_CONCURRENT_FETCHES);
        while let Some(next) = fetched.next().await {
            let (id, mut hashes, leaves) = next?;
            while let Some(wanted) = self.tiles.next_missing(0, id.index) {
                let tile = if wanted == id {
                    std::mem::take(&mut hashes)
                } else {
                    self.source.fetch_hashes(wanted).await?
                };
                self.add(wanted, tile)?;
            }
            let hashes = self.tiles.get(0, id.index);
            let hashes =
                hashes.ok_or_else(|| tampered_log_error(format!("{id} is beyond the log")))?;
            let stretch = TileLeaves {
                tile_index: id.index,
                hashes,
                leaves,
            };
            stretch.check(&self.available_leaves)?;
            on_tile(stretch)?;
        }
        Ok(())
    }

    /// Whether the log continues an older checkpoint of it.
    pub async fn check_extends(&self, older: &Checkpoint) -> Result<(), Failure> {
        let (old, new) = (older.size, self.size());
        if old > new {
            // A cache or a copy that nobody renews: nothing in it contradicts what was seen.
            let place = self.source.display_name();
            let what = format!("{place} is behind: it shows {new} leaves, and the log had {old}");
            return Err(Failure::new("MM-3568", Exit::Unavailable, what));
        }
        let proof = self
            .prove(|nodes| consistency_proof(nodes, old, new))
            .await?;
        verify_consistency(old, &older.root, new, &self.checkpoint.root, &proof).map_err(|error| {
            forked(format!(
                "the first {old} leaves of the log are not those that it had before"
            ))
            .with_cause(&error)
        })
    }

    /// The proof that a leaf is in the log.
    pub async fn prove_inclusion(&self, index: u64) -> Result<Vec<Hash>, Failure> {
        let size = self.size();
        self.prove(|nodes| inclusion_proof(nodes, index, size))
            .await
    }

    /// Makes a proof, and fetches the tiles that this takes. They are not checked: the proof is, by whoever uses it.
    async fn prove(
        &self,
        make: impl Fn(&TileHashReader<&FetchedTiles>) -> Result<Vec<Hash>, ProofError>,
    ) -> Result<Vec<Hash>, Failure> {
        let mut fetched = FetchedTiles::default();
        loop {
            let (level, index) = match make(&TileHashReader(&fetched)) {
                Ok(proof) => return Ok(proof),
                Err(ProofError::Read(ReadError::Missing { level, index })) => (level, index),
                Err(error) => return Err(tampered_log_error(error.to_string())),
            };
            let id = tile_containing_node(level, index, self.size());
            let place = id.and_then(|id| match id.level {
                TileLevel::Hashes(level) => Some((id, (level, id.index))),
                TileLevel::Entries => None,
            });
            match place {
                Some((id, place)) if !fetched.0.contains_key(&place) => {
                    fetched.0.insert(place, self.source.fetch_hashes(id).await?);
                }
                _ => {
                    return Err(tampered_log_error(
                        "the tiles are not wide enough for their log",
                    ));
                }
            }
        }
    }
}

impl TileLeaves<'_> {
    fn check(&self, held: &Range<u64>) -> Result<(), Failure> {
        let Some(leaves) = &self.leaves else {
            return Ok(());
        };
        let first = self.tile_index.saturating_mul(TILE_WIDTH);
        for (index, (leaf, hash)) in (first..).zip(leaves.iter().zip(self.hashes)) {
            if held.contains(&index) && stored_hash(leaf) != *hash {
                return Err(tampered_log_error(format!(
                    "leaf {index} is not the one in the log"
                )));
            }
        }
        if leaves.len() != self.hashes.len() {
            let end = first.saturating_add(leaves.len() as u64);
            return Err(tampered_log_error(format!("leaf {end} is missing")));
        }
        Ok(())
    }
}

fn forked(what: String) -> Failure {
    Failure::new("MM-3507", Exit::Unhealthy, what)
}

#[derive(Default)]
struct FetchedTiles(BTreeMap<(u8, u64), Vec<Hash>>);

impl TileReader for &FetchedTiles {
    fn tile(&self, level: u8, tile_index: u64) -> Result<Option<Vec<Hash>>, TileReadError> {
        Ok(self.0.get(&(level, tile_index)).cloned())
    }
}
