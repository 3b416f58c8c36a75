//! Reports a reachable server that cannot issue, unless a more specific check names the cause.

use mintmark_proto::issuance::{CLUSTER_TIME_AHEAD_MAX_MS, IssuanceBlocker, blockers_of};
use mintmark_proto::mintmark::cluster::v1::{Member, Status};

use crate::finding::{Finding, Severity};

/// Returns the finding for the member's main blocker.
pub fn finding(member: &Member, status: &Status) -> Option<Finding> {
    let blocker = blockers_of(member, status).pop_first()?;
    let can_another_issue = status
        .members
        .iter()
        .any(|one| blockers_of(one, status).is_empty());
    let probe = status.commit_probe.as_ref();
    let is_outage = !can_another_issue && probe.is_some_and(|probe| !probe.committed);
    // The `quorum` finding names the servers to start, and the remaining ones are not at fault.
    if is_outage && blocker == IssuanceBlocker::NoQuorum {
        return None;
    }
    let fix = advice(blocker, member, status)?;
    let (severity, why) = match can_another_issue {
        true => (
            Severity::Warning,
            "the other servers still issue, but fault tolerance is reduced, and CA rotation may wait for this server",
        ),
        false => (
            Severity::Critical,
            "no reachable server can issue; workloads keep their SVIDs until they expire",
        ),
    };
    let what = format!("cannot issue SVIDs: {}", blocker.description());
    Some(
        Finding::new("issuance", severity, what)
            .with_reason(why)
            .fix(fix),
    )
}

/// Returns the next step, or `None` if another check reports this blocker.
fn advice(blocker: IssuanceBlocker, member: &Member, status: &Status) -> Option<String> {
    let name = &member.name;
    let described = |one: &Member| format!("{} ({})", one.name, one.peer_address);
    let others = || {
        status
            .members
            .iter()
            .filter(|one| one.node_id != member.node_id)
    };
    let voters = Vec::from_iter(others().filter(|one| one.voter).map(described)).join(", ");
    Some(match blocker {
        IssuanceBlocker::DiskFull
        | IssuanceBlocker::Unreachable
        | IssuanceBlocker::CommitFailed
        | IssuanceBlocker::Sealed
        | IssuanceBlocker::ClockSkewed
        | IssuanceBlocker::Suspended
        | IssuanceBlocker::LostCommits
        | IssuanceBlocker::NoAuthority => return None,
        IssuanceBlocker::ClusterTimeAhead
            if status.cluster_time_ahead_ms > CLUSTER_TIME_AHEAD_MAX_MS =>
        {
            return None;
        }
        IssuanceBlocker::ClusterTimeAhead => {
            "synchronize the clocks: run `timedatectl set-ntp true` on every server".to_owned()
        }
        IssuanceBlocker::NoQuorum => format!(
            "allow connections in both directions between {} and {voters}; if it has just started, wait until it has caught up",
            described(member)
        ),
        IssuanceBlocker::LeaderUnreachable => {
            let leader = others().find(|one| one.node_id == status.leader);
            format!(
                "allow connections from {name} to {}",
                leader.map_or(voters, described)
            )
        }
        IssuanceBlocker::ClockUnknown => format!("allow connections from {name} to {voters}"),
        IssuanceBlocker::DiskStalled => format!(
            "check the disk of the data directory on {name}; the server resumes when the write completes"
        ),
        IssuanceBlocker::KeyUnusable | IssuanceBlocker::NoServerSvid | IssuanceBlocker::Other => {
            format!(
                "wait ten seconds, in case it is starting; then run `mintmark doctor` on {name}, and check its log"
            )
        }
    })
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::{CommitProbe, Health};

    use super::*;
    use crate::checks::members::member_findings;

    /// Three healthy servers led by ca1, as ca2 reports them, after a change to one server's report.
    fn cluster(changed: usize, change: impl FnOnce(&mut Health)) -> Status {
        let member = |node_id| Member {
            node_id,
            name: format!("ca{node_id}"),
            peer_address: format!("ca{node_id}:8082"),
            voter: true,
            health: Some(Health {
                clock: "good".to_owned(),
                ..Health::default()
            }),
            ..Member::default()
        };
        let mut members: Vec<Member> = (1..=3).map(member).collect();
        change(members[changed - 1].health.as_mut().unwrap());
        Status {
            node_id: 2,
            leader: 1,
            members,
            ..Status::default()
        }
    }

    fn reasons(status: &Status) -> Vec<&'static str> {
        let reason = |one| {
            blockers_of(one, status)
                .pop_first()
                .map_or("", IssuanceBlocker::id)
        };
        status.members.iter().map(reason).collect()
    }

    #[test]
    fn every_blocker_of_a_single_server_is_one_finding_on_another_server() {
        use IssuanceBlocker::{CommitFailed, DiskFull, LostCommits, Unreachable};
        assert!(member_findings(&cluster(3, |_| {})).is_empty());
        for &blocker in IssuanceBlocker::ALL {
            let status = cluster(3, |health| health.report_blockers(&[blocker].into()));
            assert_eq!(reasons(&status), ["", "", blocker.id()]);
            if blocker.is_cluster_wide()
                || [CommitFailed, DiskFull, LostCommits, Unreachable].contains(&blocker)
            {
                continue;
            }
            let found = member_findings(&status);
            assert_eq!(found.len(), 1, "{blocker:?}: {found:?}");
            assert!(found[0].severity >= Severity::Warning && found[0].about == "ca3");
        }
    }

    #[test]
    fn the_blockers_of_an_older_release_are_inferred() {
        assert_eq!(
            reasons(&cluster(3, |own| own.stale = true)),
            ["", "", "no_quorum"]
        );
        let unknown = cluster(3, |own| own.clock = "unknown".to_owned());
        assert_eq!(reasons(&unknown), ["", "", "clock_unknown"]);
        let one_way = cluster(1, |leader| leader.unheard_members = vec![3]);
        assert_eq!(
            member_findings(&one_way)[0].fix,
            "allow connections from ca3 to ca1 (ca1:8082)"
        );
        let shared = cluster(2, |own| {
            own.report_blockers(&[IssuanceBlocker::NoAuthority].into())
        });
        assert_eq!(reasons(&shared), ["no_authority"; 3]);
    }

    #[test]
    fn a_failed_commit_counts_against_other_servers_only_if_nothing_explains_it() {
        let failed = |status| Status {
            commit_probe: Some(CommitProbe::default()),
            ..status
        };
        assert_eq!(reasons(&failed(cluster(2, |_| {}))), ["commit_failed"; 3]);
        let cut_off = failed(cluster(2, |own| own.stale = true));
        assert_eq!(reasons(&cut_off), ["", "no_quorum", ""]);
    }

    #[test]
    fn a_full_disk_is_the_reason_once_the_server_has_stopped() {
        let mut status = cluster(3, |own| own.disk_size_bytes = 1_000);
        assert_eq!(reasons(&status), [""; 3]);
        status.members[2].silent = true;
        assert_eq!(reasons(&status), ["", "", "disk_full"]);
    }
}
