//! Drops archived events that are older than the archive's retention period.
//!
//! A full tile is written after all of its events, so deleting objects by age removes no hash that a retained event needs.
//! The markers and the partial tiles of the newest checkpoint are the exceptions, and are renewed.

use std::ops::Range;
use std::time::Duration;

use mintmark_archive::layout::{CLUSTER, DESCRIPTION, checkpoint_path, join, tile_path};
use mintmark_archive::{ArchiveError, ObjectError, VerifiedTiles};
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::RecordAuditArchive;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_tlog::tile::TILE_WIDTH;
use prost::Message as _;
use tokio::time::Instant;

use super::progress::partial_tiles;
use super::release::STEPS_PER_WINDOW;
use super::round::{Round, RoundError};
use crate::tail::{CHUNK_BYTES_MAX, read_when_stored};

const STEP_MAX: Duration = Duration::from_hours(1);
/// The period that one step can drop, so that a clock that jumps ahead does not empty the archive.
const EXPIRED_PER_STEP_MAX_MS: i64 = 24 * 60 * 60 * 1000;
/// A running cluster fills a bundle far more often than this.
const TIME_BETWEEN_RELEASES_MAX: Duration = Duration::from_hours(90 * 24);

#[derive(Debug, Default)]
pub(super) struct ExpirySchedule {
    last_step: Option<Instant>,
}

impl ExpirySchedule {
    pub(super) fn is_due(&self, round: &Round) -> bool {
        let step = Duration::from_secs(round.settings.keep_archive_seconds) / STEPS_PER_WINDOW;
        !step.is_zero()
            && self
                .last_step
                .is_none_or(|last| last.elapsed() >= step.min(STEP_MAX))
    }

    pub(super) fn record_step(&mut self) {
        self.last_step = Some(Instant::now());
    }
}

impl Round {
    /// Returns the time before which events have expired, if there is a retention period.
    pub(super) fn expiry_cutoff_ms(&self) -> Option<i64> {
        let retention = Duration::from_secs(self.settings.keep_archive_seconds);
        (!retention.is_zero()).then(|| {
            self.host
                .clock
                .now()
                .saturating_sub(retention)
                .unix_millis()
        })
    }

    pub(super) async fn expire_events(&mut self) -> Result<(), RoundError> {
        let Some(cutoff) = self.expiry_cutoff_ms() else {
            return Ok(());
        };
        let expired = self.expired_end(cutoff).await?;
        if expired == 0 {
            return Ok(());
        }
        if self.is_clock_ahead_of_log().await? {
            tracing::warn!(
                "audit events do not expire until newer ones are released, because the clock is months ahead of the \
                 last released event; if the clock is wrong, see `mintmark help runbooks/wrong-clock`"
            );
            return Ok(());
        }
        if self.expiry_cutoff_ms() < Some(cutoff)
            || self
                .consensus
                .read(|state| state.settings() != Some(&self.settings))
        {
            return Err(RoundError::Interrupted(
                "the clock or the settings have changed".to_owned(),
            ));
        }
        let record = RecordAuditArchive {
            log: self.log.clone(),
            expired,
            ..RecordAuditArchive::default()
        };
        self.propose(Body::RecordAuditArchive(record)).await?;
        tracing::info!(first_available = expired, "dropped expired audit events");
        Ok(())
    }

    /// Returns true if the last released event is much older than the local window. After a jump of the clock, that
    /// remains so for a whole window, across restarts and elections.
    async fn is_clock_ahead_of_log(&self) -> Result<bool, RoundError> {
        let (reader, released) = (self.reader(&self.released)?, self.storage.released);
        let time = match self
            .event_time_ms(&reader, released.saturating_sub(1))
            .await?
        {
            // The next event is local, so it is readable without the archive.
            None => self.event_time_ms(&reader, released).await?,
            time => time,
        };
        let window = Duration::from_secs(self.settings.keep_local_seconds);
        let age_max = window.saturating_add(window / STEPS_PER_WINDOW + TIME_BETWEEN_RELEASES_MAX);
        let oldest = self.host.clock.now().saturating_sub(age_max);
        Ok(time.is_some_and(|time| time < oldest.unix_millis()))
    }

    /// Returns the start of the last bundle whose first event is older than `cutoff`, or 0 if that drops nothing.
    pub(super) async fn expired_end(&self, mut cutoff: i64) -> Result<u64, RoundError> {
        let reader = self.reader(&self.released)?;
        let mut bundles =
            self.storage.dropped / TILE_WIDTH + 1..self.storage.released / TILE_WIDTH + 1;
        // The bisection starts at the oldest bundle, which limits the step.
        let (mut probe, mut expired) = (bundles.start, 0);
        while !bundles.is_empty() {
            match self.first_dated_bundle(&reader, probe..bundles.end).await? {
                Some((bundle, time)) if time < cutoff => {
                    cutoff = cutoff.min(time.saturating_add(EXPIRED_PER_STEP_MAX_MS));
                    (bundles.start, expired) = (bundle + 1, bundle * TILE_WIDTH);
                }
                _ => bundles.end = probe,
            }
            probe = bundles.start.midpoint(bundles.end);
        }
        Ok(expired)
    }

    /// Skips a gap of any length with an exponential search, and returns the next bundle with its time.
    async fn first_dated_bundle(
        &self,
        reader: &VerifiedTiles,
        mut bundles: Range<u64>,
    ) -> Result<Option<(u64, i64)>, RoundError> {
        let (first, mut found) = (bundles.start, None);
        while !bundles.is_empty() {
            let probe = bundles
                .start
                .midpoint(bundles.end)
                .min(2 * bundles.start - first);
            match self.event_time_ms(reader, probe * TILE_WIDTH).await? {
                Some(time) => (bundles.end, found) = (probe, Some((probe, time))),
                None => bundles.start = probe + 1,
            }
        }
        Ok(found)
    }

    /// Returns the time of an event, unless it is unreadable or a wrong clock put it in the future.
    pub(super) async fn event_time_ms(
        &self,
        reader: &VerifiedTiles,
        index: u64,
    ) -> Result<Option<i64>, RoundError> {
        let leaf = if index < reader.size() {
            match reader.bundle(index / TILE_WIDTH).await {
                Err(ArchiveError::Store(error @ ObjectError::Unavailable(_))) => {
                    return Err(error.into());
                }
                read => read
                    .unwrap_or_default()
                    .into_iter()
                    .nth((index % TILE_WIDTH) as usize),
            }
        } else {
            read_when_stored(&*self.audit.leaves, index, index + 1, CHUNK_BYTES_MAX)
                .await
                .map_err(RoundError::local)?
                .into_iter()
                .next()
        };
        let leaf = leaf.and_then(|leaf| Leaf::decode(&*leaf).ok());
        let past = 1..=self.host.clock.now().unix_millis();
        Ok(leaf
            .map(|leaf| leaf.time_ms)
            .filter(|time| past.contains(time)))
    }

    /// Resets the age of the objects that stay in use indefinitely. A write-once store refuses this, and gets each one
    /// again in the round after its deletion.
    pub(super) async fn renew_current_objects(&self, signed: u64) -> Result<(), RoundError> {
        let store = self.store()?;
        let mut paths = vec![
            CLUSTER.to_owned(),
            join(&self.log, DESCRIPTION),
            checkpoint_path(&self.log, signed),
        ];
        for tile in partial_tiles(signed) {
            paths.push(tile_path(&self.parts, tile));
        }
        for path in paths {
            if let Some(content) = store.get_if_readable(&path).await?
                && let Err(error) = store.replace(&path, content).await
            {
                tracing::debug!(%error, "failed to renew an object in the audit archive");
            }
        }
        Ok(())
    }
}
