//! Reads the events and hashes that servers have released from the archive.
//!
//! Everything is verified against the tree prefix in the replicated state, and failures are reported to the archive's
//! health. The memory and the number of requests for one read are bounded.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use mintmark_archive::{ArchiveError, VerifiedTiles};
use mintmark_state::erased::stored_hash;
use mintmark_tlog::Hash;
use mintmark_tlog::tile::{TILE_HEIGHT, TILE_WIDTH};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::archive::Archive;
use crate::tail::{CommittedLeaves, LeavesError};

/// Number of bundles that one read fetches concurrently.
const BUNDLES_PER_READ_MAX: usize = 4;
/// Enough for the last steps of a bisection, and for readers whose chunks end inside a bundle.
const CACHED_BUNDLES_MAX: usize = 8;
/// Together, these allow 40 throttled reads per second.
const THROTTLED_READS_MAX: usize = 2;
const THROTTLE_PAUSE: Duration = Duration::from_millis(50);
/// How long a throttled read waits for its turn before it is rejected.
pub const THROTTLE_WAIT_MAX: Duration = Duration::from_secs(2);

/// Returns the number of hash tiles at `level` that cover only leaves before `boundary`.
pub(crate) fn tiles_before(boundary: u64, level: u8) -> u64 {
    let height = (u32::from(level) + 1) * u32::from(TILE_HEIGHT);
    boundary.checked_shr(height).unwrap_or(0)
}

/// A verifying reader of the released part of a log.
#[derive(Debug, Default)]
pub struct ReleasedLog {
    archive: Archive,
    /// Reused until the next release, because it caches the upper hash tiles.
    tiles: Mutex<Option<Arc<VerifiedTiles>>>,
    /// Recently verified bundles with their numbers, newest first.
    bundles: Mutex<VecDeque<(u64, Vec<Bytes>)>>,
}

impl ReleasedLog {
    #[must_use]
    pub fn new(archive: Archive) -> Self {
        Self {
            archive,
            ..Self::default()
        }
    }

    #[must_use]
    pub fn archive(&self) -> Archive {
        self.archive.clone()
    }

    /// Reads the start of a range of `log`, stopping early at `bytes_max` and at the first local leaf.
    ///
    /// # Errors
    /// If the first leaf is unavailable.
    pub async fn read(
        &self,
        log: &dyn CommittedLeaves,
        Range { start, end }: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Bytes>, LeavesError> {
        let tiles = self.verifier_for(log, 0, start / TILE_WIDTH)?;
        let numbers = start / TILE_WIDTH..end.min(tiles.size()).div_ceil(TILE_WIDTH);
        let numbers = numbers.take(BUNDLES_PER_READ_MAX);
        let bundles = join_all(numbers.clone().map(|number| self.bundle(&tiles, number))).await;
        let (mut leaves, mut bytes) = (Vec::new(), 0_usize);
        for (number, bundle) in numbers.zip(bundles) {
            // Return the events before a damaged bundle. The next read fails at the damage.
            if bundle.is_err() && !leaves.is_empty() {
                break;
            }
            let numbered = (number * TILE_WIDTH..end).zip(bundle?);
            for (_, leaf) in numbered.filter(|(index, _)| *index >= start) {
                bytes = bytes.saturating_add(leaf.len());
                leaves.push(leaf);
                if bytes >= bytes_max {
                    return Ok(leaves);
                }
            }
        }
        Ok(leaves)
    }

    pub(crate) async fn hash_tile(
        &self,
        log: &dyn CommittedLeaves,
        level: u8,
        number: u64,
    ) -> Result<Vec<Hash>, LeavesError> {
        let tiles = self.verifier_for(log, level, number)?;
        let tile = tiles.hash_tile(level, number).await;
        match tile.map_err(|error| self.report(error)) {
            Err(error) if level == 0 && error.is_gap() => {
                let leaves = self.bundle(&tiles, number).await?;
                Ok(leaves.iter().map(|leaf| stored_hash(leaf)).collect())
            }
            tile => tile,
        }
    }

    async fn bundle(&self, tiles: &VerifiedTiles, number: u64) -> Result<Vec<Bytes>, LeavesError> {
        if let Some((_, bundle)) = self.bundles.lock().iter().find(|(one, _)| *one == number) {
            return Ok(bundle.clone());
        }
        let bundle = tiles.bundle(number).await;
        let bundle = bundle.map_err(|error| self.report(error))?;
        let mut cached = self.bundles.lock();
        cached.push_front((number, bundle.clone()));
        cached.truncate(CACHED_BUNDLES_MAX);
        Ok(bundle)
    }

    /// Returns a verifier that covers the tile, or the reason why the archive cannot provide it.
    fn verifier_for(
        &self,
        log: &dyn CommittedLeaves,
        level: u8,
        number: u64,
    ) -> Result<Arc<VerifiedTiles>, LeavesError> {
        let first_local = log.first_local();
        let first_available = log.first_available();
        if number < tiles_before(first_available, level) {
            return Err(LeavesError::Dropped { first_available });
        }
        // The stores of a restarted server are ahead of its state until it has replayed the release.
        if number >= tiles_before(first_local, level) {
            return Err(LeavesError::NotFetchedYet(first_local));
        }
        let cached = self.tiles.lock().clone();
        if let Some(tiles) = cached.filter(|tiles| tiles.size() >= first_local) {
            return Ok(tiles);
        }
        let store = self.archive.store().ok_or(LeavesError::NoArchive)?;
        let (storage, prefix) = log.storage();
        let tiles = VerifiedTiles::new(store, storage.parts, prefix.checked_tiles());
        let tiles = Arc::new(tiles.erased_only_before(storage.erased_end));
        *self.tiles.lock() = Some(Arc::clone(&tiles));
        Ok(tiles)
    }

    fn report(&self, error: ArchiveError) -> LeavesError {
        self.archive.report(&error);
        LeavesError::Archive(error)
    }
}

/// Limits the archive requests that untrusted callers can cause. Clones share the limit.
///
/// It delays reads before it rejects them, because few tlog-tiles clients retry.
#[derive(Debug, Clone)]
pub struct ArchiveThrottle(Arc<Semaphore>);

impl Default for ArchiveThrottle {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(THROTTLED_READS_MAX)))
    }
}

impl ArchiveThrottle {
    /// Returns a permit to hold during the read, or `None` if too many reads are waiting.
    pub async fn admit(&self) -> Option<SemaphorePermit<'_>> {
        let permit = tokio::time::timeout(THROTTLE_WAIT_MAX, self.0.acquire()).await;
        let permit = permit.ok()?.ok()?;
        // Pause before the read, so that a caller cannot skip the pause by disconnecting.
        tokio::time::sleep(THROTTLE_PAUSE).await;
        Some(permit)
    }
}

#[cfg(test)]
mod tests;
