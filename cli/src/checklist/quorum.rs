//! Whether enough servers answer, and which have to be started.
//!
//! Always: pure. A server that does not answer is to be started, never to be removed: from here nobody can see whether it is
//! lost for good, and `mintmark cluster remove` would destroy one that is only down.

use std::path::Path;

use mintmark_proto::mintmark::cluster::v1::{Member, Status};

use super::{Finding, Severity};
use crate::service::DaemonRole;

/// Both points. `config_path` is the configuration of this machine's server.
pub fn quorum_findings(status: &Status, config_path: &Path) -> [Finding; 2] {
    [quorum(status, config_path), servers(status)]
}

fn quorum(status: &Status, path: &Path) -> Finding {
    let silent: Vec<&Member> = status.members.iter().filter(|one| one.silent).collect();
    if silent.is_empty() {
        let what = format!("all servers answer ({})", status.members.len());
        return match status.leader {
            0 => Finding::new("quorum", Severity::Critical, "there is no leader")
                .with_reason("nothing can be changed or issued")
                .fix(
                    "wait ten seconds for the election, then repeat `mintmark doctor`: if there is still none, it says \
                     which clock is wrong",
                ),
            _ => Finding::ok("quorum", what),
        };
    }
    let names: Vec<String> = silent.iter().map(|one| described(one)).collect();
    let names = names.join(", ");
    let voters = || status.members.iter().filter(|one| one.voter);
    let there = voters().filter(|one| !one.silent).count();
    // How many can still fail.
    let spare = there.saturating_sub(voters().count() / 2);
    if spare == 0 {
        let what = format!("nothing is issued, because most servers do not answer: {names}");
        return Finding::new("quorum", Severity::Critical, what)
            .with_reason("workloads keep their identities until these expire; nothing is lost")
            .fix(start(&silent, path));
    }
    let why = match spare {
        1 => "when one more fails, nothing is issued any more",
        _ => "the more servers are down, the fewer may still fail",
    };
    Finding::new(
        "quorum",
        Severity::Warning,
        format!("no answer from {names}"),
    )
    .with_reason(why)
    .fix(start(&silent, path))
}

/// A server that has stopped may have said before what was wrong.
fn described(member: &Member) -> String {
    let (name, address) = (&member.name, &member.api_address);
    let health = member.health.as_ref();
    let is_full = health.is_some_and(super::members::has_full_disk);
    match is_full {
        true => format!("{name} ({address}), whose disk was full"),
        false => format!("{name} ({address})"),
    }
}

/// How the servers on other machines are started.
fn start(silent: &[&Member], path: &Path) -> String {
    let names: Vec<&str> = silent.iter().map(|one| one.name.as_str()).collect();
    let names = names.join(" and ");
    format!(
        "start {names}: {}",
        DaemonRole::Server.remote_start_hint(path)
    )
}

fn servers(status: &Status) -> Finding {
    let what = match status.members.len() {
        1 => "there is only one server",
        2 => "there are only two servers, and both have to run",
        count => return Finding::ok("servers", format!("there are {count} servers")),
    };
    Finding::new("servers", Severity::Warning, what)
        .with_reason("with three, one may fail, and a damaged disk loses nothing")
        .fix("mintmark token server")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The finding for up to five servers when these do not answer.
    fn found(count: u64, silent: &[u64]) -> Finding {
        let member = |node_id| Member {
            node_id,
            name: format!("ca{node_id}"),
            api_address: format!("ca{node_id}:8081"),
            voter: true,
            silent: silent.contains(&node_id),
            ..Member::default()
        };
        let status = Status {
            // A leader that has lost contact does not know that it no longer leads.
            leader: 1,
            members: (1..=count).map(member).collect(),
            ..Status::default()
        };
        quorum(&status, Path::new("server.toml"))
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
