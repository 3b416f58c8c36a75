//! Checks that a server has enough disk space for the audit log's growth over the coming months.

use std::time::Duration;

use mintmark_events::forecast::{retention_period, time_until_full};
use mintmark_proto::mintmark::cluster::v1::{AuditGrowth, Member, Status};

use crate::finding::{Finding, Severity};

const DAY_SECONDS: u64 = 24 * 60 * 60;
/// Minimum number of days of audit log growth that a disk should have room for.
const HEADROOM_MIN_DAYS: u64 = 60;
/// The retention periods that are suggested, longest first.
const SUGGESTED_RETENTION_DAYS: [u64; 3] = [30, 7, 1];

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
            erasure_behind: false,
        };
        Some((growth, log.free_bytes))
    })?;
    let retention = retention_period(status.settings.as_ref());
    let Some(days) = days_until_full(&growth, free, retention) else {
        let size = |bytes| format!("the audit log uses {}", megabytes(bytes));
        return own_log.map(|log| Finding::ok("audit-log", size(log.bytes)));
    };
    let daily = growth.leaves_per_day.saturating_mul(growth.bytes_per_leaf);
    let what = format!(
        "the audit log grows by {} a day: the disk will be full in {days} days",
        megabytes(daily)
    );
    if days >= HEADROOM_MIN_DAYS {
        return Some(Finding::ok("audit-log", what));
    }
    let finding = Finding::new("audit-log", Severity::Warning, what);
    let finding = finding.with_reason("a server stops when its disk is full");
    Some(finding.fix(advice(&growth, free, daily)))
}

/// Suggests a retention period only if it would clear the finding.
fn advice(growth: &AuditGrowth, free: u64, daily: u64) -> String {
    let year = megabytes(daily.saturating_mul(365));
    let enlarge =
        format!("enlarge the disk; a year takes {year} (`mintmark help runbooks/full-disk`)");
    if growth.erasure_behind {
        return format!(
            "{enlarge}; erasure is behind because it waits for every server and audit sink: see the `quorum` and \
             `audit sinks` findings"
        );
    }
    let is_enough = |days: &u64| {
        let retention = Some(Duration::from_secs(days * DAY_SECONDS));
        days_until_full(growth, free, retention).is_some_and(|left| left >= HEADROOM_MIN_DAYS)
    };
    match SUGGESTED_RETENTION_DAYS.into_iter().find(is_enough) {
        None => enlarge,
        Some(days) => format!(
            "{enlarge}; or permanently erase the details of old issuances: `mintmark cluster settings` with \
             --audit-keep-issuances {days}d"
        ),
    }
}

fn days_until_full(growth: &AuditGrowth, free: u64, retention: Option<Duration>) -> Option<u64> {
    time_until_full(growth, free, retention).map(|left| left.as_secs() / DAY_SECONDS)
}

fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1_000_000))
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::{Health, LogGrowth};
    use mintmark_proto::mintmark::state::v1::Settings;

    use super::*;

    const GB: u64 = 1_000_000_000;

    /// The finding for another server, whose log grows by 250 MB a day.
    fn found(disk_free_bytes: u64, retention_days: u64) -> Finding {
        let health = Health {
            disk_free_bytes,
            disk_size_bytes: 1_000 * GB,
            audit_growth: Some(AuditGrowth {
                leaves_per_day: 1_000_000,
                bytes_per_leaf: 250,
                retained_leaves: 10_000_000,
                erasure_behind: false,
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
            ..Settings::default()
        };
        let status = Status {
            settings: Some(settings),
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
            filling.fix.ends_with("--audit-keep-issuances 7d"),
            "{filling:?}"
        );
        assert_eq!(found(7 * GB, 7).severity, Severity::Ok);
    }

    #[test]
    fn a_larger_disk_is_the_only_advice_where_retention_would_not_help() {
        let filling = found(2 * GB, 0);
        assert!(filling.fix.contains("a year takes 91250 MB"), "{filling:?}");
        assert!(!filling.fix.contains("--audit-keep"), "{filling:?}");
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
