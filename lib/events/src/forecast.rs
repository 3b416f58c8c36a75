//! Forecasts when the audit log will fill a server's disk.

use std::time::Duration;

use mintmark_proto::mintmark::cluster::v1::AuditGrowth;
use mintmark_proto::mintmark::state::v1::Settings;

const DAY_SECONDS: u64 = 24 * 3_600;
/// Disk usage of an erased leaf, including its hash, time and action, and its entries in the tiles and the search
/// index.
pub const ERASED_LEAF_BYTES: u64 = 100;

/// The retention period used for forecasts. This is the period for issuance events, which make up nearly all of a large
/// log.
#[must_use]
pub fn retention_period(settings: Option<&Settings>) -> Option<Duration> {
    let seconds = settings?.keep_issuances_seconds;
    (seconds != 0).then(|| Duration::from_secs(seconds))
}

/// Returns the time until the log consumes `free_bytes`, or `None` if the log is not growing.
///
/// Retention slows growth but does not stop it, because the hashes of erased leaves are kept.
#[must_use]
pub fn time_until_full(
    growth: &AuditGrowth,
    free_bytes: u64,
    retention: Option<Duration>,
) -> Option<Duration> {
    let retention = retention.filter(|_| !growth.erasure_behind);
    let per_day = u128::from(growth.leaves_per_day);
    // Number of leaves that will be appended before the erasure rate catches up with the append rate.
    let before_erasure = retention.map_or(u128::MAX, |retention| {
        let kept = per_day * u128::from(retention.as_secs()) / u128::from(DAY_SECONDS);
        kept.saturating_sub(growth.retained_leaves.into())
    });
    let (free, leaf) = (u128::from(free_bytes), u128::from(growth.bytes_per_leaf));
    let whole = free.checked_div(leaf)?;
    let fitting = match whole <= before_erasure {
        true => whole,
        false => before_erasure + (free - before_erasure * leaf) / u128::from(ERASED_LEAF_BYTES),
    };
    let seconds = (fitting * u128::from(DAY_SECONDS)).checked_div(per_day)?;
    Some(Duration::from_secs(seconds.try_into().unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(DAY_SECONDS);

    #[test]
    fn retention_slows_growth_once_leaves_reach_their_age() {
        let growth = AuditGrowth {
            leaves_per_day: 1_000,
            bytes_per_leaf: 400,
            retained_leaves: 5_000,
            erasure_behind: false,
        };
        let until = |retention| time_until_full(&growth, 8_000_000, retention);
        assert_eq!(until(None), Some(20 * DAY));
        assert_eq!(until(Some(90 * DAY)), Some(20 * DAY));
        assert_eq!(until(Some(15 * DAY)), Some(50 * DAY));
        assert_eq!(until(Some(5 * DAY)), Some(80 * DAY));
        let idle = AuditGrowth {
            leaves_per_day: 0,
            ..growth
        };
        assert_eq!(time_until_full(&idle, 1, None), None);
    }
}
