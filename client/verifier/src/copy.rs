//! Mirrors the log as static files in the C2SP tlog-tiles layout.
//!
//! Tiles are immutable. Each tile is verified first, and is written before the checkpoint that covers it. An
//! interrupted run therefore leaves a valid older copy, which the next run extends.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mintmark_client::BoxFuture;
use mintmark_client::context::ClientContext;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_records::erased::is_erased;
use mintmark_runtime::disk::{MODE_DIRECTORY, MODE_PARENT_DIRECTORY, MODE_PUBLIC};
use mintmark_tlog::checked_tiles::edge_tiles;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::tile::{TileId, TileLevel, encode_bundle, encode_hashes, tiles_added};

use crate::dropped::is_absent;
use crate::gaps::LostEvents;
use crate::layout::{CHECKPOINT_PATH, DROPPED_PATH, ERASED_SUFFIX, LEAF_BUNDLES_DIR};
use crate::log_source::{LogFolder, LogSource, parse_boundary};
use crate::server::fetch_log_info;
use crate::signed_log::{
    LeafContents, MAX_CONCURRENT_FETCHES, SignedLog, tampered_log_error, verify_checkpoint,
};

const CHECKPOINT_POLLS_MAX: u32 = 20;
const POLL_DELAY: Duration = Duration::from_millis(250);

/// The state of a copy after an update.
#[derive(Debug)]
pub struct LogCopy {
    pub origin: String,
    pub leaves: u64,
    pub new_leaves: u64,
    /// The copy lacks earlier events, because the cluster had dropped them.
    pub first_available: u64,
    /// Whether the copy has the events as well as their hashes.
    pub with_leaves: bool,
    /// The copy lacks these events, because the archive had lost them.
    pub skipped: Vec<LostEvents>,
}

/// Creates or updates the copy in `directory`. If the copy already contains events, new events are added even if
/// `with_leaves` is not set.
pub fn copy_log<'a>(
    source: &'a LogSource,
    verifier: &'a NoteVerifier,
    directory: &'a Path,
    with_leaves: bool,
    context: &'a ClientContext,
) -> BoxFuture<'a, Result<LogCopy, Failure>> {
    Box::pin(async move {
        let folder = LogFolder {
            disk: Arc::clone(&context.host.disk),
            path: directory.to_owned(),
        };
        let mut log = open_with_latest_drop(source, verifier).await?;
        let before = check_older(&folder, &mut log, verifier).await?;
        if before == 0 && log.size() > 0 {
            // This avoids listing the dropped tiles.
            log.next_available(0).await?;
        }
        let has_leaves = folder.disk.exists(&directory.join(LEAF_BUNDLES_DIR));
        let copier = LogCopier {
            with_leaves: with_leaves || has_leaves.unwrap_or(false),
            folder,
            context,
        };
        copier.write_tiles(&mut log).await?;
        let first_new = before.max(log.first_available());
        if first_new > before {
            copier.write(DROPPED_PATH, format!("{first_new}\n").as_bytes())?;
        }
        copier.write(CHECKPOINT_PATH, log.note.as_bytes())?;
        Ok(LogCopy {
            origin: log.checkpoint.origin.clone(),
            leaves: log.size(),
            new_leaves: log.size().saturating_sub(first_new),
            first_available: parse_boundary(copier.folder.read(DROPPED_PATH)?),
            with_leaves: copier.with_leaves,
            skipped: log.skipped_events(),
        })
    })
}

/// Opens the log. If a server has dropped events, waits briefly for a checkpoint that includes the record of the drop,
/// without which the copy would not verify until its next update.
async fn open_with_latest_drop<'a>(
    source: &'a LogSource,
    verifier: &NoteVerifier,
) -> Result<SignedLog<'a>, Failure> {
    let (mut boundary, mut needed, mut polls) = (0, 0, 0);
    loop {
        let log = SignedLog::open(source, verifier).await?;
        if let LogSource::Server(client, consistency) = source
            && log.first_available() > boundary
        {
            let info = fetch_log_info(client, *consistency).await?;
            (boundary, needed) = (info.first_available, info.size);
        }
        if log.size() >= needed || polls == CHECKPOINT_POLLS_MAX {
            return Ok(log);
        }
        polls += 1;
        tokio::time::sleep(POLL_DELAY).await;
    }
}

/// Verifies that the log extends the copy already in the directory, and returns the size of that copy.
async fn check_older(
    folder: &LogFolder,
    log: &mut SignedLog<'_>,
    verifier: &NoteVerifier,
) -> Result<u64, Failure> {
    let Some(older) = folder.read(CHECKPOINT_PATH)? else {
        return Ok(0);
    };
    let older = String::from_utf8_lossy(&older).into_owned();
    let name = folder.path.display().to_string();
    if older.lines().next() != Some(verifier.name()) {
        let what = format!("{name} contains a copy of a different log");
        return Err(Failure::new(code::LOG_COPY_FOREIGN, what)
            .with_reason(format!(
                "it contains {}, but this log is {}",
                older.lines().next().unwrap_or_default(),
                verifier.name()
            ))
            .with_next_step(
                "copy this log to a separate directory; a cluster starts a new log after a restore",
            ));
    }
    let older = verify_checkpoint(&older, verifier, &name)?;
    log.check_extends(&older).await?;
    Ok(older.size)
}

struct LogCopier<'a> {
    folder: LogFolder,
    context: &'a ClientContext,
    with_leaves: bool,
}

impl LogCopier<'_> {
    /// Writes the missing tiles.
    async fn write_tiles(&self, log: &mut SignedLog<'_>) -> Result<(), Failure> {
        let size = log.size();
        let absent: Vec<TileId> = tiles_added(log.first_available(), size)
            .chain(edge_tiles(size))
            .filter(|id| id.level != TileLevel::Entries || self.with_leaves)
            .filter(|id| !self.has(*id))
            .collect();
        let mut lowest: Vec<u64> = absent
            .iter()
            .filter(|id| matches!(id.level, TileLevel::Entries | TileLevel::Hashes(0)))
            .map(|id| id.index)
            .collect();
        lowest.sort_unstable();
        lowest.dedup();
        let wanted = if self.with_leaves {
            LeafContents::IfAvailable
        } else {
            LeafContents::Omitted
        };
        if let Some(last) = log.tile_count().checked_sub(1)
            && self.with_leaves
            && !log.has_leaves(last).await?
        {
            let what = "that source does not serve audit events";
            let next = "copy the hashes only, without --leaves";
            return Err(Failure::new(code::LOG_MISSING, what).with_next_step(next));
        }
        let mut not_shown = Vec::new();
        log.read(lowest, wanted, |tile| {
            let id = TileId {
                level: TileLevel::Hashes(0),
                index: tile.tile_index,
                width: tile.hashes.len() as u16,
            };
            let level = TileLevel::Entries;
            let name = TileId { level, ..id }.to_string();
            match &tile.leaves {
                // Other clients hash every leaf, so they cannot use a bundle that contains an erased leaf.
                Some(leaves) if !leaves.iter().any(|leaf| is_erased(leaf)) => {
                    let bundle =
                        encode_bundle(leaves).map_err(|e| tampered_log_error(e.to_string()))?;
                    self.write(&name, &bundle)?;
                }
                Some(_) => self.write(&format!("{name}{ERASED_SUFFIX}"), &[])?,
                None if self.with_leaves => not_shown.push(tile.tile_index),
                None => {}
            }
            self.write(&id.to_string(), &encode_hashes(tile.hashes))
        })
        .await?;
        self.write_remaining_hashes(log, absent).await?;
        let log = &*log;
        let markers = stream::iter(not_shown).map(|tile_index| async move {
            let is_erased = log.is_marked_erased(tile_index).await;
            is_erased.map(|is_erased| (log.entry_tile_id(tile_index).to_string(), is_erased))
        });
        let mut markers = markers.buffered(MAX_CONCURRENT_FETCHES);
        while let Some((name, is_erased)) = markers.try_next().await? {
            if !is_erased {
                let what =
                    format!("{name} is missing from the source, but is not marked as erased");
                let next = "run the command again later; it copies only what is missing. To copy just the hashes, omit --leaves";
                return Err(Failure::new(code::LOG_MISSING, what).with_next_step(next));
            }
            self.write(&format!("{name}{ERASED_SUFFIX}"), &[])?;
        }
        Ok(())
    }

    /// Writes the upper hash tiles among `absent`, and the hashes of lost events.
    async fn write_remaining_hashes(
        &self,
        log: &mut SignedLog<'_>,
        absent: Vec<TileId>,
    ) -> Result<(), Failure> {
        for id in absent {
            if let TileLevel::Hashes(level) = id.level
                && (level > 0 || log.skipped_tiles.contains(&id.index))
            {
                let (height, first, width) = id.node_range();
                let is_dropped =
                    first.saturating_add(width.into()) <= log.first_available() >> height;
                let is_lost = log.skipped_tiles.contains(&(id.index << height));
                match log.tile(level, id.index).await.map(encode_hashes) {
                    Err(failure) if is_dropped && is_absent(&failure) => {}
                    Err(failure) if is_lost && log.is_damage(&failure) => {}
                    tile => self.write(&id.to_string(), &tile?)?,
                }
            }
        }
        Ok(())
    }

    fn has(&self, id: TileId) -> bool {
        let path = self.folder.path.join(id.to_string());
        let erased = self.folder.path.join(format!("{id}{ERASED_SUFFIX}"));
        let exists = |path: &PathBuf| self.folder.disk.exists(path).unwrap_or(false);
        exists(&path) || exists(&erased)
    }

    fn write(&self, name: &str, content: &[u8]) -> Result<(), Failure> {
        let path = self.folder.path.join(name);
        // Keep the copy private if it contains leaves, so that the directory's owner controls who can read them.
        let mode = if self.with_leaves {
            MODE_DIRECTORY
        } else {
            MODE_PARENT_DIRECTORY
        };
        self.context.make_directory(&self.folder.path, mode)?;
        if let Some(parent) = path.parent() {
            self.context.make_directory(parent, MODE_PARENT_DIRECTORY)?;
        }
        self.context
            .write_with_owner(None, &path, content, MODE_PUBLIC)
    }
}
