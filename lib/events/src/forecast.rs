//! Forecasts when the audit log will fill a server's disk, including its copies in backups on the same volume.

use std::time::Duration;

use mintmark_proto::mintmark::cluster::v1::{AuditArchiveHealth, AuditGrowth, Health};
use mintmark_proto::mintmark::state::v1::Settings;

const DAY_SECONDS: u64 = 24 * 3_600;
/// Disk usage of an erased leaf, including its hash, time and action, and its entries in the tiles and the search
/// index.
pub const ERASED_LEAF_BYTES: u64 = 100;
/// Typical size of a leaf in a backup.
pub const BACKUP_LEAF_BYTES: u64 = 350;
/// Daily growth with 1,000 agents, ten entries per node and the default TTL, for estimates before anything is measured.
pub const DAILY_BYTES_PER_1000_AGENTS: u64 = 170_000_000;

/// The settings that limit the size of the log on a server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogLimits {
    pub retention: Option<Duration>,
    pub window: Option<Duration>,
    pub has_archive: bool,
}

/// Returns the local window for a `keep_local_seconds` setting.
#[must_use]
pub fn local_window(seconds: u64) -> Option<Duration> {
    (seconds != 0).then(|| Duration::from_secs(seconds))
}

/// Returns the age that local events can reach. It exceeds the window because servers release events in steps.
#[must_use]
pub fn peak_age(window: Duration) -> Duration {
    window.saturating_add(window / 8)
}

/// The retention period used for forecasts. This is the period for issuance events, which make up nearly all of a large
/// log.
#[must_use]
pub fn retention_period(settings: Option<&Settings>) -> Option<Duration> {
    let seconds = settings?.keep_issuances_seconds;
    (seconds != 0).then(|| Duration::from_secs(seconds))
}

/// Returns the space that a new leaf eventually takes, in the log and in all backups on the same volume.
#[must_use]
pub fn total_bytes_per_leaf(growth: &AuditGrowth) -> u64 {
    let backups = growth.backups.unwrap_or_default();
    // The average overstates it if a backup consists mostly of the state.
    let each = (backups.latest_bytes / growth.retained_leaves.max(1)).min(BACKUP_LEAF_BYTES);
    growth
        .bytes_per_leaf
        .saturating_add(each.saturating_mul(backups.copies))
}

/// Returns the space that remains once all backups have the size of the latest, or `None` if they do not fit.
fn free_after_backups(growth: &AuditGrowth, free_bytes: u64) -> Option<u64> {
    let backups = growth.backups.unwrap_or_default();
    let usable = free_bytes
        .saturating_add(backups.stored_bytes)
        .checked_sub(backups.reserved_bytes)?;
    usable.checked_sub(backups.copies.saturating_mul(backups.latest_bytes))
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
    let backups = growth.backups.unwrap_or_default();
    let Some(free_bytes) = free_after_backups(growth, free_bytes) else {
        let fitting =
            free_bytes.saturating_sub(backups.reserved_bytes) / backups.latest_bytes.max(1);
        return Some(Duration::from_secs(
            fitting.saturating_mul(backups.interval_seconds),
        ));
    };
    let retention = retention.filter(|_| !growth.erasure_behind);
    let per_day = u128::from(growth.leaves_per_day);
    // Number of leaves that will be appended before the erasure rate catches up with the append rate.
    let before_erasure = retention.map_or(u128::MAX, |retention| {
        let kept = per_day * u128::from(retention.as_secs()) / u128::from(DAY_SECONDS);
        kept.saturating_sub(growth.retained_leaves.into())
    });
    let (free, leaf) = (
        u128::from(free_bytes),
        u128::from(total_bytes_per_leaf(growth)),
    );
    let whole = free.checked_div(leaf)?;
    // A backup has no tiles or index, which make up about half of an erased leaf.
    let erased = u128::from(ERASED_LEAF_BYTES) * (2 + u128::from(backups.copies)) / 2;
    let fitting = if whole <= before_erasure {
        whole
    } else {
        before_erasure + (free - before_erasure * leaf) / erased
    };
    let seconds = (fitting * u128::from(DAY_SECONDS)).checked_div(per_day)?;
    Some(Duration::from_secs(seconds.try_into().unwrap_or(u64::MAX)))
}

/// Returns true if the log stops growing before it consumes `free_bytes`, provided that old events are released.
#[must_use]
pub fn window_fits(growth: &AuditGrowth, free_bytes: u64, window: Duration) -> bool {
    let seconds = peak_age(window).as_secs();
    let peak = growth.leaves_per_day.saturating_mul(seconds) / DAY_SECONDS;
    let more = peak.saturating_sub(growth.retained_leaves);
    let needed = more.saturating_mul(total_bytes_per_leaf(growth));
    free_after_backups(growth, free_bytes).is_some_and(|free| needed <= free)
}

/// Returns true if a server's report shows that events stay on its disk after they leave the window.
#[must_use]
pub fn is_release_stalled(growth: &AuditGrowth, archive: &AuditArchiveHealth) -> bool {
    !archive.problem.is_empty()
        || (!archive.damaged.is_empty() && !archive.drop_unarchived)
        || archive.archived < growth.archive_due
        || !archive.release_blocked_by.is_empty()
        || archive.released < growth.release_due
}

/// Returns the time until the log fills the disk of the server that reported `health`, or `None` if it is not expected
/// to.
#[must_use]
pub fn time_left(health: &Health, retention: Option<Duration>) -> Option<Duration> {
    let growth = health.audit_growth.filter(|_| health.disk_size_bytes > 0)?;
    let free = health.disk_free_bytes;
    let archive = health.audit_archive.as_ref();
    let releasing = archive.filter(|archive| !is_release_stalled(&growth, archive));
    match releasing.and_then(|archive| local_window(archive.keep_local_seconds)) {
        Some(window) if window_fits(&growth, free, window) => None,
        _ => time_until_full(&growth, free, retention),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(DAY_SECONDS);

    #[test]
    fn a_window_bounds_the_log_only_while_it_fits_and_events_are_released() {
        let left = |change: fn(&mut AuditArchiveHealth)| {
            let mut archive = AuditArchiveHealth {
                keep_local_seconds: 22 * DAY_SECONDS,
                archived: 900,
                released: 256,
                ..AuditArchiveHealth::default()
            };
            change(&mut archive);
            let health = Health {
                disk_free_bytes: 8_000_000,
                disk_size_bytes: 10_000_000,
                audit_growth: Some(AuditGrowth {
                    leaves_per_day: 1_000,
                    bytes_per_leaf: 400,
                    retained_leaves: 5_000,
                    archive_due: 900,
                    release_due: 256,
                    ..AuditGrowth::default()
                }),
                audit_archive: Some(archive),
                ..Health::default()
            };
            time_left(&health, None)
        };
        assert_eq!(left(|_| {}), None);
        let filling = Some(20 * DAY);
        assert_eq!(
            left(|a| (a.archived, a.drop_unarchived) = (0, true)),
            filling
        );
        assert_eq!(left(|a| a.keep_local_seconds = 0), filling);
        assert_eq!(left(|a| a.keep_local_seconds += DAY_SECONDS), filling);
        assert_eq!(left(|a| a.keep_local_seconds = u64::MAX), filling);
        assert_eq!(left(|a| a.problem = "down".into()), filling);
        assert_eq!(left(|a| a.damaged = vec!["tile".into()]), filling);
        assert_eq!(left(|a| a.release_blocked_by = "ca2".into()), filling);
        assert_eq!(left(|a| a.archived -= 1), filling);
        assert_eq!(left(|a| a.released = 0), filling);
    }

    #[test]
    fn retention_slows_growth_once_leaves_reach_their_age() {
        let growth = AuditGrowth {
            leaves_per_day: 1_000,
            bytes_per_leaf: 400,
            retained_leaves: 5_000,
            ..AuditGrowth::default()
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
