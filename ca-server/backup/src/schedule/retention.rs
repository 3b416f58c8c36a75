//! Decides when a backup is due, and which backups may be deleted.
//!
//! Backups are ordered by sequence number, because their dates are only as good as the clock. A server cannot tell a
//! clock that jumped ahead from an outage, so any gap starts a new *series*, which is on probation: its backups replace
//! only each other until the clock has been consistent for [`PROBATION`].

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use serde::{Deserialize, Serialize};

/// Counted in backup intervals, so that a further clock step cannot shorten it.
pub(super) const PROBATION: Duration = Duration::from_hours(7 * 24);
/// How late a backup may be without starting a new series.
const DELAY_MAX: Duration = Duration::from_hours(1);
/// Allowed difference between the clocks of servers that share a directory.
const SKEW_MAX: Duration = Duration::from_mins(1);

/// The server's record of a backup, which it cannot decrypt. All zero for files of release 0.5 and earlier.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub bytes: u64,
    pub sequence: u64,
    /// The sequence number of the first backup after the last gap.
    pub series: u64,
    /// The probation that remained when the backup was created.
    pub probation_seconds: u64,
}

#[derive(Debug, Clone)]
pub(super) struct StoredBackup {
    pub name: String,
    pub made_at: Timestamp,
    /// The file's current length.
    pub bytes: u64,
    pub manifest: Manifest,
}

impl StoredBackup {
    fn is_truncated(&self) -> bool {
        self.bytes < self.manifest.bytes.max(1)
    }

    fn is_confirmed(&self) -> bool {
        self.manifest.probation_seconds == 0
    }

    fn order(&self) -> (u64, Timestamp) {
        (self.manifest.sequence, self.made_at)
    }
}

pub(super) fn is_in_future(time: Timestamp, now: Timestamp) -> bool {
    time.since(now) > SKEW_MAX
}

/// A cluster's backups in one directory, in the order of their creation.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    pub complete: Vec<StoredBackup>,
    pub truncated: Vec<StoredBackup>,
    /// Files that are neither counted nor deleted, because their condition is unknown.
    pub unreadable: Vec<String>,
}

impl Inventory {
    pub fn new(mut backups: Vec<StoredBackup>, unreadable: Vec<String>) -> Self {
        backups.sort_by_key(StoredBackup::order);
        let (truncated, complete) = backups.into_iter().partition(StoredBackup::is_truncated);
        Self {
            complete,
            truncated,
            unreadable,
        }
    }

    pub fn latest(&self) -> Option<&StoredBackup> {
        self.complete.last()
    }

    pub fn total_bytes(&self) -> u64 {
        total_bytes(self.complete.iter().chain(&self.truncated))
    }

    pub fn is_due(&self, now: Timestamp, interval: Duration) -> bool {
        self.latest().is_none_or(|last| {
            is_in_future(last.made_at, now) || now.since(last.made_at) >= interval
        })
    }

    /// Returns the manifest of a backup that starts now, without its length.
    pub fn next_manifest(
        &self,
        now: Timestamp,
        cluster_time: Timestamp,
        interval: Duration,
    ) -> Manifest {
        let all = self.complete.iter().chain(&self.truncated);
        let highest = all.map(|one| one.manifest.sequence).max().unwrap_or(0);
        // Unreadable files may have the next numbers.
        let sequence = highest.saturating_add(self.unreadable.len() as u64 + 1);
        let follows = |last: &StoredBackup| {
            !is_in_future(last.made_at, now)
                && now.since(last.made_at) <= interval.saturating_add(DELAY_MAX)
        };
        let (series, mut probation_seconds) = match self.latest() {
            None if self.unreadable.is_empty() => (sequence, 0),
            Some(last) if follows(last) => {
                let left = last.manifest.probation_seconds;
                (
                    last.manifest.series,
                    left.saturating_sub(interval.as_secs()),
                )
            }
            _ => (sequence, PROBATION.as_secs()),
        };
        // Either the clock is behind, or the state carries the time of a clock that was ahead.
        if is_in_future(cluster_time, now) {
            probation_seconds = PROBATION.as_secs();
        }
        Manifest {
            bytes: 0,
            sequence,
            series,
            probation_seconds,
        }
    }

    /// Splits the backups into those up to the last confirmed one, those of interrupted probations, and those of the
    /// current probation.
    fn groups(&self) -> [&[StoredBackup]; 3] {
        let confirmed = self.complete.iter().rposition(StoredBackup::is_confirmed);
        let (confirmed, rest) = self.complete.split_at(confirmed.map_or(0, |last| last + 1));
        let series = rest.last().map(|last| last.manifest.series);
        let earlier = rest
            .iter()
            .rposition(|one| Some(one.manifest.series) != series);
        let (interrupted, current) = rest.split_at(earlier.map_or(0, |last| last + 1));
        [confirmed, interrupted, current]
    }

    /// Returns the backups that newer ones have replaced.
    pub fn replaced(&self, keep_count: usize) -> Vec<StoredBackup> {
        let [confirmed, interrupted, current] = self.groups();
        let groups = [
            confirmed.iter().collect(),
            series_ends_last(interrupted),
            current.iter().collect(),
        ];
        let surplus = groups
            .into_iter()
            .flat_map(|group: Vec<_>| group.into_iter().rev().skip(keep_count));
        // A truncated file stays for its normal lifetime, so that an operator learns of the damage.
        let oldest_recent = self.complete.iter().rev().nth(keep_count.saturating_sub(1));
        let is_outlived =
            |one: &&StoredBackup| oldest_recent.is_some_and(|kept| one.order() < kept.order());
        surplus
            .chain(self.truncated.iter().filter(is_outlived))
            .cloned()
            .collect()
    }

    /// Returns the backups that may be deleted to free space, the least valuable first. The latest backup and the last
    /// confirmed one are never among them.
    pub fn expendable(&self, now: Timestamp) -> Vec<StoredBackup> {
        let [confirmed, interrupted, current] = self.groups();
        // Earlier releases wrote no manifests, so their future-dated files look confirmed.
        let last_past = confirmed
            .iter()
            .rfind(|one| !is_in_future(one.made_at, now));
        let protected = [self.latest(), confirmed.last(), last_past];
        let all = self
            .truncated
            .iter()
            .chain(current)
            .chain(series_ends_last(interrupted))
            .chain(confirmed);
        all.filter(|one| protected.iter().flatten().all(|kept| kept.name != one.name))
            .cloned()
            .collect()
    }

    /// Returns the latest backup if it is on probation and a confirmed one exists. Its successor may take its space as a
    /// last resort, because a probation could otherwise never end on a volume with room for two backups.
    pub fn replaceable_latest(&self) -> Option<&StoredBackup> {
        let has_confirmed = self.complete.iter().any(StoredBackup::is_confirmed);
        self.latest()
            .filter(|last| has_confirmed && !last.is_confirmed())
    }
}

/// Orders backups by ascending value. Any series may be the one with the correct time, so the last backup of each
/// outranks all others.
fn series_ends_last(backups: &[StoredBackup]) -> Vec<&StoredBackup> {
    let (mut ordered, mut ends) = (Vec::new(), Vec::new());
    let series = backups.chunk_by(|one, next| one.manifest.series == next.manifest.series);
    for (last, earlier) in series.filter_map(<[StoredBackup]>::split_last) {
        ordered.extend(earlier);
        ends.push(last);
    }
    ordered.append(&mut ends);
    ordered
}

pub(super) fn total_bytes<'a>(backups: impl IntoIterator<Item = &'a StoredBackup>) -> u64 {
    backups
        .into_iter()
        .map(|one| one.bytes)
        .fold(0, u64::saturating_add)
}
