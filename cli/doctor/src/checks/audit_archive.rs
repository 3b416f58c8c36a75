//! Checks the audit archive and the release of old events.
//!
//! The check uses only the health that servers exchange, so it gives the same result on every server, and never waits
//! for the archive.

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_events::forecast::{retention_period, time_until_full};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::validity::DurationText;
use mintmark_proto::mintmark::cluster::v1::{
    AuditArchiveHealth, AuditGrowth, Health, Member, Status,
};

use super::audit_disk::megabytes;
use crate::finding::{Finding, Severity};

pub(super) const GUIDE: &str = "`mintmark help guides/audit-archive`";
const CRITICAL_TIME_LEFT: Duration = Duration::from_hours(48);
/// Maximum number of damaged objects that the finding names.
const NAMED_OBJECTS_MAX: usize = 5;

/// A foreign log counts as active if it is at most this far behind the cluster's own.
const ACTIVE_LOG_LAG_MAX_MS: i64 = 60 * 60 * 1000;

/// One server's view of the archive.
pub(super) struct ArchiveReport<'a> {
    member: &'a Member,
    pub archive: &'a AuditArchiveHealth,
    pub growth: AuditGrowth,
}

struct Fault {
    what: String,
    fix: &'static str,
}

fn reachable(status: &Status) -> impl Iterator<Item = (&Member, &Health)> {
    let members = status.members.iter().filter(|member| !member.silent);
    members.filter_map(|member| Some((member, member.health.as_ref()?)))
}

pub(super) fn reports(status: &Status) -> impl Iterator<Item = ArchiveReport<'_>> {
    reachable(status).filter_map(|(member, health)| {
        Some(ArchiveReport {
            member,
            archive: health.audit_archive.as_ref()?,
            growth: health.audit_growth.unwrap_or_default(),
        })
    })
}

/// Returns `None` if no server has an archive or a window.
pub(super) fn finding(status: &Status) -> Option<Finding> {
    reports(status).next()?;
    let leader = reports(status).find(|one| one.member.node_id == status.leader);
    let faults = [differing_urls(status), failure(status), damage(status)];
    let mut faults: Vec<Fault> = faults.into_iter().flatten().collect();
    // A delay is only a symptom of the other faults.
    if faults.is_empty() {
        faults.extend(leader.as_ref().and_then(delay));
    }
    let Some(first) = faults.first() else {
        return Some(progress(leader.map(|leader| leader.archive)));
    };
    let fix = match leader.map(|leader| &leader.archive.withheld_log) {
        Some(log) if !log.is_empty() => format!(
            "mintmark cluster settings --audit-archive-writer {log} # never in a drill; first stop the other cluster"
        ),
        _ => format!("{}; see {GUIDE}", first.fix),
    };
    let (left, disk) = time_left(status).unzip();
    let severity = if left.is_some_and(|left| left < CRITICAL_TIME_LEFT) {
        Severity::Critical
    } else {
        Severity::Warning
    };
    let why = "issuance continues, but old events stay on the servers until their disks are full";
    let what: Vec<String> = faults.into_iter().map(|one| one.what).chain(disk).collect();
    Some(
        Finding::new("audit-archive", severity, what.join("; "))
            .with_reason(why)
            .fix(fix),
    )
}

/// Reports conditions that do not stop archiving.
pub(super) fn store_findings(status: &Status) -> Vec<Finding> {
    let mut findings = Vec::new();
    let Some(ArchiveReport {
        member, archive, ..
    }) = reports(status).find(|one| one.member.node_id == status.leader)
    else {
        return findings;
    };
    let (url, log) = (&archive.url, &archive.foreign_log);
    if !log.is_empty() {
        let lag_ms = archive
            .archived_at_ms
            .saturating_sub(archive.foreign_log_until_ms);
        let severity = if lag_ms < ACTIVE_LOG_LAG_MAX_MS {
            Severity::Warning
        } else {
            Severity::Info
        };
        let until = Timestamp::from_unix_millis(archive.foreign_log_until_ms);
        let what =
            format!("a restored copy of this cluster wrote {url}/{log}, most recently at {until}");
        let fix = format!(
            "if it was a drill, stop it, and delete that directory or restore with `--exclude-log {log}`; otherwise, see `mintmark help runbooks/split-cluster`"
        );
        findings.push(
            Finding::new("archive-logs", severity, what)
                .with_reason(
                    "a restore must choose whether to reapply that log's bans and deletions",
                )
                .fix(fix),
        );
    }
    if !archive.deletion_problem.is_empty() {
        let what = format!(
            "the servers do not delete expired objects: {}",
            archive.deletion_problem
        );
        findings.push(
            Finding::new("archive-expiry", Severity::Info, what)
                .with_reason(
                    "expired events remain in the store, unless a lifecycle rule deletes them",
                )
                .fix(format!(
                    "allow the deletion, or use a lifecycle rule; see {GUIDE}"
                )),
        );
    }
    if archive.is_on_data_volume {
        let what = format!(
            "{url} is on the same file system as the data directory of {}",
            member.name
        );
        findings.push(
            Finding::new("archive-disk", Severity::Info, what)
                .with_reason("releasing events frees no space, and they are lost with that disk")
                .fix("check the path and its mount, and move the directory to another volume"),
        );
    }
    findings
}

fn differing_urls(status: &Status) -> Option<Fault> {
    let mut urls = reachable(status).map(|(member, health)| {
        let url = health.audit_archive.as_ref().map(|one| one.url.as_str());
        (
            &member.name,
            url.filter(|url| !url.is_empty()).unwrap_or("none"),
        )
    });
    let (name, url) = urls.next()?;
    let (other, other_url) = urls.find(|(_, other)| *other != url)?;
    Some(Fault {
        what: format!(
            "the servers have different archives: {url} on {name}, {other_url} on {other}"
        ),
        fix: "set the same `audit.archive.url` on every server, and restart those that you change",
    })
}

/// Prefers the leader's error, because only the leader writes.
fn failure(status: &Status) -> Option<Fault> {
    let failing = || reports(status).filter(|one| !one.archive.problem.is_empty());
    let archive = failing()
        .min_by_key(|one| one.member.node_id != status.leader)?
        .archive;
    let names: Vec<&str> = failing().map(|one| one.member.name.as_str()).collect();
    let since = Timestamp::from_unix_millis(archive.problem_since_ms);
    Some(Fault {
        what: format!(
            "the archive has been unusable on {} since {since}: {}",
            names.join(", "),
            archive.problem
        ),
        fix: "correct the reported cause, and the servers resume automatically. If the archive is permanently lost, \
              the last resort is to abandon it",
    })
}

fn damage(status: &Status) -> Option<Fault> {
    let mut paths = BTreeSet::new();
    for report in reports(status) {
        paths.extend(report.archive.damaged.iter().map(String::as_str));
    }
    let named: Vec<&str> = paths.iter().copied().take(NAMED_OBJECTS_MAX).collect();
    (!paths.is_empty()).then(|| Fault {
        what: format!("the archive has missing or altered objects ({} found): {}", paths.len(), named.join(", ")),
        fix: "restore them from the bucket's earlier versions or a copy of the archive, or move them out of cold \
              storage. If a lifecycle rule deleted them, set a shorter --audit-keep-archive. As a last resort, accept the \
              loss with `mintmark cluster settings --audit-drop-unarchived true`",
    })
}

fn delay(report: &ArchiveReport<'_>) -> Option<Fault> {
    let (archive, growth) = (report.archive, &report.growth);
    if !archive.url.is_empty() && archive.archived < growth.archive_due {
        return Some(Fault {
            what: format!(
                "the archive is over an hour behind, with {} of {} events",
                archive.archived, archive.size
            ),
            fix: "wait if the archive is new or has just recovered; otherwise, check the store's latency and request limits",
        });
    }
    if !archive.release_blocked_by.is_empty() {
        return Some(Fault {
            what: format!(
                "old events are not released: {}",
                archive.release_blocked_by
            ),
            fix: "resolve any `quorum`, `audit sinks` or `witnesses` finding, and remove servers and sinks that are permanently lost",
        });
    }
    (archive.released < growth.release_due).then(|| Fault {
        what: "the release of old events is over an hour behind".to_owned(),
        fix: "wait if the window is new or was shortened; otherwise, check the leader's log",
    })
}

/// Finds the disk that fills first if nothing is released. Without a forecast, it is the one with the least free space.
fn time_left(status: &Status) -> Option<(Duration, String)> {
    let retention = retention_period(status.settings.as_ref());
    let disks = reachable(status).filter(|(_, health)| health.disk_size_bytes > 0);
    let disks = disks.map(|(member, health)| {
        let (growth, free) = (
            health.audit_growth.unwrap_or_default(),
            health.disk_free_bytes,
        );
        let left = time_until_full(&growth, free, retention);
        (left.unwrap_or(Duration::MAX), free, &member.name)
    });
    let (left, free, name) = disks.min()?;
    let outlook = match left.as_secs() / 3_600 {
        _ if left == Duration::MAX => {
            format!("has {} free, and no growth forecast yet", megabytes(free))
        }
        0..2 => "will be full within 2 hours".to_owned(),
        hours @ 2..48 => format!("will be full in {hours} hours"),
        hours => format!("will be full in {} days", hours / 24),
    };
    Some((left, format!("the disk of {name} {outlook}")))
}

/// Describes a cluster without faults, from its leader's report.
fn progress(leader: Option<&AuditArchiveHealth>) -> Finding {
    let info = |what: String| Finding::new("audit-archive", Severity::Info, what);
    let Some(archive) = leader else {
        return info(
            "the archive was not checked, because no leader has reported on it".to_owned(),
        );
    };
    let (url, first) = (&archive.url, archive.dropped);
    if url.is_empty() {
        let mut what = format!("there is no archive, and the log starts at event {first}");
        if archive.drop_unarchived && archive.keep_local_seconds != 0 {
            let window = DurationText(Duration::from_secs(archive.keep_local_seconds));
            what.push_str(&format!("; events older than {window} are dropped"));
        }
        return info(what);
    }
    if archive.archived <= first {
        return info(format!("nothing has been archived to {url} yet"));
    }
    let (count, at) = (
        archive.archived - first,
        Timestamp::from_unix_millis(archive.archived_at_ms),
    );
    let mut what = format!(
        "{count} of {} events were written to {url} and verified, most recently at {at}",
        archive.size
    );
    if first > 0 {
        what.push_str(&format!("; the log starts at event {first}"));
    }
    if !archive.lost.is_empty() {
        let named: Vec<_> = archive
            .lost
            .iter()
            .take(NAMED_OBJECTS_MAX)
            .map(String::as_str)
            .collect();
        what.push_str(&format!(
            "; objects have since been lost ({} accepted): {}",
            archive.lost.len(),
            named.join(", ")
        ));
    }
    if !archive.drop_unarchived {
        if archive.lost.is_empty() {
            return Finding::ok("audit-archive", what);
        }
        return info(what)
            .with_reason("searches and reports lack their events, unless you restore the objects");
    }
    info(what)
        .with_reason("--audit-drop-unarchived is set, so servers release events even if their archived copy is damaged")
        .fix("mintmark cluster settings --audit-drop-unarchived false")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three servers with room for 30, 20 and 10 days. The first responds, and the second leads.
    fn healthy() -> Status {
        let member = |node_id: u64| Member {
            node_id,
            name: format!("ca{node_id}"),
            health: Some(Health {
                disk_free_bytes: (4 - node_id) * 10_000_000,
                disk_size_bytes: 100_000_000,
                audit_growth: Some(AuditGrowth {
                    leaves_per_day: 4_000,
                    bytes_per_leaf: 250,
                    archive_due: 800,
                    release_due: 256,
                    ..AuditGrowth::default()
                }),
                audit_archive: Some(AuditArchiveHealth {
                    url: "s3://audit".into(),
                    size: 1_000,
                    archived: 900,
                    released: 256,
                    keep_local_seconds: 3_600,
                    ..AuditArchiveHealth::default()
                }),
                ..Health::default()
            }),
            ..Member::default()
        };
        Status {
            node_id: 1,
            leader: 2,
            members: (1..=3).map(member).collect(),
            ..Status::default()
        }
    }

    fn health(status: &mut Status, index: usize) -> &mut Health {
        status.members[index].health.as_mut().unwrap()
    }

    fn archive(status: &mut Status, index: usize) -> &mut AuditArchiveHealth {
        health(status, index).audit_archive.as_mut().unwrap()
    }

    #[track_caller]
    fn assert_found(status: &Status, severity: Severity, text: &str) {
        let found = finding(status).unwrap();
        assert!(
            found.severity == severity && found.text().contains(text),
            "{found:?}"
        );
    }

    #[test]
    fn a_fault_on_another_server_is_reported_with_the_least_time_left() {
        let check = |index, change: fn(&mut AuditArchiveHealth), text| {
            let mut status = healthy();
            change(archive(&mut status, index));
            for text in [text, "ca3 will be full in 10 days", GUIDE] {
                assert_found(&status, Severity::Warning, text);
            }
            health(&mut status, 0).disk_free_bytes = 500_000;
            assert_found(&status, Severity::Critical, "ca1 will be full in 12 hours");
            (0..3).for_each(|index| {
                health(&mut status, index)
                    .audit_growth
                    .as_mut()
                    .unwrap()
                    .leaves_per_day = 0
            });
            assert_found(&status, Severity::Warning, "ca1 has 1 MB free");
        };
        check(1, |a| a.problem = "no space".into(), "no space");
        check(2, |a| a.problem = "denied".into(), "unusable on ca3");
        check(
            2,
            |a| a.damaged = vec!["1/tile/0/000".into()],
            "1/tile/0/000",
        );
        check(2, |a| a.url.clear(), "s3://audit on ca1, none on ca3");
        check(2, |a| a.url = "s3://other".into(), "s3://other on ca3");
        check(1, |a| a.archived = 799, "behind, with 799 of 1000");
        check(1, |a| a.released = 0, "release of old events");
    }

    #[test]
    fn accepted_losses_and_other_clusters_stay_visible() {
        let mut status = healthy();
        assert_eq!(store_findings(&status), []);
        let leader = archive(&mut status, 1);
        leader.lost = vec!["1/tile/entries/000".into()];
        leader.foreign_log = "2-ab".into();
        leader.deletion_problem = "denied".into();
        leader.is_on_data_volume = true;
        assert_found(&status, Severity::Info, "1/tile/entries/000");
        let ids: Vec<_> = store_findings(&status).iter().map(|one| one.id).collect();
        assert_eq!(ids, ["archive-logs", "archive-expiry", "archive-disk"]);
        assert_eq!(store_findings(&status)[0].severity, Severity::Warning);
        let leader = archive(&mut status, 1);
        leader.archived_at_ms = ACTIVE_LOG_LAG_MAX_MS;
        (leader.problem, leader.withheld_log) = ("continued".into(), "3-cd".into());
        assert_eq!(store_findings(&status)[0].severity, Severity::Info);
        assert_found(&status, Severity::Warning, "--audit-archive-writer 3-cd");
    }

    #[test]
    fn the_leaders_reason_for_a_blocked_release_takes_precedence() {
        let mut status = healthy();
        (0..3).for_each(|index| archive(&mut status, index).released = 0);
        archive(&mut status, 1).release_blocked_by = "ca3 is unreachable".into();
        assert_found(&status, Severity::Warning, "ca3 is unreachable");
    }

    #[test]
    fn an_archive_is_ok_only_if_the_leader_has_verified_events() {
        assert_eq!(finding(&Status::default()), None);
        let mut status = healthy();
        assert_found(&status, Severity::Ok, "900 of 1000 events");
        archive(&mut status, 1).drop_unarchived = true;
        assert_found(&status, Severity::Info, "--audit-drop-unarchived false");
        archive(&mut status, 1).dropped = 900;
        assert_found(&status, Severity::Info, "nothing has been archived");
        (0..3).for_each(|index| archive(&mut status, index).url.clear());
        assert_found(&status, Severity::Info, "older than 1h are dropped");
        status.members[1].silent = true;
        assert_found(&status, Severity::Info, "not checked");
    }
}
