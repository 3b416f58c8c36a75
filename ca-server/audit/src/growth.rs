//! Measures the growth of the audit log, as input to `mintmark_events::forecast`.
//!
//! The growth rate is derived from the timestamps in the log, so it is the same on every server and survives restarts.
//! Only local events are read, never the archive.

use std::ops::Range;
use std::time::Duration;

use mintmark_events::forecast::{ERASED_LEAF_BYTES, LogLimits, peak_age};
use mintmark_proto::mintmark::cluster::v1::AuditGrowth;

use super::search::{SearchError, SearchIndex};

const DAY: Duration = Duration::from_hours(24);
/// The periods over which growth is measured. The higher rate is used. One day reacts quickly to a growing fleet, and
/// one week includes nightly peaks.
const PERIODS: [Duration; 2] = [DAY, Duration::from_hours(7 * 24)];
/// The period used when local events cover less than a day, unless the local window is shorter still. No forecast is
/// made until the log is at least this old.
const FIRST_PERIOD: Duration = Duration::from_hours(6);
/// Number of equal intervals in a period.
const INTERVALS: i64 = 12;
/// Number of busiest intervals that are capped at the count of the next busiest interval. This is two because a burst
/// can straddle an interval boundary.
const CAPPED_INTERVALS: usize = 2;
/// Maximum lag of erasure, archiving or release before the forecast stops relying on it. A lost server or sink blocks
/// erasure and release indefinitely.
const LAG_MAX: Duration = Duration::from_hours(1);
/// Events are released in whole tiles, so a quiet log keeps up to this many beyond its window.
const UNRELEASED_LEAVES_MAX: u64 = 512;
/// The files of a small log are mostly preallocated space, so their size does not predict growth.
const LEAF_BYTES_MAX: u64 = 700;

/// Measures the growth of a log that has `size` leaves and occupies `bytes` on disk. The first `erased` leaves have
/// been erased.
pub(super) async fn measure(
    search: &SearchIndex,
    size: u64,
    bytes: u64,
    now_ms: i64,
    limits: LogLimits,
    erased: u64,
) -> Result<AuditGrowth, SearchError> {
    let first_local = search.first_local();
    let mut leaves_per_day: Option<u64> = None;
    for period in PERIODS {
        let rate = daily_rate(search, first_local..size, now_ms, period).await?;
        leaves_per_day = leaves_per_day.max(rate);
    }
    if leaves_per_day.is_none() {
        // The window covers this period, even if a release has just removed every older event.
        let period = limits.window.unwrap_or(FIRST_PERIOD).min(FIRST_PERIOD);
        leaves_per_day = daily_rate(search, 0..size, now_ms, period).await?;
    }
    let archive_age = limits.has_archive.then_some(Duration::ZERO);
    let erasure_due = overdue(search, size, now_ms, limits.retention).await?;
    let archive_due = overdue(search, size, now_ms, archive_age).await?;
    let release_due = overdue(search, size, now_ms, limits.window.map(peak_age)).await?;
    let first_retained = erased.max(first_local);
    let retained_leaves = size.saturating_sub(first_retained);
    let placeholders = erased.saturating_sub(first_local);
    let retained_bytes = bytes.saturating_sub(placeholders.saturating_mul(ERASED_LEAF_BYTES));
    let bytes_per_leaf = retained_bytes.checked_div(retained_leaves);
    let bytes_per_leaf = bytes_per_leaf.unwrap_or(LEAF_BYTES_MAX);
    Ok(AuditGrowth {
        leaves_per_day: leaves_per_day.unwrap_or(0),
        bytes_per_leaf: bytes_per_leaf.clamp(ERASED_LEAF_BYTES, LEAF_BYTES_MAX),
        retained_leaves,
        erasure_behind: first_retained < erasure_due,
        archive_due,
        release_due: release_due.saturating_sub(UNRELEASED_LEAVES_MAX),
        backups: None,
    })
}

/// Returns the number of leaves that reached `age` more than [`LAG_MAX`] ago.
async fn overdue(
    search: &SearchIndex,
    size: u64,
    now_ms: i64,
    age: Option<Duration>,
) -> Result<u64, SearchError> {
    let Some(age) = age else { return Ok(0) };
    let time_ms = now_ms.saturating_sub(millis(age.saturating_add(LAG_MAX)));
    search.first_leaf_since(time_ms, size).await
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Returns the leaves per day over the last `period`, excluding the largest burst, or `None` if `leaves` do not cover
/// that period.
async fn daily_rate(
    search: &SearchIndex,
    leaves: Range<u64>,
    now_ms: i64,
    period: Duration,
) -> Result<Option<u64>, SearchError> {
    let (size, period_ms) = (leaves.end, millis(period));
    let start_ms = now_ms.saturating_sub(period_ms);
    let mut first = search.first_leaf_since(start_ms, size).await?;
    if first <= leaves.start {
        return Ok(None);
    }
    let mut counts = Vec::new();
    for interval in 1..=INTERVALS {
        let end_ms = start_ms.saturating_add(period_ms / INTERVALS * interval);
        let next = search.first_leaf_since(end_ms, size).await?;
        counts.push(next.saturating_sub(first));
        first = next;
    }
    counts.sort_unstable();
    let cap = counts.iter().rev().nth(CAPPED_INTERVALS).copied();
    let total: u64 = counts
        .iter()
        .map(|count| cap.unwrap_or(0).min(*count))
        .sum();
    let scaled = total.saturating_mul(DAY.as_secs());
    Ok(scaled.checked_div(period.as_secs()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::path::Path;
    use std::sync::Arc;

    use mintmark_events::forecast::time_until_full;
    use mintmark_proto::mintmark::audit::v1::Leaf;
    use mintmark_runtime::testing::disk::SimDisk;

    use super::*;
    use crate::tail::CommittedLeaves;
    use crate::tail::fake::FakeLog;

    const HOUR_MS: i64 = 3_600_000;

    /// The growth of a log that is `hours` old, and got `leaves_in(hour)` leaves in each hour.
    async fn growth(
        hours: i64,
        retention: Option<Duration>,
        erased: u64,
        leaves_in: fn(i64) -> i64,
    ) -> AuditGrowth {
        let limits = LogLimits {
            retention,
            ..LogLimits::default()
        };
        measured(log_of(hours, leaves_in), hours, limits, erased).await
    }

    fn log_of(hours: i64, leaves_in: fn(i64) -> i64) -> Arc<FakeLog> {
        let log = FakeLog::new(0);
        let mut size = 0;
        for hour in 0..hours {
            for number in 0..leaves_in(hour) {
                log.append_leaf(&Leaf {
                    version: 1,
                    index: size,
                    time_ms: hour * HOUR_MS + number * HOUR_MS / leaves_in(hour),
                    ..Leaf::default()
                });
                size += 1;
            }
        }
        log
    }

    async fn measured(
        log: Arc<FakeLog>,
        hours: i64,
        limits: LogLimits,
        erased: u64,
    ) -> AuditGrowth {
        let size = log.head().size;
        let bytes = (size - log.first_local()) * 200;
        let disk = Arc::new(SimDisk::new(1));
        let log: Arc<dyn CommittedLeaves> = log;
        let opened = SearchIndex::open_in(disk, log, Path::new("/"), 1_024).await;
        let (search, keeper) = opened.unwrap();
        keeper.catch_up_once().await;
        let measured = measure(&search, size, bytes, hours * HOUR_MS, limits, erased);
        measured.await.unwrap()
    }

    async fn rate(hours: i64, leaves_in: fn(i64) -> i64) -> u64 {
        growth(hours, None, 0, leaves_in).await.leaves_per_day
    }

    #[tokio::test]
    async fn the_rate_follows_steady_and_recurring_load_but_not_one_burst() {
        assert_eq!(rate(5, |_| 100).await, 0, "too young");
        assert_eq!(rate(7, |_| 10).await, 240);
        let enrolment: fn(i64) -> i64 = |hour| if hour == 3 { 2_000 } else { 10 };
        assert_eq!(rate(7, enrolment).await, 240);
        assert_eq!(rate(25, enrolment).await, 240);
        let grown: fn(i64) -> i64 = |hour| if hour < 176 { 1 } else { 20 };
        assert_eq!(rate(200, grown).await, 480);
        let nightly: fn(i64) -> i64 = |hour| if hour % 24 == 2 { 100 } else { 1 };
        assert_eq!(rate(200, nightly).await, 123);
    }

    #[tokio::test]
    async fn a_window_is_measured_without_the_archive() {
        // In the last case, the release has stalled.
        for (window_hours, released_hours, due_hours) in [(2, 28, 26), (8, 21, 19), (8, 10, 18)] {
            let log = log_of(30, |_| 256);
            log.release(released_hours * 256);
            log.archive.set_down(true);
            let limits = LogLimits {
                retention: None,
                window: Some(Duration::from_hours(window_hours)),
                has_archive: true,
            };
            let expected = AuditGrowth {
                leaves_per_day: 24 * 256,
                bytes_per_leaf: 200,
                retained_leaves: (30 - released_hours) * 256,
                erasure_behind: false,
                archive_due: 29 * 256,
                release_due: due_hours * 256,
                backups: None,
            };
            assert_eq!(measured(log, 30, limits, 0).await, expected);
        }
    }

    #[tokio::test]
    async fn erased_leaves_do_not_dilute_the_size_of_new_ones() {
        let kept = growth(48, None, 0, |_| 10).await;
        assert_eq!((kept.bytes_per_leaf, kept.retained_leaves), (200, 480));
        let erased = growth(48, Some(DAY), 240, |_| 10).await;
        assert_eq!((erased.bytes_per_leaf, erased.retained_leaves), (300, 240));
    }

    #[tokio::test]
    async fn retention_counts_only_while_erasure_keeps_up() {
        let working = growth(48, Some(DAY), 235, |_| 10).await;
        let blocked = growth(48, Some(DAY), 0, |_| 10).await;
        let until = |growth| time_until_full(growth, 480_000, Some(DAY));
        assert_eq!(until(&working), Some(20 * DAY));
        assert_eq!(until(&blocked), Some(10 * DAY));
    }
}
