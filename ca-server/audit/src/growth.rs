//! Measures the growth of the audit log, as input to `mintmark_events::forecast`.
//!
//! The growth rate is derived from the timestamps in the log, so it is the same on every server and survives restarts.

use std::time::Duration;

use mintmark_events::forecast::ERASED_LEAF_BYTES;
use mintmark_proto::mintmark::cluster::v1::AuditGrowth;

use super::search::{SearchError, SearchIndex};

const HOUR_MS: i64 = 3_600_000;
/// The windows over which growth is measured. The higher rate is used. The one-day window reacts quickly to a growing
/// fleet, and the one-week window includes nightly peaks.
const WINDOW_HOURS: [i64; 2] = [24, 7 * 24];
/// The window used when the log is less than a day old. No forecast is made until the log is at least this old.
const FIRST_WINDOW_HOURS: i64 = 6;
/// Number of equal intervals in a window.
const INTERVALS: i64 = 12;
/// Number of busiest intervals that are capped at the count of the next busiest interval. This is two because a burst
/// can straddle an interval boundary.
const CAPPED_INTERVALS: usize = 2;
/// Maximum erasure lag before the forecast stops taking erasure into account. A lost server or sink blocks erasure
/// indefinitely.
const ERASURE_LAG_MAX_MS: i64 = HOUR_MS;
/// The files of a small log are mostly preallocated space, so their size does not predict growth.
const LEAF_BYTES_MAX: u64 = 700;

/// Measures the growth of a log that has `size` leaves and occupies `bytes` on disk. The first `erased` leaves have
/// been erased.
pub(super) async fn measure(
    search: &SearchIndex,
    size: u64,
    bytes: u64,
    now_ms: i64,
    retention: Option<Duration>,
    erased: u64,
) -> Result<AuditGrowth, SearchError> {
    let mut leaves_per_day: Option<u64> = None;
    for hours in WINDOW_HOURS {
        leaves_per_day = leaves_per_day.max(daily_rate(search, size, now_ms, hours).await?);
    }
    if leaves_per_day.is_none() {
        leaves_per_day = daily_rate(search, size, now_ms, FIRST_WINDOW_HOURS).await?;
    }
    let overdue = match retention {
        Some(retention) => {
            let retention_ms = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
            let oldest_kept = now_ms.saturating_sub(retention_ms);
            search
                .first_leaf_since(oldest_kept.saturating_sub(ERASURE_LAG_MAX_MS), size)
                .await?
        }
        None => 0,
    };
    let retained_leaves = size.saturating_sub(erased);
    let retained_bytes = bytes.saturating_sub(erased.saturating_mul(ERASED_LEAF_BYTES));
    let bytes_per_leaf = retained_bytes.checked_div(retained_leaves);
    let bytes_per_leaf = bytes_per_leaf.unwrap_or(LEAF_BYTES_MAX);
    Ok(AuditGrowth {
        leaves_per_day: leaves_per_day.unwrap_or(0),
        bytes_per_leaf: bytes_per_leaf.clamp(ERASED_LEAF_BYTES, LEAF_BYTES_MAX),
        retained_leaves,
        erasure_behind: erased < overdue,
    })
}

/// Returns the leaves per day over the last `hours`, excluding the largest burst, or `None` if the log does not cover
/// that period.
async fn daily_rate(
    search: &SearchIndex,
    size: u64,
    now_ms: i64,
    hours: i64,
) -> Result<Option<u64>, SearchError> {
    let window_ms = hours * HOUR_MS;
    let start_ms = now_ms.saturating_sub(window_ms);
    let mut first = search.first_leaf_since(start_ms, size).await?;
    if first == 0 {
        return Ok(None);
    }
    let mut counts = Vec::new();
    for interval in 1..=INTERVALS {
        let end_ms = start_ms.saturating_add(window_ms / INTERVALS * interval);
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
    Ok(Some(total.saturating_mul(24) / hours.unsigned_abs()))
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

    const DAY: Duration = Duration::from_hours(24);

    /// The growth of a log that is `hours` old, and got `leaves_in(hour)` leaves in each hour.
    async fn growth(
        hours: i64,
        retention: Option<Duration>,
        erased: u64,
        leaves_in: fn(i64) -> i64,
    ) -> AuditGrowth {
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
        let disk = Arc::new(SimDisk::new(1));
        let log: Arc<dyn CommittedLeaves> = log;
        let opened = SearchIndex::open_in(disk, log, Path::new("/"), 1_024).await;
        let (search, keeper) = opened.unwrap();
        keeper.catch_up_once().await;
        let measured = measure(
            &search,
            size,
            size * 200,
            hours * HOUR_MS,
            retention,
            erased,
        );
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
