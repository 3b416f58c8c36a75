//! Reads the lost period from the audit archive.
//!
//! The restored state's own log is verified with the state's log key, and must extend one of its roots. Logs that
//! earlier restores started are verified only with the keys that the archive claims, so they can add denials, but never
//! cancel one. A missing, altered or erased event is an error. So is a log that ran beside another one, as a drill's
//! does, until the operator includes or excludes it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, stream};
use mintmark_archive::layout::{
    CHECKPOINT, DESCRIPTION, LOGS_MAX, checkpoint_path, log_epoch, log_name,
};
use mintmark_archive::{ArchiveError, ArchivedLog, ObjectError, ObjectStore, VerifiedTiles};
use mintmark_events::document::decode_leaf_at;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::state::v1::Snapshot;
use mintmark_state::{DECISION_ACCEPTED, State};
use mintmark_tlog::Checkpoint;
use mintmark_tlog::checked_tiles::edge_tiles;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::prefix::TreePrefix;
use mintmark_tlog::tile::{TILE_WIDTH, TileLevel, encode_hashes};
use prost::Message as _;
use thiserror::Error;

use super::log_copy::{LogCopyError, LogCopyReader, LostPeriod};

const CONCURRENT_READS: usize = 16;

/// An error reading the lost period from an archive.
#[derive(Debug, Error)]
pub enum ReadArchiveError {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Copy(#[from] LogCopyError),
    #[error("the archive has no checkpoint of the log {0}")]
    NoCheckpoint(String),
    #[error("the archived checkpoint is not signed by the key of the log {0}")]
    InvalidCheckpoint(String),
    #[error("the archived log and the restored state have different histories")]
    Diverged,
    #[error("event {0} cannot be decoded; a newer release may have written it")]
    Undecodable(u64),
    #[error("cannot read the log {log}, which an earlier restore started")]
    LaterLog { log: String, source: Box<Self> },
    #[error(
        "the log {other} continued after a restore had started the log {log}, which may therefore be from a drill"
    )]
    ConcurrentLog { log: String, other: String },
}

impl From<ObjectError> for ReadArchiveError {
    fn from(error: ObjectError) -> Self {
        Self::Archive(error.into())
    }
}

type Result<T> = std::result::Result<T, ReadArchiveError>;

/// The events of one archived log, up to its newest complete checkpoint.
#[derive(Debug)]
pub struct ArchivedEvents {
    tiles: VerifiedTiles,
    /// Explains why newer checkpoints were skipped.
    pub warning: Option<String>,
}

impl ArchivedEvents {
    /// Opens the log that has this verifier key. The store's root is the archive or the log's directory.
    ///
    /// # Errors
    /// If the log is absent, or its newest checkpoint cannot be verified.
    pub fn open<'a>(
        store: &'a Arc<dyn ObjectStore>,
        vkey: &'a str,
    ) -> LocalBoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            let is_archive = store.get_if_readable(DESCRIPTION).await?.is_none()
                && ArchivedLog::checkpoint_sizes(&**store, "")
                    .await?
                    .is_empty();
            let directory = is_archive.then_some(name_in(vkey));
            Self::verify(
                &ArchivedLog::open(Arc::clone(store), directory).await?,
                Some(vkey),
            )
            .await
        })
    }

    /// Replication copies objects in any order, so a replica can have a checkpoint before its partial tiles.
    async fn verify(log: &ArchivedLog, vkey: Option<&str>) -> Result<Self> {
        let path = match Self::at_checkpoint(log, CHECKPOINT, vkey).await {
            Err(ReadArchiveError::Archive(ArchiveError::Missing { path })) => path,
            result => return result,
        };
        let sizes = ArchivedLog::checkpoint_sizes(&*log.store(), log.directory()).await?;
        for size in sizes.iter().skip(1) {
            match Self::at_checkpoint(log, &checkpoint_path("", *size), vkey).await {
                Err(ReadArchiveError::Archive(ArchiveError::Missing { .. })) => {}
                result => {
                    let mut events = result?;
                    events.warning = Some(format!(
                        "{path} is missing from the archive, so denials from event {} onward are lost",
                        events.size()
                    ));
                    return Ok(events);
                }
            }
        }
        Err(ArchiveError::Missing { path }.into())
    }

    async fn at_checkpoint(log: &ArchivedLog, path: &str, vkey: Option<&str>) -> Result<Self> {
        let name = || name_in(vkey.unwrap_or(log.origin())).to_owned();
        let note = log.read(path).await?;
        let note = note.ok_or_else(|| ReadArchiveError::NoCheckpoint(name()))?;
        let note = String::from_utf8_lossy(&note);
        let checkpoint = match vkey {
            Some(vkey) => NoteVerifier::parse(vkey)
                .ok()
                .and_then(|key| Checkpoint::open(&note, &key).ok()),
            None => note
                .split_once("\n\n")
                .and_then(|(text, _)| Checkpoint::parse(&format!("{text}\n")).ok()),
        };
        let checkpoint = checkpoint.ok_or_else(|| ReadArchiveError::InvalidCheckpoint(name()))?;
        let tiles = log.verified(&checkpoint).await?;
        tiles
            .bundle(checkpoint.size.saturating_sub(1) / TILE_WIDTH)
            .await?;
        Ok(Self {
            tiles,
            warning: None,
        })
    }

    #[must_use]
    pub fn size(&self) -> u64 {
        self.tiles.size()
    }

    /// Returns the event at `index`, which may be a placeholder.
    ///
    /// # Errors
    /// If the event cannot be read and verified.
    pub fn get(&self, index: u64) -> LocalBoxFuture<'_, Result<Leaf>> {
        Box::pin(async move {
            let bundle = self.tiles.bundle(index / TILE_WIDTH).await?;
            let leaf = bundle.get((index % TILE_WIDTH) as usize);
            let leaf = leaf.and_then(|leaf| decode_leaf_at(index, leaf).ok());
            leaf.ok_or(ReadArchiveError::Undecodable(index))
        })
    }

    /// Reads the events from index `first` to the end.
    ///
    /// # Errors
    /// If one of them cannot be read and verified, or is a placeholder.
    pub fn read_from(&self, first: u64) -> LocalBoxFuture<'_, Result<LostPeriod>> {
        Box::pin(async move {
            let numbers = first / TILE_WIDTH..self.size().div_ceil(TILE_WIDTH);
            let mut indexes = numbers.start * TILE_WIDTH..;
            let bundles = stream::iter(numbers).map(|number| self.tiles.bundle(number));
            let mut bundles = bundles.buffered(CONCURRENT_READS);
            let (mut reader, mut epoch_started_at) = (LogCopyReader::default(), None);
            while let Some(bundle) = bundles.next().await {
                let bundle = bundle?;
                let leaves = bundle.iter().zip(&mut indexes);
                for (leaf, index) in leaves.filter(|(_, index)| *index >= first) {
                    let leaf = decode_leaf_at(index, leaf)
                        .map_err(|_| ReadArchiveError::Undecodable(index))?;
                    if leaf.action == "cluster.epoch" && leaf.decision == DECISION_ACCEPTED {
                        epoch_started_at = Some(Timestamp::from_unix_millis(leaf.time_ms));
                    }
                    take(&mut reader, index, leaf)?;
                }
            }
            let last = self.get(self.size().saturating_sub(1)).await?;
            let mut period = reader.into_period(true);
            period.until = Some(Timestamp::from_unix_millis(last.time_ms));
            period.epoch_started_at = epoch_started_at;
            Ok(period)
        })
    }

    /// Returns true if the first `size` events have this root hash.
    async fn extends(&self, size: u64, root: &[u8]) -> Result<bool> {
        let mut edge = Vec::new();
        for tile in edge_tiles(size) {
            if let TileLevel::Hashes(level) = tile.level {
                let mut hashes = self.tiles.hash_tile(level, tile.index).await?;
                hashes.truncate(tile.width.into());
                edge.push(encode_hashes(&hashes));
            }
        }
        Ok(TreePrefix::from_tiles(size, &edge).is_ok_and(|prefix| prefix.root() == root))
    }

    /// Returns the number of events that this log shares with the state, or `None` if it only lags behind the state. A
    /// survivor can have events of its own, which it never committed, or appended after its disk was reverted.
    async fn shared_with(&self, state: &State) -> Result<Option<u64>> {
        let snapshot = Snapshot::decode(&*state.encode()).unwrap_or_default();
        let mut roots = snapshot.recent_roots;
        roots.retain(|known| known.size <= self.size());
        if roots.is_empty() {
            return Ok(None);
        }
        // The bisection starts at the newest root, which usually matches.
        let (mut range, mut shared) = (0..roots.len(), None);
        let mut probe = range.end.saturating_sub(1);
        while let Some(known) = roots.get(probe).filter(|_| !range.is_empty()) {
            if self.extends(known.size, &known.root).await? {
                (range.start, shared) = (probe.saturating_add(1), Some(known.size));
            } else {
                range.end = probe;
            }
            probe = range.start.midpoint(range.end);
        }
        let shared = shared.ok_or(ReadArchiveError::Diverged)?;
        Ok((shared < self.size() || shared == state.audit_size()).then_some(shared))
    }

    /// Bisects `range` for the first event that is newer than the state, or that differs from `original` if one is given.
    /// A gap, such as an expired beginning, is harmless if it ends before that event's predecessor.
    async fn first_after(
        &self,
        state: &State,
        original: Option<&Self>,
        mut range: Range<u64>,
    ) -> Result<u64> {
        let end_of_state = (state.last_command_time().unix_millis(), state.audit_size());
        let mut gap = None;
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            let is_later = match original {
                Some(original) => self.differs_at(original, middle).await,
                None => self
                    .get(middle)
                    .await
                    .map(|leaf| (leaf.time_ms, middle) >= end_of_state),
            };
            match is_later {
                Ok(true) => range.end = middle,
                Ok(false) => (range.start, gap) = (middle.saturating_add(1), None),
                Err(ReadArchiveError::Archive(error)) if error.damaged_path().is_some() => {
                    (range.start, gap) = (middle.saturating_add(1), Some(error))
                }
                Err(error) => return Err(error),
            }
        }
        gap.map_or(Ok(range.end), |error| Err(error.into()))
    }

    /// Compares only the fields that erasure keeps.
    async fn differs_at(&self, other: &Self, index: u64) -> Result<bool> {
        if index >= other.size() {
            return Ok(true);
        }
        let (ours, theirs) = (self.get(index).await?, other.get(index).await?);
        Ok(ours.time_ms != theirs.time_ms || ours.action != theirs.action)
    }
}

/// Returns the name of the log that a verifier key belongs to.
fn name_in(vkey: &str) -> &str {
    log_name(vkey.split('+').next().unwrap_or_default())
}

fn take(reader: &mut LogCopyReader, index: u64, leaf: Leaf) -> Result<()> {
    // No hash covers a placeholder's action, so any placeholder could hide a revocation.
    if !leaf.erased_sha256.is_empty() {
        let action = leaf.action;
        return Err(LogCopyError::ErasedLeaf {
            leaf: index,
            action,
        }
        .into());
    }
    // Nearly all events are issuances, which are not worth converting.
    if leaf.action.ends_with(".issue") {
        return Ok(());
    }
    reader
        .take_leaf(leaf)
        .ok_or(ReadArchiveError::Undecodable(index))
}

/// The operator's decisions about logs that earlier restores started.
#[derive(Debug, Default, Clone, Copy)]
pub struct LogChoice<'a> {
    pub included: &'a [String],
    pub excluded: &'a [String],
}

/// The events that an archive has after a state.
#[derive(Debug, Default)]
pub struct ArchivedPeriod {
    pub period: LostPeriod,
    /// The logs of earlier restores that contributed.
    pub later_logs: Vec<String>,
    pub warnings: Vec<String>,
}

/// One log's events after the state.
struct LogTail {
    name: String,
    events: ArchivedEvents,
    period: LostPeriod,
    follows: BTreeMap<String, u64>,
}

impl LogTail {
    /// Returns true if `other` existed first, and continued after this log had started.
    fn ran_concurrently_with(&self, other: &Self) -> bool {
        if !self.follows.is_empty() {
            return self
                .follows
                .get(&other.name)
                .is_some_and(|size| other.events.size() > *size);
        }
        // Release 0.5 did not record the sizes, so this compares the clocks of two clusters.
        let started = self.period.epoch_started_at;
        self.name != other.name
            && other.period.epoch_started_at <= started
            && started < other.period.until
    }
}

/// Reads everything that the archive has after `state`.
///
/// # Errors
/// If the archive ends before the state, or an event after the state cannot be read and verified.
pub fn read_archive<'a>(
    store: &'a Arc<dyn ObjectStore>,
    state: &'a State,
    choice: LogChoice<'a>,
    now: Timestamp,
) -> LocalBoxFuture<'a, Result<ArchivedPeriod>> {
    Box::pin(async move {
        let vkey = state
            .log_verifier()
            .map(ToString::to_string)
            .unwrap_or_default();
        let own = ArchivedEvents::open(store, &vkey).await?;
        let mut period = LostPeriod::default();
        if let Some(shared) = own.shared_with(state).await? {
            period = own.read_from(shared).await?;
        }
        let last_leaf = own.size().saturating_sub(1);
        let own = LogTail {
            name: state.audit_log_name().to_owned(),
            events: own,
            period,
            follows: BTreeMap::new(),
        };
        let later = read_later_logs(store, state, &own, choice, now).await?;
        let mut all = ArchivedPeriod {
            period: own.period,
            later_logs: Vec::new(),
            warnings: Vec::from_iter(own.events.warning),
        };
        for log in later {
            all.period.add_later_log(log.period);
            all.later_logs.push(log.name);
            all.warnings.extend(log.events.warning);
        }
        if all.period.until.is_none() {
            return Err(ReadArchiveError::Copy(LogCopyError::TooOld {
                last_leaf,
                known_leaf_count: state.audit_size(),
            }));
        }
        Ok(all)
    })
}

async fn read_later_logs(
    store: &Arc<dyn ObjectStore>,
    state: &State,
    own: &LogTail,
    choice: LogChoice<'_>,
    now: Timestamp,
) -> Result<Vec<LogTail>> {
    let mut names = other_logs(store.list("", LOGS_MAX).await?, state);
    names.retain(|name| !choice.excluded.contains(name));
    let mut logs = Vec::new();
    for log in names {
        let read = read_later_log(store, &log, state, own, now)
            .await
            .map_err(Box::new);
        logs.extend(read.map_err(|source| ReadArchiveError::LaterLog { log, source })?);
    }
    for log in logs
        .iter()
        .filter(|log| !choice.included.contains(&log.name))
    {
        if let Some(other) = logs
            .iter()
            .chain([own])
            .find(|other| log.ran_concurrently_with(other))
        {
            return Err(ReadArchiveError::ConcurrentLog {
                log: log.name.clone(),
                other: other.name.clone(),
            });
        }
    }
    Ok(logs)
}

/// Selects the logs that may be newer than the state, ordered by epoch. Two restores can start the same epoch.
fn other_logs(names: Vec<String>, state: &State) -> Vec<String> {
    let mut logs = Vec::<String>::new();
    for name in names {
        if name != state.audit_log_name() && log_epoch(&name) >= Some(state.epoch()) {
            logs.insert(
                logs.partition_point(|log| log_epoch(log) <= log_epoch(&name)),
                name,
            );
        }
    }
    logs
}

/// Returns `None` if the log has no events after the state. The log may have forked from the state's at any index, so
/// its events are selected by time, unless the state's time is wrong.
async fn read_later_log(
    store: &Arc<dyn ObjectStore>,
    name: &str,
    state: &State,
    own: &LogTail,
    now: Timestamp,
) -> Result<Option<LogTail>> {
    let log = match ArchivedLog::open(Arc::clone(store), Some(name)).await {
        // Its description and all of its checkpoints have expired.
        Err(ArchiveError::NoLog(_)) => return Ok(None),
        log => log?,
    };
    // The key is only the archive's claim, so a log without its description is no less trustworthy.
    let vkey = Some(log.vkey()).filter(|vkey| !vkey.is_empty());
    let events = match ArchivedEvents::verify(&log, vkey).await {
        // That cluster stopped during its first upload.
        Err(ReadArchiveError::NoCheckpoint(_)) => return Ok(None),
        events => events?,
    };
    let own_part = log.parts().last().map_or(0, |part| part.first)..events.size();
    // A log that continues this very state is newer even if its epoch set the time back.
    let (size, root) = (state.audit_size(), state.audit_root());
    let first = if size < events.size() && matches!(events.extends(size, &root).await, Ok(true)) {
        size.max(own_part.start)
    } else if state.is_time_ahead_of(now) {
        events
            .first_after(state, Some(&own.events), own_part)
            .await?
    } else {
        let by_time = events.first_after(state, None, own_part.clone()).await?;
        // The state's wrong time may have passed by now. If the log started later, all events since the fork are newer.
        if log.follows().get(&own.name) >= Some(&size) {
            let fork = events.first_after(state, Some(&own.events), own_part.start..by_time);
            match fork.await {
                Err(ReadArchiveError::Archive(error)) if error.damaged_path().is_some() => by_time,
                fork => fork?,
            }
        } else {
            by_time
        }
    };
    if first == events.size() {
        return Ok(None);
    }
    let period = events.read_from(first).await?;
    Ok(Some(LogTail {
        name: name.to_owned(),
        events,
        period,
        follows: log.follows().clone(),
    }))
}

#[cfg(test)]
mod tests;
