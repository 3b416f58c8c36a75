//! Pure checks of the problems that a server's jobs report: a split cluster, lost commits and failed backups.

use mintmark_proto::mintmark::cluster::v1::{OtherPart, Status, Trouble};
use mintmark_runtime::job_failures::ServerJob;

use crate::finding::{Finding, Severity};

/// Findings whose advice would make a split cluster worse.
const MISLEADING_DURING_SPLIT: [&str; 2] = ["quorum", "servers"];
const RUNBOOK: &str = "`mintmark help runbooks/split-cluster`";
const LOST_DISK_RUNBOOK: &str = "`mintmark help runbooks/lost-disk`";
const REVERTED_DISK_RUNBOOK: &str = "`mintmark help runbooks/reverted-disk`";
/// Findings that are symptoms of lost commits, and whose advice does not help.
const CAUSED_BY_LOST_COMMITS: [&str; 4] = ["quorum", "issuance", "states", "replication"];

/// Adds these findings to `findings`. `stop_command` stops the server that was queried.
pub fn add_cluster_notices(findings: &mut Vec<Finding>, status: &Status, stop_command: &str) {
    if let Some(part) = status.other_parts.first() {
        findings.retain(|finding| !MISLEADING_DURING_SPLIT.contains(&finding.id));
        findings.push(split(part, status, stop_command));
    }
    add_other_cluster(findings, status);
    add_lost_commits(findings, status);
    findings.extend(unconfirmed(status));
    if !status.backup_problem.is_empty() {
        let what = format!(
            "the last automatic backup failed: {}",
            status.backup_problem
        );
        let fix = "make that directory writable for the server, or free space in it: the server retries every minute. \
                   Or set `backup.dir` to another directory, and restart the server";
        findings.push(super::backups::failure(&what, fix));
    }
}

/// Returns true for a problem that is reported once, however many servers have noticed it.
pub(crate) fn is_cluster_wide(trouble: &Trouble) -> bool {
    [ServerJob::OtherCluster, ServerJob::LostCommits]
        .iter()
        .any(|job| job.id() == trouble.id)
}

fn reported_by_any_member(status: &Status, job: ServerJob) -> Option<&str> {
    let reachable = status.members.iter().filter(|member| !member.silent);
    let reports = reachable.filter_map(|member| member.health.as_ref());
    let trouble = reports
        .flat_map(|health| &health.troubles)
        .find(|trouble| trouble.id == job.id())?;
    Some(&trouble.what)
}

fn add_other_cluster(findings: &mut Vec<Finding>, status: &Status) {
    let silent = status.members.iter().filter(|member| member.silent).count();
    let Some(what) = reported_by_any_member(status, ServerJob::OtherCluster) else {
        return;
    };
    // The warning would only advise starting the server that has to be stopped.
    if silent == 1 {
        findings.retain(|one| one.id != "quorum" || one.severity != Severity::Warning);
    }
    findings.push(
        Finding::new("other-cluster", Severity::Critical, what)
            .with_reason("if that server lost its disk and created a second CA, its clients get SVIDs that no one else trusts")
            .fix(format!("check that the address leads to the right machine; if so, stop that server and follow {LOST_DISK_RUNBOOK}")),
    );
}

fn add_lost_commits(findings: &mut Vec<Finding>, status: &Status) {
    let Some(what) = reported_by_any_member(status, ServerJob::LostCommits) else {
        return;
    };
    findings.retain(|one| !CAUSED_BY_LOST_COMMITS.contains(&one.id));
    findings.push(
        Finding::new("lost-commits", Severity::Critical, what)
            .with_reason("a server's disk was reverted, which may have undone bans and deletions, so issuance and changes are suspended")
            .fix(format!("do not delete any server's data; follow {REVERTED_DISK_RUNBOOK}. If no disk was reverted, the server that claims these changes is faulty or compromised: stop or disconnect it, and restart any other that still reports this after 15 s")),
    );
}

/// Reports critical actions that were performed without prior approval and have not yet been confirmed.
fn unconfirmed(status: &Status) -> Option<Finding> {
    let (count, overdue) = (status.unconfirmed_emergencies, status.overdue_confirmations);
    let (severity, what) = match (count, overdue) {
        (0, _) => return None,
        (_, 0) => (
            Severity::Info,
            format!(
                "critical actions performed without approval that must be confirmed within a day: {count}"
            ),
        ),
        _ => (
            Severity::Warning,
            format!(
                "critical actions performed without approval that were not confirmed within a day: {overdue}"
            ),
        ),
    };
    let finding = Finding::new("emergency", severity, what);
    Some(
        finding
            .with_reason("no second operator has reviewed them, so misuse could go unnoticed")
            .fix("review them with `mintmark request list`; if they were legitimate, confirm each: `mintmark request approve ID`"),
    )
}

fn split(part: &OtherPart, status: &Status, stop: &str) -> Finding {
    let OtherPart {
        name,
        api_address: address,
        epoch,
    } = part;
    let all: Vec<String> = status
        .other_parts
        .iter()
        .map(|one| one.name.clone())
        .collect();
    let all = all.join(", ");
    let (what, fix) = if *epoch > status.epoch {
        (
            format!("{name} at {address} has continued without this server"),
            format!(
                "{stop} # here and on the servers that are still connected to this one; then see {RUNBOOK}"
            ),
        )
    } else if *epoch < status.epoch {
        (
            format!("a server from before this cluster's restore is still running: {all}"),
            format!("stop the server on {all}, then see {RUNBOOK}"),
        )
    } else {
        (
            format!("{name} at {address} and this server have diverged"),
            format!("decide which one to keep, and stop the other; then see {RUNBOOK}"),
        )
    };
    Finding::new("split", Severity::Critical, what)
        .with_reason(
            "two clusters issue the same identities, and neither sees the other's revocations",
        )
        .fix(fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emergency_is_reported_until_another_operator_confirms_it() {
        let found = |unconfirmed_emergencies, overdue_confirmations| {
            let status = Status {
                unconfirmed_emergencies,
                overdue_confirmations,
                ..Status::default()
            };
            let mut findings = Vec::new();
            add_cluster_notices(&mut findings, &status, "");
            findings.first().map(|finding| finding.severity)
        };
        assert_eq!(found(0, 0), None);
        assert_eq!(found(2, 0), Some(Severity::Info));
        assert_eq!(found(2, 1), Some(Severity::Warning));
    }

    #[test]
    fn both_parts_of_a_cluster_name_the_older_one_as_the_one_to_stop() {
        let found = |own: u64, other: u64| {
            let status = Status {
                epoch: own,
                other_parts: vec![OtherPart {
                    name: "ca2".to_owned(),
                    api_address: "ca2:8081".to_owned(),
                    epoch: other,
                }],
                ..Status::default()
            };
            let remove = "mintmark cluster remove 2";
            let mut findings = vec![Finding::new("quorum", Severity::Warning, "").fix(remove)];
            add_cluster_notices(&mut findings, &status, "systemctl stop this");
            assert_eq!(findings.len(), 1, "nothing else is advised");
            findings.remove(0).fix
        };
        assert!(found(1, 2).starts_with("systemctl stop this #"));
        assert!(found(2, 1).starts_with("stop the server on ca2,"));
        assert!(found(2, 2).starts_with("decide"));
    }
}
