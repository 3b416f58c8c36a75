//! Pure checks that enough servers are reachable.
//!
//! The check always recommends starting an unreachable server rather than removing it. It cannot determine whether the
//! server is permanently lost, and `mintmark cluster remove` would destroy a server that is only temporarily down.
//! Removal is suggested only for non-voters, which do not count towards the quorum.

use std::path::Path;

use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_proto::mintmark::cluster::v1::{Member, Status};

use crate::cluster_probe::CommitOutcome;
use crate::finding::{Finding, Severity};

/// Returns the quorum and server count findings. `config_path` is the local server's configuration.
pub fn quorum_findings(status: &Status, config_path: &Path) -> [Finding; 2] {
    [quorum(status, config_path), servers(status)]
}

fn quorum(status: &Status, path: &Path) -> Finding {
    let silent: Vec<&Member> = status.members.iter().filter(|one| one.silent).collect();
    let names = |members: &[&Member]| {
        let names: Vec<String> = members.iter().map(|one| described(one)).collect();
        names.join(", ")
    };
    let silent_voters: Vec<&Member> = silent.iter().copied().filter(|one| one.voter).collect();
    let voters = status.members.iter().filter(|one| one.voter).count();
    // The number of additional voter failures that can be tolerated.
    let spare = (voters - silent_voters.len()).saturating_sub(voters / 2);
    // In a partial partition, the leader may have a quorum that this server cannot see.
    let is_any_issuing = status.members.iter().any(|one| one.issuing);
    if spare == 0 && !silent_voters.is_empty() && !is_any_issuing {
        let names = names(&silent_voters);
        let what = format!("nothing is issued, because most servers are unreachable: {names}");
        return Finding::new("quorum", Severity::Critical, what)
            .with_reason("workloads keep their SVIDs until they expire; no data is lost")
            .fix(start(&silent_voters, path))
            .with_targets(silent_voters.iter().map(|one| &one.name));
    }
    if status.leader == 0 && silent_voters.is_empty() {
        return Finding::new("quorum", Severity::Critical, "there is no leader")
            .with_reason("the cluster cannot accept changes or issue SVIDs")
            .fix(
                "wait ten seconds for the election, then run `mintmark doctor` again: if there is still no \
                 leader, it reports which clock is wrong",
            );
    }
    let commit = CommitOutcome::from_status(status);
    if matches!(commit, CommitOutcome::Failed { .. }) {
        let finding = failed_commit(&commit, &silent_voters, path);
        return if is_any_issuing {
            finding.fix("other servers still issue, so fix the findings about this server; run `mintmark doctor` on another server to see whether any is stopped")
        } else {
            finding
        };
    }
    if silent.is_empty() {
        let what = format!(
            "all servers are reachable ({}); {commit}",
            status.members.len()
        );
        return match commit {
            CommitOutcome::NotTested => Finding::new("quorum", Severity::Info, what),
            _ => Finding::ok("quorum", what),
        };
    }
    let why = match spare {
        _ if silent_voters.is_empty() => {
            "the quorum is not affected, and agents use the other servers; but CA rotation, key replacement, the end of \
             an upgrade and the erasure of audit events wait for every server"
        }
        1 => "issuance stops if one more server fails, and CA rotation waits for every server",
        _ => {
            "each server that is down reduces fault tolerance, and CA rotation waits for every server"
        }
    };
    let mut fix = start(&silent, path);
    let non_voter = silent.iter().find(|one| one.non_voter);
    if let Some(Member { name, node_id, .. }) = non_voter.filter(|_| silent_voters.is_empty()) {
        fix = format!(
            "{fix}. Only if {name} is permanently lost: `mintmark cluster remove {node_id}`"
        );
    }
    let what = format!("cannot reach {}", names(&silent));
    Finding::new("quorum", Severity::Warning, what)
        .with_reason(why)
        .fix(fix)
}

/// Returns the finding for a commit that failed even though enough voters are reachable.
fn failed_commit(commit: &CommitOutcome, silent_voters: &[&Member], path: &Path) -> Finding {
    let fix = match silent_voters {
        [] => "run `mintmark doctor` again in ten seconds, in case a leader was being elected; if it still \
             fails, see the warnings about individual servers, or check the leader's log, disk and network"
            .to_owned(),
        silent => start(silent, path),
    };
    Finding::new("quorum", Severity::Critical, commit.to_string())
        .with_reason("this server cannot accept changes or issue SVIDs")
        .fix(fix)
        .with_targets(silent_voters.iter().map(|one| &one.name))
}

/// Describes a stopped server, and notes if its disk was full in its last health report.
fn described(member: &Member) -> String {
    let (name, address) = (&member.name, &member.api_address);
    let health = member.health.as_ref();
    let is_full = health.is_some_and(super::members::has_full_disk);
    if is_full {
        format!("{name} ({address}), whose disk was full")
    } else {
        format!("{name} ({address})")
    }
}

/// Returns the advice for starting servers on other machines.
fn start(silent: &[&Member], path: &Path) -> String {
    let names: Vec<&str> = silent.iter().map(|one| one.name.as_str()).collect();
    let names = names.join(" and ");
    format!(
        "start {names}: {}",
        DaemonRole::Server.remote_start_hint(path)
    )
}

/// Non-voters add capacity but no fault tolerance, so they are not counted.
fn servers(status: &Status) -> Finding {
    let non_voters = status.members.iter().filter(|one| one.non_voter).count();
    let voters = status.members.len() - non_voters;
    let kind = if non_voters == 0 { "" } else { "voting " };
    let what = match voters {
        0 | 1 => format!("there is only one {kind}server"),
        2 => format!("there are only two {kind}servers, and both must be running"),
        _ => {
            let mut what = format!("there are {voters} {kind}servers");
            if non_voters > 0 {
                what.push_str(&format!(" and {non_voters} non-voting"));
            }
            return Finding::ok("servers", what);
        }
    };
    Finding::new("servers", Severity::Warning, what)
        .with_reason(
            "three servers tolerate the failure of one, and a damaged disk causes no data loss",
        )
        .fix("mintmark token server")
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::CommitProbe;

    use super::*;

    /// A cluster that commits. The non-voters have the highest IDs.
    fn cluster(voters: u64, non_voters: u64, silent: &[u64]) -> Status {
        let member = |node_id| Member {
            node_id,
            name: format!("ca{node_id}"),
            api_address: format!("ca{node_id}:8081"),
            voter: node_id <= voters,
            non_voter: node_id > voters,
            silent: silent.contains(&node_id),
            ..Member::default()
        };
        Status {
            // An isolated leader does not know that it was deposed.
            leader: 1,
            members: (1..=voters + non_voters).map(member).collect(),
            commit_probe: Some(CommitProbe {
                committed: true,
                ..CommitProbe::default()
            }),
            ..Status::default()
        }
    }

    fn quorum_of(status: &Status) -> Finding {
        quorum(status, Path::new("server.toml"))
    }

    /// Returns the finding for up to five servers, of which `silent` are unreachable.
    fn found(count: u64, silent: &[u64]) -> Finding {
        quorum_of(&cluster(count, 0, silent))
    }

    #[test]
    fn the_quorum_is_ok_only_after_a_commit() {
        let with = |commit_probe| {
            quorum_of(&Status {
                commit_probe,
                ..cluster(3, 0, &[])
            })
        };
        assert_eq!(
            with(Some(CommitProbe::default())).severity,
            Severity::Critical
        );
        let untested = with(None);
        assert_eq!(untested.severity, Severity::Info);
        assert!(untested.what.contains("not tested"), "{untested:?}");
    }

    #[test]
    fn a_server_that_is_cut_off_does_not_call_a_working_cluster_down() {
        let mut status = cluster(5, 0, &[1, 4, 5]);
        status.commit_probe = Some(CommitProbe::default());
        status.members[1].issuing = true;
        let found = quorum_of(&status);
        assert_eq!(found.severity, Severity::Critical);
        assert!(
            found.fix.starts_with("other servers still issue"),
            "{found:?}"
        );
    }

    #[test]
    fn non_voters_count_neither_for_the_quorum_nor_against_it() {
        let down = quorum_of(&cluster(1, 3, &[2, 3, 4]));
        assert_eq!(down.severity, Severity::Warning);
        assert!(down.why.starts_with("the quorum is not affected"));
        let lost = quorum_of(&cluster(3, 4, &[2, 3, 7]));
        assert_eq!(lost.severity, Severity::Critical);
        assert!(!lost.fix.contains("ca7"), "{lost:?}");
        let few = servers(&cluster(1, 4, &[]));
        assert_eq!(few.what, "there is only one voting server");
        let enough = servers(&cluster(3, 1, &[]));
        assert_eq!(enough.what, "there are 3 voting servers and 1 non-voting");
    }

    #[test]
    fn an_unreachable_server_holds_up_rotation_and_only_a_non_voter_is_offered_for_removal() {
        let found = |silent: &[u64]| quorum_of(&cluster(3, 1, silent));
        assert!(found(&[4]).fix.ends_with("`mintmark cluster remove 4`"));
        for silent in [&[4][..], &[2], &[2, 4]] {
            let found = found(silent);
            assert!(found.why.contains("CA rotation"), "{found:?}");
            assert_eq!(found.fix.contains("remove"), silent == [4], "{found:?}");
        }
    }

    #[test]
    fn a_lost_quorum_is_critical_and_names_the_servers_to_start() {
        use Severity::{Critical, Ok, Warning};
        for (count, silent, severity) in [
            (3, &[][..], Ok),
            (3, &[2], Warning),
            (3, &[2, 3], Critical),
            (2, &[2], Critical),
            (4, &[2], Warning),
            (4, &[2, 3], Critical),
            (5, &[2, 3], Warning),
            (5, &[2, 3, 4], Critical),
        ] {
            let found = found(count, silent);
            assert_eq!(found.severity, severity, "{count} {silent:?}: {found:?}");
            for node in silent {
                let name = format!("ca{node}");
                assert!(found.what.contains(&name), "{found:?}");
                assert!(found.fix.contains(&name), "{found:?}");
            }
        }
        assert!(found(3, &[2, 3]).what.starts_with("nothing is issued"));
    }

    #[test]
    fn a_server_that_stopped_with_a_full_disk_is_described_so() {
        use mintmark_proto::mintmark::cluster::v1::Health;
        let health = Health {
            disk_free_bytes: 1,
            disk_size_bytes: 1_000_000,
            ..Health::default()
        };
        let member = Member {
            name: "ca2".to_owned(),
            health: Some(health),
            ..Member::default()
        };
        assert!(described(&member).ends_with("whose disk was full"));
    }
}
