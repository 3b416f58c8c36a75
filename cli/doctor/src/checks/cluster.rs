//! Pure checks of a server's status, for the server and its cluster.

use std::path::Path;
use std::time::Duration;

use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_client::shell::quote_path;
use mintmark_client::upgrade::UpgradeProgress;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::validity::DurationText;
use mintmark_proto::code;
use mintmark_proto::issuance::CLUSTER_TIME_AHEAD_MAX_MS;
use mintmark_proto::mintmark::cluster::v1::{Status, Witnesses};
use mintmark_proto::mintmark::state::v1::WitnessMode;

use super::daemon::release_finding;
use super::members;
use crate::finding::{Finding, Severity};

/// Minimum open-file limit needed to serve the agents of a medium-sized cluster.
const OPEN_FILES_MIN: u64 = 8_192;
const WITNESS_ADVICE: &str = "contact the operators of the missing witnesses, or replace them: `mintmark cluster witnesses --policy FILE`";
/// Maximum age of the latest backup. Clusters that use backups are expected to be backed up weekly.
const BACKUP_AGE_MAX: Duration = Duration::from_hours(8 * 24);
/// How far a backup's date may be ahead of this machine's clock. Beyond that, its age is unknown.
const BACKUP_LEAD_MAX: Duration = Duration::from_hours(1);

/// Up to this offset, waiting for the clocks is quicker than a recovery.
const CLOCK_WAIT_MAX: Duration = Duration::from_mins(10);

/// Returns all findings for a status. The last three arguments are used in the advice.
pub fn cluster_findings(
    status: &Status,
    now: Timestamp,
    restart_command: &str,
    kek_location_hint: &str,
    config_path: &Path,
) -> Vec<Finding> {
    let findings = [
        Some(clock(status, config_path)),
        Some(vault(status, kek_location_hint)),
        states(status),
        Some(backup(status, now)),
        backup_key(status),
        peer_keys(status),
        restore(status),
        Some(witnesses(status)),
        Some(release_finding(
            DaemonRole::Server,
            &status.version,
            restart_command,
        )),
        Some(upgrade(status)),
        open_files(status, restart_command),
    ];
    findings.into_iter().flatten().collect()
}

/// Returns the command that resets cluster time. The leader has every committed change, so no denial is lost.
fn time_reset_command(status: &Status, config_path: &Path) -> String {
    let is_local = status.leader == status.node_id && !config_path.as_os_str().is_empty();
    let config = if is_local {
        config_path
    } else {
        Path::new("/etc/mintmark/server.toml")
    };
    let leader = status
        .members
        .iter()
        .find(|one| one.node_id == status.leader);
    format!(
        "mintmark cluster recover --config {} --accept-lost-denials --skip keys # on {}, only if its clock is correct. \
         Stop all servers first; afterwards start it, and rejoin any others: see `mintmark help runbooks/wrong-clock`",
        quote_path(config),
        leader.map_or("the last leader", |leader| &leader.name)
    )
}

fn clock(status: &Status, config_path: &Path) -> Finding {
    let seconds = status.cluster_time_ahead_ms / 1_000;
    if status.clock == "skewed" {
        return members::wrong_clock_finding(status.clock_offset_ms);
    }
    if status.cluster_time_ahead_ms > CLUSTER_TIME_AHEAD_MAX_MS {
        let what = format!("the cluster's time is {seconds} s ahead of the clock");
        let (fix, to_stop) = if seconds <= CLOCK_WAIT_MAX.as_secs() {
            (
                format!("wait {seconds} s: issuance then resumes automatically"),
                &[][..],
            )
        } else {
            (time_reset_command(status, config_path), &*status.members)
        };
        return Finding::new("clock", Severity::Critical, what)
            .with_reason("nothing is issued. Either the clock is behind now, or the servers ran with a clock that was ahead")
            .fix(fix)
            .with_targets(to_stop.iter().map(|member| &member.name));
    }
    if status.members.len() < 2 {
        let what = "there is no other server to compare the clock with";
        return Finding::new("clock", Severity::Info, what);
    }
    if status.clock != "good" {
        let what = "the clock has not been compared with those of the other servers";
        return Finding::new("clock", Severity::Info, what);
    }
    let what = format!(
        "the clock is {} ms from the median of the servers' clocks",
        status.clock_offset_ms.abs()
    );
    Finding::ok("clock", what)
}

fn vault(status: &Status, key: &str) -> Finding {
    if !status.sealed {
        return Finding::ok("vault", "the key-encryption key is available");
    }
    let mut servers = status.members.iter();
    let own = servers.find(|member| member.node_id == status.node_id);
    members::sealed_vault_finding(own.and_then(|own| own.health.as_ref()), key)
}

fn states(status: &Status) -> Option<Finding> {
    if status.differing_members == 0 {
        let reachable = status.members.iter().filter(|member| !member.silent);
        let what = "no reachable server has reported a different state";
        return (reachable.count() > 1).then(|| Finding::ok("states", what));
    }
    let what = format!("the state of {} servers differs", status.differing_members);
    let finding = Finding::new("states", Severity::Critical, what)
        .with_reason("a server's data was modified externally, or its disk is faulty")
        .fix(format!("mintmark help {code}", code = code::DIVERGED));
    Some(finding)
}

fn backup(status: &Status, now: Timestamp) -> Finding {
    let made = Timestamp::from_unix_millis(status.backed_up_at_ms);
    let what = match status.backed_up_at_ms {
        0 => "there is no backup yet".to_owned(),
        _ if made.since(now) > BACKUP_LEAD_MAX => {
            format!("the last backup is dated in the future, at {made}")
        }
        _ if now.since(made) > BACKUP_AGE_MAX => format!("the last backup was made at {made}"),
        _ => return Finding::ok("backup", format!("the last backup was made at {made}")),
    };
    Finding::new("backup", Severity::Warning, what)
        .with_reason("losing the disks of all servers would lose the authorities, the entries and the audit log")
        .fix(
            "on your own machine, run `mintmark backup keygen backup.key`; then on a server, with the recipient that it \
             prints, `mintmark backup create cluster.backup --recipient RECIPIENT`",
        )
}

fn backup_key(status: &Status) -> Option<Finding> {
    let what = "the last backup was encrypted to a classical (X25519) key";
    (status.backup_post_quantum == Some(false)).then(|| Finding::classical_backup_key(what))
}

/// A renewal takes seconds, so one that is merely due is reported only if its server is unreachable.
fn peer_keys(status: &Status) -> Option<Finding> {
    let late = status.members.iter().filter_map(|member| {
        let key = member.peer_key?;
        let created_at = Timestamp::from_unix_millis(key.created_at_ms);
        (key.renewal_overdue || (key.renewal_due && member.silent))
            .then(|| format!("{} (key created at {created_at})", member.name))
    });
    let late = late.reduce(|all, one| format!("{all}, {one}"))?;
    let what = format!("the renewal of the peer key is overdue on {late}");
    let finding = Finding::new("peer-keys", Severity::Warning, what)
        .with_reason("the other servers accept the old key until then, even a classical key under `--pq full`")
        .fix("start and unseal every server: each then renews its key automatically");
    Some(finding)
}

/// Never returns an `ok` finding, because the servers can detect a disk rollback only when an agent presents an SVID
/// that they have no record of.
fn restore(status: &Status) -> Option<Finding> {
    let hold = status.hold.as_ref()?;
    let since = Timestamp::from_unix_millis(hold.since_ms);
    let what = format!("nothing has been issued since {since}");
    let finding = Finding::new("restore", Severity::Critical, what)
        .with_reason(
            "agents have SVIDs of which the servers have no record, as after a restore of their disks",
        )
        .fix(format!(
            "mintmark cluster confirm-restore --audit FILE # only if you restored an older copy intentionally; otherwise, \
             see `mintmark help {code}`. FILE is a copy of the audit log. Without one, run `mintmark cluster \
             confirm-restore --accept-lost-denials`",
            code = code::HELD,
        ));
    Some(finding)
}

fn witnesses(status: &Status) -> Finding {
    let found = status.witnesses.clone().unwrap_or_default();
    let settings = found.settings.clone().unwrap_or_default();
    let mode = settings.mode();
    if mode == WitnessMode::Off {
        return Finding::ok("witnesses", "witness cosigning is off");
    }
    let is_strict = mode == WitnessMode::Strict;
    let missing = DurationText(Duration::from_secs(found.missing_seconds));
    let absent = found.witnesses.iter().filter(|it| !it.problem.is_empty());
    let absent: Vec<String> = absent
        .map(|it| format!("{} ({})", it.name, it.problem))
        .collect();
    let absent = absent.join(", ");
    if found.is_late {
        let severity = if is_strict {
            Severity::Critical
        } else {
            Severity::Warning
        };
        let why = if is_strict {
            "new identities are refused until they do"
        } else {
            "no third party can verify that the log has not changed since then"
        };
        let what = format!("too few witnesses have cosigned the audit log for {missing}: {absent}");
        return Finding::new("witnesses", severity, what)
            .with_reason(why)
            .fix(WITNESS_ADVICE);
    }
    if !absent.is_empty() && has_quorum(&found) {
        let what = format!("a witness is not cosigning the audit log: {absent}");
        return Finding::new("witnesses", Severity::Info, what)
            .with_reason("the other witnesses still form a quorum");
    }
    if !absent.is_empty() {
        let left = DurationText(Duration::from_secs(
            settings.limit_seconds.saturating_sub(found.missing_seconds),
        ));
        let what = format!("too few witnesses are cosigning the audit log: {absent}");
        let (severity, why) = if is_strict {
            (
                Severity::Critical,
                "new identities will be refused when the grace period ends",
            )
        } else {
            (
                Severity::Warning,
                "in the meantime, no third party can verify that the log is unchanged",
            )
        };
        return Finding::new("witnesses", severity, format!("{what}; {left} are left"))
            .with_reason(why)
            .fix(WITNESS_ADVICE);
    }
    let has_not_cosigned = found.witnesses.iter().any(|it| it.cosigned_at_ms == 0);
    if has_not_cosigned || found.witnesses.is_empty() {
        let what = "not every witness has cosigned the audit log yet";
        return Finding::new("witnesses", Severity::Info, what);
    }
    Finding::ok("witnesses", "the witnesses are cosigning the audit log")
}

/// Returns true if the healthy witnesses still form a quorum.
fn has_quorum(witnesses: &Witnesses) -> bool {
    let there = witnesses
        .witnesses
        .iter()
        .filter(|it| it.problem.is_empty());
    there.count() as u64 >= witnesses.quorum_size.max(1)
}

fn upgrade(status: &Status) -> Finding {
    match UpgradeProgress::from_status(status) {
        UpgradeProgress::Finished => Finding::ok("upgrade", "no upgrade is in progress"),
        UpgradeProgress::ReadyForFormatVersion(_) => Finding::new("upgrade", Severity::Info, "an upgrade is not finished")
            .with_reason("it finishes automatically a day after the last server was upgraded; until then you can downgrade")
            .fix("mintmark cluster finish-upgrade"),
        UpgradeProgress::WaitingForServers(servers) => {
            let what = format!("an upgrade is waiting for {}", servers.join(", "));
            Finding::new("upgrade", Severity::Info, what)
                .with_reason("these servers run an older release, or have not reported their version")
                .fix("upgrade them, and start those that are down")
        }
    }
}

fn open_files(status: &Status, restart: &str) -> Option<Finding> {
    // Older servers do not report the limit.
    let limit = Some(status.open_files_max).filter(|limit| *limit > 0)?;
    if limit >= OPEN_FILES_MIN {
        let what = format!("the server's open-file limit is {limit}");
        return Some(Finding::ok("open-files", what));
    }
    let what = format!("the server's open-file limit is only {limit}");
    let finding = Finding::new("open-files", Severity::Warning, what)
        .with_reason("each agent connection needs one or two file descriptors")
        .fix(format!(
            "raise the limit to 65536 (LimitNOFILE= in systemd, `ulimit -n` in a shell), then {restart}"
        ));
    Some(finding)
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::Member;
    use mintmark_proto::mintmark::state::v1::{Hold, WitnessReport, WitnessSettings};

    use super::*;

    fn healthy() -> Status {
        let member = |node_id| Member {
            node_id,
            name: format!("ca{node_id}"),
            voter: true,
            ..Member::default()
        };
        Status {
            leader: 1,
            members: (1..=3).map(member).collect(),
            clock: "good".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            format: 2,
            understood_format: 2,
            open_files_max: 65_536,
            backed_up_at_ms: 1_000,
            ..Status::default()
        }
    }

    /// Returns the findings after applying `change` to a healthy cluster.
    fn found(change: impl FnOnce(&mut Status)) -> Vec<(&'static str, Severity)> {
        let mut status = healthy();
        change(&mut status);
        let now = Timestamp::from_unix_millis(2_000);
        let findings = cluster_findings(&status, now, "restart", "key", Path::new(""));
        for one in &findings {
            // The check cannot distinguish a server that is down from one that is lost.
            assert!(!one.fix.contains("cluster remove"), "{one:?}");
        }
        let bad = findings.iter().filter(|one| one.severity > Severity::Ok);
        bad.map(|one| (one.id, one.severity)).collect()
    }

    #[test]
    fn a_healthy_cluster_has_no_findings() {
        assert_eq!(found(|_| {}), []);
    }

    #[test]
    fn a_classical_backup_key_is_noted() {
        assert_eq!(found(|s| s.backup_post_quantum = Some(true)), []);
        assert_eq!(
            found(|s| s.backup_post_quantum = Some(false)),
            [("backup-key", Severity::Info)]
        );
    }

    #[test]
    fn a_late_renewal_of_a_peer_key_names_its_server() {
        for (overdue, silent) in [(false, false), (true, false), (false, true)] {
            let mut status = healthy();
            status.members[1].silent = silent;
            let key = status.members[1].peer_key.insert(Default::default());
            (key.renewal_due, key.renewal_overdue) = (true, overdue);
            let is_named = peer_keys(&status).map(|one| one.what.contains("on ca2 ("));
            assert_eq!(is_named, (overdue || silent).then_some(true));
        }
    }

    #[test]
    fn nothing_is_ok_that_was_not_observed() {
        let mut status = healthy();
        status.members[1].silent = true;
        status.members[2].silent = true;
        status.clock = "unknown".to_owned();
        status.open_files_max = 0;
        status.witnesses = Some(Witnesses {
            settings: Some(WitnessSettings {
                mode: WitnessMode::Observe.into(),
                ..WitnessSettings::default()
            }),
            witnesses: vec![WitnessReport::default()],
            ..Witnesses::default()
        });
        for finding in cluster_findings(
            &status,
            Timestamp::from_unix_millis(2_000),
            "",
            "",
            Path::new(""),
        ) {
            let untried = ["restore", "states", "clock", "open-files", "witnesses"];
            let is_claimed = untried.contains(&finding.id) && finding.severity == Severity::Ok;
            assert!(!is_claimed, "{finding:?}");
        }
    }

    #[test]
    fn everything_that_a_status_can_say_is_found() {
        use Severity::{Critical, Info, Warning};
        assert_eq!(found(|s| s.members.truncate(1)), [("clock", Info)]);
        assert_eq!(found(|s| s.clock = "skewed".into()), [("clock", Critical)]);
        assert_eq!(
            found(|s| s.cluster_time_ahead_ms = 6_000),
            [("clock", Critical)]
        );
        assert_eq!(found(|s| s.sealed = true), [("vault", Critical)]);
        assert_eq!(found(|s| s.differing_members = 1), [("states", Critical)]);
        assert_eq!(
            found(|s| s.version = "0.0.9".into()),
            [("release", Warning)]
        );
        assert_eq!(found(|s| s.understood_format = 3), [("upgrade", Info)]);
        assert_eq!(found(|s| s.backed_up_at_ms = 0), [("backup", Warning)]);
        assert_eq!(
            found(|s| s.backed_up_at_ms += 30 * 86_400_000),
            [("backup", Warning)]
        );
        assert_eq!(
            found(|s| s.backed_up_at_ms = -i64::MAX / 2),
            [("backup", Warning)]
        );
        assert_eq!(
            found(|s| s.hold = Some(Hold::default())),
            [("restore", Critical)]
        );
        let witnesses = |mode: WitnessMode, is_late| {
            let settings = WitnessSettings {
                mode: mode.into(),
                ..WitnessSettings::default()
            };
            let absent = WitnessReport {
                problem: "it does not answer".to_owned(),
                ..WitnessReport::default()
            };
            Some(Witnesses {
                settings: Some(settings),
                witnesses: vec![absent],
                quorum_size: 1,
                is_late,
                ..Witnesses::default()
            })
        };
        for (mode, is_late, others, severity) in [
            (WitnessMode::Strict, true, 0, Critical),
            (WitnessMode::Observe, true, 0, Warning),
            (WitnessMode::Strict, false, 0, Critical),
            (WitnessMode::Observe, false, 0, Warning),
            (WitnessMode::Strict, false, 1, Info),
        ] {
            let found = found(|s| {
                s.witnesses = witnesses(mode, is_late);
                let others = vec![WitnessReport::default(); others];
                s.witnesses.as_mut().unwrap().witnesses.extend(others);
            });
            assert_eq!(found, [("witnesses", severity)]);
        }
        assert_eq!(
            found(|s| s.open_files_max = 1_024),
            [("open-files", Warning)]
        );
    }
}
