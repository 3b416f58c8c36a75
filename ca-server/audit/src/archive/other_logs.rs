//! Keeps a restored cluster out of an archive that the original cluster still uses.
//!
//! A drill differs from a real restore only in that the original's log continues. A new epoch therefore watches the
//! existing logs before its first write, records their sizes in its description, and stops writing if one of them grows.
//! A log that was added later never stops an earlier one, and is only reported.

use std::collections::BTreeMap;

use mintmark_archive::layout::{DESCRIPTION, LOGS_MAX, LogDescription, join, log_epoch};
use mintmark_archive::{ArchiveError, ArchivedLog, ObjectError};
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_tlog::tile::{TILE_WIDTH, TileId, TileLevel, decode_bundle};
use prost::Message as _;
use tokio::time::Instant;

use super::round::{Round, RoundError};

/// An active cluster archives a checkpoint within this many intervals.
const WATCHED_INTERVALS: u32 = 2;
/// Listing a directory of checkpoints can be slow.
const INTERVALS_PER_CHECK: u32 = 5;

type LogSizes = BTreeMap<String, u64>;

#[derive(Debug, Default)]
pub(super) struct OtherLogs {
    own_log: String,
    /// The size that each earlier log must not exceed.
    follows: LogSizes,
    watched_since: Option<Instant>,
    passed_at: Option<Instant>,
}

impl OtherLogs {
    /// Fails unless this cluster may write. Returns the sizes for its description.
    pub(super) async fn check(
        &mut self,
        round: &Round,
        is_forced: bool,
    ) -> Result<&LogSizes, RoundError> {
        if self.own_log != round.log {
            *self = Self {
                own_log: round.log.clone(),
                ..Self::default()
            };
        }
        let archive = &round.audit.archive;
        self.passed_at
            .take_if(|at| is_forced || at.elapsed() >= archive.interval * INTERVALS_PER_CHECK);
        if self.passed_at.is_some() {
            return Ok(&self.follows);
        }
        let sizes = round.other_log_sizes().await?;
        let description = round.description_of(&round.log).await?;
        let has_written = description.is_some() || round.parts == round.storage.parts;
        let is_confirmed = round.settings.archive_writer == round.log;
        match description {
            Some(description) => self.follows = description.follows,
            None if has_written => {}
            None if is_confirmed => self.follows.clone_from(&sizes),
            None => self.watch(round, &sizes).await?,
        }
        archive.status.lock().leader.withheld_log.clear();
        if !is_confirmed {
            self.check_none_continues(round, &sizes)?;
        }
        if has_written {
            let foreign = round.latest_foreign_log(&sizes, &self.follows).await;
            // This only informs the operator, so a failure must not stop the round.
            archive.status.lock().leader.foreign_log = foreign.unwrap_or_default();
            self.passed_at = Some(Instant::now());
        }
        Ok(&self.follows)
    }

    async fn watch(&mut self, round: &Round, sizes: &LogSizes) -> Result<(), RoundError> {
        let Some(restored_at) = round
            .consensus
            .read(|state| Some(state.epoch_start()?.began_at_ms))
        else {
            return Ok(());
        };
        for (log, &size) in sizes {
            if !self.follows.contains_key(log) {
                let last = round.last_event_ms(log, size).await?;
                // An event in the future shows only that a clock was wrong.
                let now = round.host.clock.now().unix_millis();
                let has_continued = last.is_some_and(|last| restored_at < last && last <= now);
                self.follows
                    .insert(log.clone(), if has_continued { 0 } else { size });
                self.watched_since = Some(Instant::now());
            }
        }
        Ok(())
    }

    fn check_none_continues(&self, round: &Round, sizes: &LogSizes) -> Result<(), RoundError> {
        let archive = &round.audit.archive;
        if let Some((log, _)) = self
            .follows
            .iter()
            .find(|(log, size)| sizes.get(*log) > Some(size))
        {
            archive
                .status
                .lock()
                .leader
                .withheld_log
                .clone_from(&round.log);
            return Err(RoundError::Archive(format!(
                "another cluster has continued the log {log} since this one was restored, so this one only reads {}",
                archive.url
            )));
        }
        if self
            .watched_since
            .is_some_and(|since| since.elapsed() < archive.interval * WATCHED_INTERVALS)
        {
            return Err(RoundError::Interrupted(
                "checking that the earlier logs have ended".to_owned(),
            ));
        }
        Ok(())
    }
}

impl Round {
    /// Returns the size of each other log's newest checkpoint, or 0 if it has none.
    pub(super) async fn other_log_sizes(&self) -> Result<LogSizes, RoundError> {
        let (store, mut sizes) = (self.store()?, LogSizes::new());
        for log in unless_refused(store.list("", LOGS_MAX).await)?.unwrap_or_default() {
            if log != self.log
                && log_epoch(&log).is_some()
                && let Some(newest) =
                    unless_refused(ArchivedLog::checkpoint_sizes(&*store, &log).await)?
            {
                sizes.insert(log, newest.first().copied().unwrap_or(0));
            }
        }
        Ok(sizes)
    }

    /// Returns the unverified time of a log's last event, if that is readable.
    pub(super) async fn last_event_ms(
        &self,
        log: &str,
        size: u64,
    ) -> Result<Option<i64>, RoundError> {
        let (store, Some(last)) = (self.store()?, size.checked_sub(1)) else {
            return Ok(None);
        };
        let tile = TileId {
            level: TileLevel::Entries,
            index: last / TILE_WIDTH,
            width: (last % TILE_WIDTH) as u16 + 1,
        };
        let read = async {
            Ok(ArchivedLog::open(store, Some(log))
                .await?
                .read(&tile.to_string())
                .await?)
        };
        let bundle = match read.await {
            Err(ArchiveError::Store(error @ ObjectError::Unavailable(_))) => {
                return Err(error.into());
            }
            read => read.ok().flatten().unwrap_or_default(),
        };
        let leaf = decode_bundle(&bundle).unwrap_or_default().pop();
        Ok(leaf.and_then(|leaf| Some(Leaf::decode(leaf).ok()?.time_ms)))
    }

    async fn description_of(&self, log: &str) -> Result<Option<LogDescription>, RoundError> {
        let content = self
            .store()?
            .get_if_readable(&join(log, DESCRIPTION))
            .await?;
        Ok(content.as_deref().and_then(LogDescription::parse))
    }

    /// Returns the most recently active log that was added after this cluster's, with the time of its last event.
    async fn latest_foreign_log(
        &self,
        sizes: &LogSizes,
        earlier: &LogSizes,
    ) -> Result<Option<(i64, String)>, RoundError> {
        let mut latest = None;
        for (log, &size) in sizes {
            if earlier.contains_key(log) {
                continue;
            }
            let is_later = log_epoch(log) > log_epoch(&self.log)
                || self
                    .description_of(log)
                    .await?
                    .is_some_and(|other| other.follows.contains_key(&self.log));
            if is_later && let Some(last) = self.last_event_ms(log, size).await? {
                latest = latest.max(Some((last, log.clone())));
            }
        }
        Ok(latest)
    }
}

/// A log that another user wrote may be inaccessible, which must not stop this one.
fn unless_refused<T>(result: Result<T, ObjectError>) -> Result<Option<T>, ObjectError> {
    match result {
        Err(ObjectError::Refused(_)) => Ok(None),
        result => result.map(Some),
    }
}
