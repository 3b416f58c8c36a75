//! Deletes the objects of expired events, and partial tiles whose full tiles were verified and released.
//!
//! Objects are deleted only after an archived checkpoint covers their `audit.drop` event, so a verifier never finds an
//! unexplained gap. The oldest go first, so listings show where to resume. A failure never fails the round, because the
//! servers may lack the permission on purpose.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::try_join_all;
use mintmark_archive::layout::{
    CHECKPOINT, CHECKPOINTS, DESCRIPTION, checkpoint_name, checkpoint_size, join, log_epoch,
    tile_at,
};
use mintmark_archive::{ObjectError, ObjectStore};
use mintmark_state::State;
use mintmark_tlog::tile::{LEVEL_MAX, TILE_WIDTH, TileId, TileLevel};

use super::round::{Round, RoundError};
use crate::released::tiles_before;

/// Bounds the time for which deletion delays the next checkpoint.
const TIME_PER_ROUND: Duration = Duration::from_secs(30);
/// Long enough for a running original to log an event, which stops a drill.
const HOLD_AFTER_RESTORE: Duration = Duration::from_hours(7 * 24);
const CONCURRENT_DELETIONS: usize = 8;
const TILES_PER_DIRECTORY: u64 = 1000;
/// More than a directory of tiles can contain.
const NAMES_MAX: usize = 5000;

#[derive(Debug, Default)]
pub(super) struct Deletion {
    /// The end of the expired events, and a size of the log that includes their drop.
    pending: Option<(u64, u64)>,
    /// The first released event whose partial tiles this leader has yet to delete.
    unpruned: Option<u64>,
    /// Whether the last run was out of time.
    pub is_unfinished: bool,
}

impl Deletion {
    pub(super) fn schedule(&mut self, round: &Round) {
        if round.storage.dropped > 0 {
            self.pending.get_or_insert((
                round.storage.dropped,
                round.consensus.read(State::audit_size),
            ));
        }
    }

    /// `released` is the boundary before this round's release, and `signed` the size of the archived checkpoint.
    pub(super) async fn run(&mut self, round: &Round, released: u64, signed: u64) {
        let unpruned = *self.unpruned.get_or_insert(released)..round.storage.released;
        let work = async {
            if let Some((end, _)) = self.pending.filter(|(_, size)| *size <= signed) {
                let problem = round
                    .delete_expired(end)
                    .await
                    .err()
                    .map(|error| error.to_string());
                round.audit.archive.status.lock().leader.deletion_problem =
                    problem.unwrap_or_default();
                self.pending = None;
            }
            if let Ok(store) = round.store()
                && let Err(error) = delete_tiles(&*store, &round.log, unpruned, ".p").await
            {
                tracing::debug!(%error, "failed to delete superseded partial tiles");
            }
            self.unpruned = None;
        };
        self.is_unfinished = tokio::time::timeout(TIME_PER_ROUND, Box::pin(work))
            .await
            .is_err();
    }
}

impl Round {
    async fn delete_expired(&self, end: u64) -> Result<(), RoundError> {
        let reader = self.reader(&self.released)?;
        let cutoff = self.event_time_ms(&reader, end).await?;
        // The drop may result from a clock or a period that has since been corrected.
        if cutoff.is_none() || cutoff >= self.expiry_cutoff_ms() {
            return Ok(());
        }
        self.check_is_not_a_drill()?;
        let store = &*self.store()?;
        for part in self.parts.iter().filter(|part| part.first < end) {
            delete_checkpoints(store, &part.log, end).await?;
            delete_tiles(store, &part.log, part.first..end, "").await?;
            delete_index(store, &part.log, end).await?;
        }
        // Other logs expire no faster than this one, whose steps are limited.
        for (log, size) in self.other_log_sizes().await? {
            let is_needed = self
                .parts
                .windows(2)
                .any(|pair| matches!(pair, [part, next] if part.log == log && next.first > end));
            if !is_needed && self.has_log_expired(&log, size, cutoff).await? {
                store.delete(&join(&log, DESCRIPTION)).await?;
                store.delete(&join(&log, CHECKPOINT)).await?;
                delete_checkpoints(store, &log, size).await?;
                delete_tile_tree(store, join(&log, "tile")).await?;
                delete_index(store, &log, u64::MAX).await?;
            }
        }
        Ok(())
    }

    /// The earlier logs of a drill are production's, and a quiet production cluster looks like a lost one.
    fn check_is_not_a_drill(&self) -> Result<(), RoundError> {
        let restored_at_ms = self
            .consensus
            .read(|state| state.epoch_start().map(|start| start.began_at_ms));
        let hold_start = self.host.clock.now().saturating_sub(HOLD_AFTER_RESTORE);
        let is_recent = restored_at_ms.is_some_and(|at| at > hold_start.unix_millis());
        if is_recent && self.settings.archive_writer != self.log {
            return Err(RoundError::Archive(format!(
                "deletion resumes a week after a restore; unless this is a drill, you can resume it earlier with \
                 `mintmark cluster settings --audit-archive-writer {}`",
                self.log
            )));
        }
        Ok(())
    }

    async fn has_log_expired(
        &self,
        log: &str,
        size: u64,
        cutoff: Option<i64>,
    ) -> Result<bool, RoundError> {
        if size > 0 {
            return Ok(self
                .last_event_ms(log, size)
                .await?
                .is_some_and(|last| Some(last) < cutoff));
        }
        // Deletion removes this object before the checkpoints, so the directory is a copy with a name such as `2027-01`.
        // Our own earlier logs lose their checkpoints first.
        let is_ours = self.parts.iter().any(|part| part.log == log);
        if !is_ours && self.store()?.get(&join(log, CHECKPOINT)).await?.is_some() {
            return Ok(false);
        }
        // Without checkpoints, the log is partly deleted, unless a newer cluster is making its first upload.
        Ok(log_epoch(log) < log_epoch(&self.log)
            || self.store()?.get(&join(log, DESCRIPTION)).await?.is_none())
    }
}

/// Deletes the checkpoints of at most `size` events.
async fn delete_checkpoints(
    store: &dyn ObjectStore,
    log: &str,
    size: u64,
) -> Result<(), ObjectError> {
    let (directory, mut after) = (
        join(log, CHECKPOINTS),
        checkpoint_name(size.saturating_add(1)),
    );
    loop {
        let mut names = store.list_after(&directory, &after, NAMES_MAX).await?;
        let Some(last) = names.last() else {
            return Ok(());
        };
        after.clone_from(last);
        names.retain(|name| checkpoint_size(name).is_some());
        delete_all(store, &directory, &names).await?;
    }
}

/// Deletes the index nodes that cover only events before `end`. Their names start with their end, and sort by it.
async fn delete_index(store: &dyn ObjectStore, log: &str, end: u64) -> Result<(), ObjectError> {
    let (index, mut after) = (join(log, "index"), String::new());
    let node_end = |name: &str| name.split_once('-')?.0.parse::<u64>().ok();
    loop {
        let mut nodes = store.list_after(&index, &after, NAMES_MAX).await?;
        nodes.retain(|name| node_end(name).is_some_and(|node_end| node_end <= end));
        for node in &nodes {
            let directory = join(&index, node);
            delete_all(store, &directory, &store.list(&directory, NAMES_MAX).await?).await?;
        }
        let Some(last) = nodes.pop() else {
            return Ok(());
        };
        after = last;
    }
}

async fn delete_all(
    store: &dyn ObjectStore,
    directory: &str,
    names: &[String],
) -> Result<(), ObjectError> {
    let paths: Vec<_> = names.iter().map(|name| join(directory, name)).collect();
    for batch in paths.chunks(CONCURRENT_DELETIONS) {
        try_join_all(batch.iter().map(|path| store.delete(path))).await?;
    }
    Ok(())
}

/// Deletes the tiles that `events` complete, or only those of their objects whose names have this suffix.
async fn delete_tiles(
    store: &dyn ObjectStore,
    log: &str,
    events: Range<u64>,
    suffix: &str,
) -> Result<(), ObjectError> {
    for height in 0..=LEVEL_MAX {
        let (first, end) = (
            tiles_before(events.start, height),
            tiles_before(events.end, height),
        );
        if first >= end {
            break;
        }
        for level in (height == 0)
            .then_some(TileLevel::Entries)
            .into_iter()
            .chain([TileLevel::Hashes(height)])
        {
            let last = (end - 1) / TILES_PER_DIRECTORY;
            // Earlier runs have emptied the first directories.
            let mut unknown = first / TILES_PER_DIRECTORY..last;
            while !unknown.is_empty() {
                let middle = unknown.start.midpoint(unknown.end);
                if list_tiles(store, log, level, middle).await?.is_empty() {
                    unknown.start = middle + 1;
                } else {
                    unknown.end = middle;
                }
            }
            for directory in unknown.start..=last {
                let mut tiles = list_tiles(store, log, level, directory).await?;
                tiles.retain(|(index, path)| *index < end && path.ends_with(suffix));
                for batch in tiles.chunks(CONCURRENT_DELETIONS) {
                    try_join_all(
                        batch
                            .iter()
                            .map(|(_, path)| delete_tile_tree(store, path.clone())),
                    )
                    .await?;
                }
            }
        }
    }
    Ok(())
}

/// Returns the index and path of each full tile, and each directory of partial tiles, in a level's n-th directory.
async fn list_tiles(
    store: &dyn ObjectStore,
    log: &str,
    level: TileLevel,
    number: u64,
) -> Result<Vec<(u64, String)>, ObjectError> {
    let first = TileId {
        level,
        index: number * TILES_PER_DIRECTORY,
        width: TILE_WIDTH as u16,
    };
    let directory = join(log, first.to_string().trim_end_matches("/000"));
    let names = store.list(&directory, NAMES_MAX).await?;
    let paths = names.iter().map(|name| join(&directory, name));
    Ok(paths
        .filter_map(|path| Some((tile_at(path.trim_end_matches(".p"))?.index, path)))
        .collect())
}

/// Deletes a tile, or all tiles under a directory.
async fn delete_tile_tree(store: &dyn ObjectStore, root: String) -> Result<(), ObjectError> {
    let mut paths = vec![root];
    while let Some(path) = paths.pop() {
        if tile_at(&path).is_some() {
            store.delete(&path).await?;
        } else {
            let names = store.list(&path, NAMES_MAX).await?;
            paths.extend(names.iter().map(|name| join(&path, name)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_archive::layout::tile_end;
    use mintmark_archive::testing::MemoryStore;

    use super::*;
    use crate::archive::round::full_tiles;

    #[tokio::test]
    async fn interrupted_deletions_remove_exactly_the_expired_tiles_of_every_level() {
        let store = MemoryStore::default();
        let events = |bundle: u64| bundle * TILE_WIDTH;
        let mut tiles = full_tiles(events(998_900), events(1_001_100));
        for tile in &tiles {
            store.put(&format!("1/{tile}"), "");
        }
        store.put("1/tile/entries/x999/001.p/7.erased", "");
        for end in [999_000, 1_001_050].map(events) {
            store.fail_after(150);
            delete_tiles(&store, "1", 0..end, "").await.unwrap_err();
            store.set_down(false);
            delete_tiles(&store, "1", 0..end, "").await.unwrap();
            tiles.retain(|tile| tile_end(*tile) > end);
        }
        let mut expected: Vec<_> = tiles.iter().map(|tile| format!("1/{tile}")).collect();
        expected.sort();
        assert_eq!(store.paths(), expected);
    }
}
