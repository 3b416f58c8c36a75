//! Checks that a server has enough disk space for the audit log's growth over the coming months.

use std::time::Duration;

use mintmark_events::forecast::{
    is_release_stalled, local_window, retention_period, time_until_full, total_bytes_per_leaf,
    window_fits,
};
use mintmark_identity::validity::DurationText;
use mintmark_proto::mintmark::cluster::v1::{AuditGrowth, Member, Status};

use super::audit_archive::{GUIDE, reports};
use crate::finding::{Finding, Severity};

const DAY_SECONDS: u64 = 24 * 60 * 60;
/// Minimum number of days of audit log growth that a disk should have room for.
const HEADROOM_MIN_DAYS: u64 = 60;
/// The local windows that are suggested, longest first.
const SUGGESTED_WINDOW_DAYS: [u64; 3] = [30, 7, 1];

/// Returns the disk usage forecast for a server, if the server reports the required data.
pub fn finding(member: &Member, status: &Status) -> Option<Finding> {
    let own_log = status
        .audit_log
        .filter(|_| member.node_id == status.node_id);
    let health = member
        .health
        .as_ref()
        .filter(|health| health.disk_size_bytes > 0);
    let reported = health.and_then(|health| Some((health.audit_growth?, health.disk_free_bytes)));
    let (growth, free) = reported.or_else(|| {
        // Servers running an older release report only their own figures, and only for the last day.
        let log = own_log?;
        let is_older = status.commit_probe.is_none();
        let growth = AuditGrowth {
            leaves_per_day: if is_older { log.leaves_last_day } else { 0 },
            bytes_per_leaf: log.bytes.checked_div(log.leaves)?,
            retained_leaves: log.leaves,
            ..AuditGrowth::default()
        };
        Some((growth, log.free_bytes))
    })?;
    let retention = retention_period(status.settings.as_ref());
    let Some(days) = days_until_full(&growth, free, retention) else {
        let size = |bytes| format!("the audit log uses {}", megabytes(bytes));
        return own_log.map(|log| Finding::ok("audit-log", size(log.bytes)));
    };
    let daily = growth
        .leaves_per_day
        .saturating_mul(total_bytes_per_leaf(&growth));
    let settings = status.settings.as_ref();
    let window = settings.and_then(|settings| local_window(settings.keep_local_seconds));
    let window = window.filter(|window| window_fits(&growth, free, *window));
    // Only the leader knows some of the reasons.
    let is_stalled = reports(status).any(|one| is_release_stalled(&one.growth, one.archive));
    if let Some(window) = window.filter(|_| !is_stalled) {
        let (window, daily) = (DurationText(window), megabytes(daily));
        let what = format!(
            "the disk has room for the audit log's local window of {window}, at {daily} a day"
        );
        return Some(Finding::ok("audit-log", what));
    }
    let subject = if growth.backups.is_some() {
        "the audit log and its backups grow"
    } else {
        "the audit log grows"
    };
    let what = format!(
        "{subject} by {} a day: the disk will be full in {days} days",
        megabytes(daily)
    );
    if days >= HEADROOM_MIN_DAYS {
        return Some(Finding::ok("audit-log", what));
    }
    let finding = Finding::new("audit-log", Severity::Warning, what);
    if growth.backups.is_some() && window.is_none() {
        let why = "each backup contains the local log; the server deletes backups early to keep room for its data";
        return Some(finding.with_reason(why).fix(super::backups::SPACE_ADVICE));
    }
    let finding = finding.with_reason("a server stops when its disk is full");
    let has_archive = reports(status).any(|one| !one.archive.url.is_empty());
    Some(match window {
        Some(_) => finding
            .fix("resolve the `audit-archive` finding, so that servers release old events again"),
        None => finding.fix(advice(&growth, free, daily, has_archive)),
    })
}

/// Suggests a window only if it would clear the finding.
fn advice(growth: &AuditGrowth, free: u64, daily: u64, has_archive: bool) -> String {
    let year = megabytes(daily.saturating_mul(365));
    let enlarge =
        format!("enlarge the disk; a year takes {year} (`mintmark help runbooks/full-disk`)");
    if growth.erasure_behind {
        return format!(
            "{enlarge}; erasure is behind because it waits for every server and audit sink: see the `quorum` and \
             `audit sinks` findings"
        );
    }
    // Twice the window leaves room for an outage of the archive, and for space that is not reclaimed yet.
    let fits = |days: &u64| window_fits(growth, free, Duration::from_secs(2 * days * DAY_SECONDS));
    let Some(days) = SUGGESTED_WINDOW_DAYS.into_iter().find(fits) else {
        return enlarge;
    };
    let window = format!("{days}d");
    let limit =
        format!("run `mintmark cluster settings --audit-keep-local {window}`; or {enlarge}");
    if has_archive {
        limit
    } else {
        format!("configure an archive ({GUIDE}), then {limit}")
    }
}

fn days_until_full(growth: &AuditGrowth, free: u64, retention: Option<Duration>) -> Option<u64> {
    time_until_full(growth, free, retention).map(|left| left.as_secs() / DAY_SECONDS)
}

pub(super) fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1_000_000))
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::{
        AuditArchiveHealth, BackupUsage, Health, LogGrowth,
    };
    use mintmark_proto::mintmark::state::v1::Settings;

    use super::*;

    const GB: u64 = 1_000_000_000;

    /// The finding for another server, whose log grows by 250 MB a day.
    fn found(disk_free_bytes: u64, retention_days: u64) -> Finding {
        found_with(disk_free_bytes, retention_days, None)
    }

    fn found_with(
        disk_free_bytes: u64,
        retention_days: u64,
        leaders_archive: Option<AuditArchiveHealth>,
    ) -> Finding {
        let health = Health {
            disk_free_bytes,
            disk_size_bytes: 1_000 * GB,
            audit_growth: Some(AuditGrowth {
                leaves_per_day: 1_000_000,
                bytes_per_leaf: 250,
                retained_leaves: 10_000_000,
                ..AuditGrowth::default()
            }),
            ..Health::default()
        };
        let member = Member {
            node_id: 2,
            health: Some(health),
            ..Member::default()
        };
        let settings = Settings {
            keep_issuances_seconds: retention_days * DAY_SECONDS,
            keep_local_seconds: leaders_archive
                .as_ref()
                .map_or(0, |one| one.keep_local_seconds),
            ..Settings::default()
        };
        let mut leader = Member::default();
        leader.health.get_or_insert_default().audit_archive = leaders_archive;
        let status = Status {
            settings: Some(settings),
            members: vec![leader],
            ..Status::default()
        };
        finding(&member, &status).unwrap()
    }

    #[test]
    fn a_disk_that_the_audit_log_will_fill_is_found_until_old_leaves_are_erased() {
        let filling = found(7 * GB, 0);
        assert_eq!(filling.severity, Severity::Warning);
        assert!(filling.what.ends_with("full in 28 days"), "{filling:?}");
        assert!(
            filling.fix.starts_with("configure an archive"),
            "{filling:?}"
        );
        assert_eq!(found(7 * GB, 7).severity, Severity::Ok);
    }

    #[test]
    fn the_suggested_window_clears_the_disk_forecast_while_events_are_released() {
        let found = |days: u64, blocked_by: &str| {
            let archive = AuditArchiveHealth {
                url: "s3://audit".into(),
                keep_local_seconds: days * DAY_SECONDS,
                release_blocked_by: blocked_by.into(),
                ..AuditArchiveHealth::default()
            };
            found_with(7 * GB, 0, Some(archive))
        };
        for days in [0, 90] {
            let fix = found(days, "").fix;
            assert!(
                fix.starts_with("run `mintmark cluster settings --audit-keep-local 7d`"),
                "{fix}"
            );
        }
        assert_eq!(found(7, "").severity, Severity::Ok);
        let blocked = found(7, "a sink is behind");
        assert!(blocked.what.ends_with("full in 28 days"), "{blocked:?}");
        assert!(blocked.fix.contains("`audit-archive`"), "{blocked:?}");
    }

    #[test]
    fn backups_on_the_data_volume_are_part_of_the_forecast() {
        let growth = |copies| AuditGrowth {
            leaves_per_day: 1_000_000,
            bytes_per_leaf: 250,
            retained_leaves: 4_000_000,
            backups: Some(BackupUsage {
                copies,
                interval_seconds: 3_600,
                latest_bytes: GB,
                stored_bytes: 2 * GB,
                reserved_bytes: 2 * GB,
            }),
            ..AuditGrowth::default()
        };
        for (copies, days, severity) in [
            (3, 97, Severity::Ok),
            (19, 16, Severity::Warning),
            (200, 4, Severity::Warning),
        ] {
            let mut member = Member::default();
            let health = member.health.get_or_insert_default();
            (health.disk_free_bytes, health.disk_size_bytes) = (100 * GB, 200 * GB);
            health.audit_growth = Some(growth(copies));
            let found = finding(&member, &Status::default()).unwrap();
            assert!(
                found.what.ends_with(&format!("full in {days} days")),
                "{found:?}"
            );
            assert_eq!(found.severity, severity);
            let month = Duration::from_secs(30 * DAY_SECONDS);
            assert_eq!(
                window_fits(&growth(copies), 100 * GB, month),
                severity == Severity::Ok
            );
        }
    }

    #[test]
    fn a_larger_disk_is_the_only_advice_where_no_window_fits() {
        let growth = AuditGrowth {
            leaves_per_day: 1_000_000,
            bytes_per_leaf: 250,
            ..AuditGrowth::default()
        };
        let fix = advice(&growth, GB / 10, GB / 4, true);
        assert!(
            fix.starts_with("enlarge the disk; a year takes 91250 MB"),
            "{fix}"
        );
        assert_eq!(found(2 * GB, 1).severity, Severity::Warning);
        assert_eq!(found(92 * GB, 0).severity, Severity::Ok);
    }

    #[test]
    fn an_older_server_gets_a_forecast_from_its_last_day() {
        let status = Status {
            audit_log: Some(LogGrowth {
                leaves: 10_000_000,
                leaves_last_day: 1_000_000,
                bytes: 5 * GB,
                free_bytes: 20 * GB,
            }),
            ..Status::default()
        };
        let filling = finding(&Member::default(), &status).unwrap();
        assert!(filling.what.ends_with("full in 40 days"), "{filling:?}");
    }
}
