//! Read-only checks of an agent's status.

use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_doctor::checks::daemon::release_finding;
use mintmark_doctor::checks::nodes;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::agentadmin::v1::Status;
use mintmark_proto::node_health::NodeProblemKind;
use node_agent::attestation::NodeAttestor;

/// Returns all findings for an agent. `restart_command` is used in the advice.
pub fn agent_findings(status: &Status, now: Timestamp, restart_command: &str) -> Vec<Finding> {
    let mut findings = vec![
        check_connected(status),
        svid(status, now),
        release_finding(DaemonRole::Agent, &status.version, restart_command),
    ];
    findings.extend(health_findings(status));
    findings.extend(unregistered_broker(status));
    findings.extend(attestation_problem(status));
    findings
}

/// Reports the problems that have no more detailed check on the node.
fn health_findings(status: &Status) -> impl Iterator<Item = Finding> {
    let problems = status.health.iter().flat_map(|health| health.problems());
    problems
        .filter(|(kind, _)| *kind != NodeProblemKind::Attestor)
        .map(|(kind, what)| nodes::finding(kind, what))
}

/// Reports a dependency that failed when the agent last needed it for a workload.
fn attestation_problem(status: &Status) -> Option<Finding> {
    let problem = Some(&status.attestation_problem).filter(|text| !text.is_empty())?;
    let finding = Finding::new(
        "workloads",
        Severity::Warning,
        format!("the agent {problem}"),
    )
    .with_reason(nodes::ATTESTOR_OUTAGE_EFFECT)
    .fix("restore this dependency, but leave the agent running: a restart closes the open streams");
    Some(finding)
}

/// Checks that each configured broker has a registration entry, since a broker's identity determines which workloads it
/// may act for.
fn unregistered_broker(status: &Status) -> Option<Finding> {
    let id = status.unregistered_brokers.first()?;
    let node = status.node_names.first().unwrap_or(&status.agent_id);
    let what =
        format!("the broker {id} is configured, but no entry registers that identity on this node");
    let finding = Finding::new("brokers", Severity::Warning, what)
        .with_reason("the agent rejects the broker, so its workloads get no identities")
        .fix(format!(
            "on a server, with the broker's user in place of `root`: `mintmark entry create --parent-id {node} --spiffe-id {id} \
             --selector unix:user:root`"
        ));
    Some(finding)
}

/// Checks that the agent can obtain its attestation evidence, for methods other than join tokens.
pub async fn check_attestation_evidence(attestor: &dyn NodeAttestor) -> Finding {
    let method = attestor.method();
    match attestor.payload().await {
        Ok(_) => Finding::ok(
            "evidence",
            format!("the evidence for {method} attestation is available"),
        ),
        Err(error) => Finding::new("evidence", Severity::Critical, error.to_string())
            .with_reason("the agent cannot attest, and gets no SVID after its current one expires")
            .fix("provide the missing evidence; `mintmark help node-attestation` lists the requirements of each method"),
    }
}

fn check_connected(status: &Status) -> Finding {
    if status.connected {
        return Finding::ok("connected", format!("connected to {}", status.server));
    }
    let what = match status.last_update_ms {
        0 => "no server has been reachable yet".to_owned(),
        at => format!(
            "no server has been reachable since {}",
            Timestamp::from_unix_millis(at)
        ),
    };
    Finding::new("connected", Severity::Warning, what)
        .with_reason("workloads keep their SVIDs until they expire, and new workloads get none")
        .fix(
            "run `mintmark doctor` on a server to see which servers to start; if all are running, check network \
             connectivity to them",
        )
}

fn svid(status: &Status, now: Timestamp) -> Finding {
    if !status.refusal.is_empty() {
        return refused(status);
    }
    let expires = Timestamp::from_unix_millis(status.svid_not_after_ms);
    if status.svid_not_after_ms == 0 {
        return Finding::new("svid", Severity::Critical, "the agent has no agent SVID")
            .with_reason("no workload on this node gets an identity")
            .fix("fix the other findings: the agent then attests automatically");
    }
    if expires <= now {
        return Finding::new(
            "svid",
            Severity::Critical,
            format!("its SVID expired at {expires}"),
        )
        .with_reason("no workload on this node gets a new identity")
        .fix(
            "start a server that the agent can reach: the agent then renews its SVID automatically",
        );
    }
    Finding::ok("svid", format!("its SVID is valid until {expires}"))
}

/// Returns the finding for an agent that is being rejected by the servers. The agent keeps retrying, and recovers
/// automatically after a restore.
fn refused(status: &Status) -> Finding {
    let what = format!("the servers reject this agent: {}", status.refusal);
    let finding = Finding::new("svid", Severity::Critical, what)
        .with_reason("workloads keep their SVIDs until they expire, but cannot renew them");
    if status.way_back.is_empty() {
        return finding;
    }
    let command = &status.way_back;
    finding.fix(format!(
        "run `{command}` on a server, then run the command that it prints on this node"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_without_servers_or_identity_is_found() {
        use Severity::{Critical, Ok, Warning};
        let found = |change: fn(&mut Status)| {
            let mut status = Status {
                connected: true,
                svid_not_after_ms: 1_000,
                version: env!("CARGO_PKG_VERSION").to_owned(),
                ..Status::default()
            };
            change(&mut status);
            let findings = agent_findings(&status, Timestamp::from_unix_millis(500), "restart");
            findings.iter().map(|one| one.severity).collect::<Vec<_>>()
        };
        assert_eq!(found(|_| {}), [Ok, Ok, Ok]);
        assert_eq!(found(|s| s.connected = false), [Warning, Ok, Ok]);
        assert_eq!(found(|s| s.svid_not_after_ms = 500), [Ok, Critical, Ok]);
        assert_eq!(found(|s| s.svid_not_after_ms = 0), [Ok, Critical, Ok]);
        let refused = |s: &mut Status| s.refusal = "its keys are unknown".to_owned();
        assert_eq!(found(refused), [Ok, Critical, Ok]);
        assert_eq!(found(|s| s.version = "0.0.9".to_owned()), [Ok, Ok, Warning]);
        let unchecked = |s: &mut Status| s.attestation_problem = "cannot check".to_owned();
        assert_eq!(found(unchecked), [Ok, Ok, Ok, Warning]);
        let unregistered =
            |s: &mut Status| s.unregistered_brokers = vec!["spiffe://example.org/proxy".to_owned()];
        assert_eq!(found(unregistered), [Ok, Ok, Ok, Warning]);
    }
}
