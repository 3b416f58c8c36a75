//! Reads a log from an untrusted source (`log_source`) and verifies it against a signed checkpoint.
//!
//! Every returned hash and leaf is authenticated against the checkpoint. If authentication fails, the error identifies
//! the offending hash or leaf. Sequential reads fetch each tile once and prefetch a few tiles ahead.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use futures_util::{StreamExt as _, stream};
use mintmark_archive::layout::log_name;
use mintmark_client::BoxFuture;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::LogInfo;
use mintmark_records::erased::stored_hash;
use mintmark_tlog::checked_tiles::{
    CheckedTiles, TileHashReader, TileReadError, TileReader, edge_tiles, tile_containing_node,
};
use mintmark_tlog::checkpoint::OpenCheckpointError;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::proof::{ProofError, ReadError};
use mintmark_tlog::tile::{TILE_WIDTH, TileId, TileLevel};
use mintmark_tlog::{Checkpoint, Hash, consistency_proof, inclusion_proof, verify_consistency};

use crate::dropped::{dropped_error, is_absent};
use crate::gaps::LostEvents;
use crate::log_source::{LogSource, missing_file_error};

mod gaps;
mod losses;

pub(crate) const MAX_CONCURRENT_FETCHES: usize = 8;

/// A log as of its latest checkpoint.
pub(crate) struct SignedLog<'a> {
    source: &'a LogSource,
    pub checkpoint: Checkpoint,
    /// The checkpoint as a signed note.
    pub note: String,
    /// The range of leaves that the source must serve if it serves leaves at all. Leaves outside this range may be
    /// omitted.
    pub available_leaves: Range<u64>,
    /// The tiles of leaf hashes that are known to have been dropped. Reads skip them.
    pub dropped_tiles: Range<u64>,
    /// The boundary in the latest `audit.drop` event, once a gap has required it.
    pub verified_boundary: Option<u64>,
    /// A server's description of its log. Empty for other sources.
    pub info: LogInfo,
    /// Reads skip these events if they are unreadable, and add them to `skipped_tiles`.
    pub accepted_losses: Vec<LostEvents>,
    pub skipped_tiles: BTreeSet<u64>,
    tiles: CheckedTiles,
}

/// Whether to read leaves as well as their hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeafContents {
    /// Read hashes only.
    Omitted,
    /// Read the leaves that the source provides. Some may have been erased.
    IfAvailable,
    /// Fail if the leaves are unavailable.
    Required,
}

/// Up to 256 consecutive leaves.
pub(crate) struct TileLeaves<'a> {
    pub tile_index: u64,
    /// The hash of each leaf.
    pub hashes: &'a [Hash],
    /// The leaves, if the source provides them.
    pub leaves: Option<Vec<Vec<u8>>>,
}

impl TileLeaves<'_> {
    /// Iterates over the leaves with their indexes in the log.
    pub fn leaves(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let first = self.tile_index.saturating_mul(TILE_WIDTH);
        let leaves = self.leaves.iter().flatten();
        (first..).zip(leaves.map(Vec::as_slice))
    }
}

/// The error for data that was altered or belongs to another log.
pub fn tampered_log_error(description: impl Into<String>) -> Failure {
    Failure::new(code::LOG_INVALID, description).with_next_step(
        "do not rely on this log; keep the data that you received, and fetch the log from another server or copy",
    )
}

/// Parses a checkpoint and verifies its signature.
pub(crate) fn verify_checkpoint(
    note: &str,
    verifier: &NoteVerifier,
    log_location: &str,
) -> Result<Checkpoint, Failure> {
    Checkpoint::open(note, verifier).map_err(|error| {
        let refused = tampered_log_error(format!("the checkpoint of {log_location} does not verify")).with_cause(&error);
        match error {
            OpenCheckpointError::Signature(_) | OpenCheckpointError::OriginMismatch => refused.with_next_step(format!(
                "compare its first line with the name in your key, {}: after a restore, the log has a new name \
                 and a new key",
                verifier.name()
            )),
            _ => refused,
        }
    })
}

impl<'a> SignedLog<'a> {
    /// Fetches and verifies the checkpoint and the tiles on the right edge of the tree.
    pub async fn open(source: &'a LogSource, verifier: &NoteVerifier) -> Result<Self, Failure> {
        let note = source.checkpoint().await?;
        let checkpoint = verify_checkpoint(&note, verifier, &source.display_name())?;
        let mut edge = Vec::new();
        for id in edge_tiles(checkpoint.size) {
            edge.push(source.fetch_hashes(id).await?);
        }
        let tiles =
            CheckedTiles::open(&checkpoint, edge).map_err(|e| tampered_log_error(e.to_string()))?;
        let mut log = Self {
            source,
            checkpoint,
            note,
            available_leaves: 0..u64::MAX,
            dropped_tiles: 0..0,
            verified_boundary: None,
            info: LogInfo::default(),
            accepted_losses: Vec::new(),
            skipped_tiles: BTreeSet::new(),
            tiles,
        };
        log.fetch_boundaries().await?;
        Ok(log)
    }

    /// Returns the number of leaves.
    pub fn size(&self) -> u64 {
        self.checkpoint.size
    }

    /// Returns true for a copy or an archive of a later epoch. Only servers know which periods were lost, and where the
    /// clock was reset.
    pub fn has_unknown_restores(&self) -> bool {
        let epoch = log_name(&self.checkpoint.origin).split('-').next();
        !matches!(self.source, LogSource::Server(..)) && epoch != Some("1")
    }

    /// Returns the number of tiles of leaf hashes.
    pub fn tile_count(&self) -> u64 {
        self.size().div_ceil(TILE_WIDTH)
    }

    /// Returns true if the source provides this tile's leaves as well as their hashes.
    pub async fn has_leaves(&self, tile_index: u64) -> Result<bool, Failure> {
        let leaves = self
            .source
            .leaves(tile_index, self.width(tile_index))
            .await?;
        Ok(leaves.is_some())
    }

    /// Returns the ID of the bundle that holds a tile's leaves.
    pub fn entry_tile_id(&self, tile_index: u64) -> TileId {
        TileId {
            level: TileLevel::Entries,
            index: tile_index,
            width: self.width(tile_index),
        }
    }

    /// Returns true if the source marks some of this tile's leaves as erased.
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

    /// Fetches and verifies a tile.
    pub async fn tile(&mut self, level: u8, tile_index: u64) -> Result<&[Hash], Failure> {
        while let Some(id) = self.tiles.next_missing(level, tile_index) {
            let hashes = self.source.fetch_hashes(id).await?;
            self.add(id, hashes)?;
        }
        let tile = self.tiles.get(level, tile_index);
        tile.ok_or_else(|| {
            tampered_log_error(format!(
                "tile {tile_index} of level {level} is beyond the end of the log"
            ))
        })
    }

    fn add(&mut self, id: TileId, hashes: Vec<Hash>) -> Result<(), Failure> {
        let added = self.tiles.add(id, hashes);
        added.map_err(|error| tampered_log_error(error.to_string()))
    }

    /// Reads tiles of leaf hashes, and their leaves if requested, and calls `on_tile` for each that is neither dropped
    /// nor an accepted loss.
    pub async fn read(
        &mut self,
        tile_indexes: impl IntoIterator<Item = u64>,
        leaves: LeafContents,
        mut on_tile: impl FnMut(TileLeaves<'_>) -> Result<(), Failure> + Send,
    ) -> Result<(), Failure> {
        let wanted: Vec<(u64, u16)> = tile_indexes
            .into_iter()
            .map(|n| (n, self.width(n)))
            .collect();
        self.read_around_gaps(wanted, leaves, &mut on_tile).await
    }

    fn read_around_gaps<'b>(
        &'b mut self,
        mut wanted: Vec<(u64, u16)>,
        leaves: LeafContents,
        on_tile: &'b mut (dyn FnMut(TileLeaves<'_>) -> Result<(), Failure> + Send),
    ) -> BoxFuture<'b, Result<(), Failure>> {
        Box::pin(async move {
            loop {
                wanted.retain(|(index, _)| !self.dropped_tiles.contains(index));
                let mut done = 0_usize;
                let mut count = |tile: TileLeaves<'_>| on_tile(tile).map(|()| done += 1);
                let failure = match self.read_tiles(wanted.clone(), leaves, &mut count).await {
                    Err(failure) if is_absent(&failure) || self.is_damage(&failure) => failure,
                    read => return read,
                };
                wanted.drain(..done);
                let Some(&(failed, _)) = wanted.first() else {
                    return Err(failure);
                };
                if !self.is_known_loss(failed)
                    && is_absent(&failure)
                    && self.accept_gap(failed).await?
                {
                    continue;
                }
                self.find_loss_record(failed).await?;
                if !self.is_known_loss(failed) {
                    return Err(failure);
                }
                self.skipped_tiles.insert(failed);
                wanted.remove(0);
            }
        })
    }

    /// Takes the index and width of each tile. It is not generic, so that it is compiled once.
    async fn read_tiles(
        &mut self,
        wanted: Vec<(u64, u16)>,
        leaves: LeafContents,
        on_tile: &mut (dyn FnMut(TileLeaves<'_>) -> Result<(), Failure> + Send),
    ) -> Result<(), Failure> {
        let source = self.source;
        let fetch = |(tile_index, width)| async move {
            let id = TileId {
                level: TileLevel::Hashes(0),
                index: tile_index,
                width,
            };
            // A partial tile is on the right edge of the tree, which is already loaded.
            let hashes = if u64::from(width) == TILE_WIDTH {
                source.fetch_hashes(id).await?
            } else {
                Vec::new()
            };
            let leaves = if leaves != LeafContents::Omitted {
                let found = source.leaves(tile_index, width).await?;
                // Unlike a copy, an archive always has the events.
                let is_required =
                    leaves == LeafContents::Required || matches!(source, LogSource::Archive(..));
                if found.is_none() && is_required {
                    let level = TileLevel::Entries;
                    let name = TileId { level, ..id }.to_string();
                    return Err(missing_file_error(source, &name));
                }
                found
            } else {
                None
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
            let hashes = hashes
                .ok_or_else(|| tampered_log_error(format!("{id} is beyond the end of the log")))?;
            let tile = TileLeaves {
                tile_index: id.index,
                hashes,
                leaves,
            };
            tile.check(&self.available_leaves)?;
            on_tile(tile)?;
        }
        Ok(())
    }

    /// Verifies that the log is consistent with an older checkpoint.
    pub async fn check_extends(&mut self, older: &Checkpoint) -> Result<(), Failure> {
        let (old, new) = (older.size, self.size());
        if old > new {
            // Probably a stale cache or copy. It does not contradict the older checkpoint.
            let place = self.source.display_name();
            let what =
                format!("{place} is behind: it has {new} events, but the log previously had {old}");
            return Err(Failure::new(code::LOG_OUTDATED, what));
        }
        let proof = self.prove(|nodes| consistency_proof(nodes, old, new)).await;
        if proof.as_ref().is_err_and(is_absent)
            && self.accept_gap(old.saturating_sub(1) / TILE_WIDTH).await?
        {
            let what = format!(
                "cannot verify that the log extends the earlier checkpoint of {old} events"
            );
            return Err(dropped_error(what, self.first_available()).with_next_step(
                "keep that checkpoint or copy, and start again with a new file or directory; from then on, run the \
                 command at least once per --audit-keep-local period",
            ));
        }
        let proof = proof?;
        verify_consistency(old, &older.root, new, &self.checkpoint.root, &proof).map_err(|error| {
            forked(format!("the first {old} events of the log have changed")).with_cause(&error)
        })
    }

    pub async fn prove_inclusion(&self, index: u64) -> Result<Vec<Hash>, Failure> {
        let size = self.size();
        self.prove(|nodes| inclusion_proof(nodes, index, size))
            .await
    }

    /// Builds a proof, fetching tiles as needed. The tiles are not verified, so the consumer must verify the proof.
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
                        "the tiles have too few hashes for the tree size",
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
                    "event {index} does not match the log"
                )));
            }
        }
        if leaves.len() != self.hashes.len() {
            let end = first.saturating_add(leaves.len() as u64);
            return Err(tampered_log_error(format!("event {end} is missing")));
        }
        Ok(())
    }
}

fn forked(what: String) -> Failure {
    Failure::new(code::LOG_REWRITTEN, what)
}

#[derive(Default)]
struct FetchedTiles(BTreeMap<(u8, u64), Vec<Hash>>);

impl TileReader for &FetchedTiles {
    fn tile(&self, level: u8, tile_index: u64) -> Result<Option<Vec<Hash>>, TileReadError> {
        Ok(self.0.get(&(level, tile_index)).cloned())
    }
}
