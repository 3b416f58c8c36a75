//! Checks for a stalled rotation, an unfinished compromise, and the nodes that a compromise left behind.

use mintmark_cli_common::party_names::PartyNames;
use mintmark_cli_common::rotation_progress::{
    ADD_CAPACITY, awaited_parties, describe_step, is_missing_most_agents,
};
use mintmark_client::time_format::format_unix_millis;
use mintmark_proto::mintmark::cluster::v1::replacement::{Part, Phase};
use mintmark_proto::mintmark::cluster::v1::{Exposure, Replacement, Status};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use tonic::transport::Channel;

use crate::finding::{Finding, Severity};

/// How to stop workloads from accepting a revoked intermediate.
pub const REPLACE_ROOT: &str = "move the cluster to a new upstream root, then run `mintmark authority rotate --kind x509 --wait`";
const UNBLOCK_SERVERS: &str = "fix the other findings: a lost quorum, a sealed vault, an unusable upstream CA or a missing import \
     prevents this step";
const RECONNECT_AGENTS: &str =
    "check that agents can reach an unsealed server, including through any load balancer";

pub(super) async fn findings(channel: &Channel, status: &Status) -> Vec<Finding> {
    let names = PartyNames::fetch(channel, &status.members, &listed_parties(status)).await;
    named_findings(status, &names)
}

fn listed_parties(status: &Status) -> Vec<&[String]> {
    let mut lists = vec![status.outdated_pins.as_slice()];
    lists.extend(
        status
            .compromise
            .iter()
            .map(|one| one.stranded_agents.as_slice()),
    );
    lists.extend(exposure(status).map(|all| all.legacy_agents.as_slice()));
    lists.extend(running_rotations(status).flat_map(awaited_parties));
    lists
}

fn named_findings(status: &Status, names: &PartyNames) -> Vec<Finding> {
    let compromise = unfinished_compromise(status, names).unwrap_or_else(|| {
        Finding::ok(
            "compromise",
            "the servers use no key that is marked as compromised",
        )
    });
    let mut findings = vec![compromise, pins(status, names)];
    findings.extend(stalled_rotation(status, names));
    findings.extend(stranded(status, names));
    findings.extend(exposure(status).and_then(super::exposure::finding));
    findings
}

/// Returns `None` without a compromise, and for servers of release 0.5.
#[must_use]
pub fn exposure(status: &Status) -> Option<&Exposure> {
    status.compromise.as_ref()?.exposure.as_ref()
}

fn compromise_response(status: &Status) -> Option<&Replacement> {
    status.compromise.as_ref()?.replacement.as_ref()
}

fn running_rotations(status: &Status) -> impl Iterator<Item = &Replacement> {
    let all = status.replacement.iter().chain(compromise_response(status));
    all.filter(|one| one.ended_at_ms == 0 && !one.paused)
}

/// Returns true if the cluster will remove this authority from the bundle without an operator.
pub(super) fn will_withdraw(status: &Status, authority_id: &str) -> bool {
    let withdrawing = running_rotations(status).filter(|one| !one.keep_old);
    let mut parts = withdrawing.flat_map(|one| &one.parts);
    parts.any(|part| part.replaced.iter().any(|id| id == authority_id))
}

/// Returns true if the cluster itself still trusts a key that a compromised server held.
pub fn has_compromised_keys(status: &Status) -> bool {
    status.trust_domain_key_outdated || compromise_response(status).is_some()
}

/// Returns a critical finding while servers or connected workloads trust a key that a compromised server held.
pub fn unfinished_compromise(status: &Status, names: &PartyNames) -> Option<Finding> {
    let pending = compromise_response(status).and_then(|response| {
        let mut parts = response.parts.iter();
        Some((response, parts.find(|part| part.phase() != Phase::Done)?))
    });
    let root_until_ms = status
        .compromise
        .as_ref()
        .map_or(0, |one| one.root_trusted_until_ms);
    let (what, fix) = if let Some((response, part)) = pending {
        let step = describe_step(part, response, names);
        let fix = if part.agents_at_risk > 0 {
            ADD_CAPACITY
        } else if is_blocked_by_servers(part) {
            UNBLOCK_SERVERS
        } else {
            "wait: the cluster revokes it automatically, and skips offline nodes at the deadline"
        };
        (
            format!("a compromised authority is still trusted ({step})"),
            fix,
        )
    } else if !status.trust_domain_key_waits_for.is_empty() {
        let servers = status.trust_domain_key_waits_for.join(", ");
        (
            format!("the trust-domain key has not been replaced yet (waiting for {servers})"),
            "wait a minute. If a running server is still listed, fix the error in its log, or remove it: \
             `mintmark cluster remove NODE_ID`",
        )
    } else if status.trust_domain_key_outdated {
        let what = "the trust-domain key has not been replaced yet";
        (
            what.to_owned(),
            "wait a minute: the servers replace it automatically, and retry on failure",
        )
    } else if root_until_ms != 0 {
        let until = format_unix_millis(root_until_ms);
        (
            format!(
                "workloads accept a compromised authority through its upstream root until {until}"
            ),
            REPLACE_ROOT,
        )
    } else {
        return None;
    };
    let finding = Finding::new("compromise", Severity::Critical, what)
        .with_reason("an attacker who has the removed server's keys can still forge identities");
    let advice = missing_agents_advice(status).or_else(|| start_servers_advice(status));
    Some(finding.fix(advice.unwrap_or_else(|| fix.to_owned())))
}

/// Returns advice if the response to a compromise is waiting for most agents.
fn missing_agents_advice(status: &Status) -> Option<String> {
    let mut parts = compromise_response(status)?.parts.iter();
    // The active authority is the newest of those being replaced.
    let active = parts
        .find(|part| {
            part.kind() != AuthorityKind::Jwt
                && part.phase() == Phase::Activate
                && is_missing_most_agents(part)
        })?
        .replaced
        .last()?;
    Some(format!(
        "{RECONNECT_AGENTS}. Each agent that misses the deadline needs the new pin. To skip them now, run \
         `mintmark authority taint {active}`"
    ))
}

/// Names only unreachable servers, since the reachable servers will catch up shortly.
fn start_servers_advice(status: &Status) -> Option<String> {
    let awaited = &status.trust_domain_key_waits_for;
    let down = status
        .members
        .iter()
        .filter(|one| one.silent && awaited.contains(&one.name));
    let down: Vec<&str> = down.map(|one| one.name.as_str()).collect();
    let otherwise = match status.compromise {
        Some(_) => "a server that is still down four minutes after the removal is removed too",
        None => {
            "to replace a server whose disk is permanently lost, see `mintmark help runbooks/lost-disk`"
        }
    };
    (!down.is_empty()).then(|| format!("start {}; {otherwise}", down.join(", ")))
}

/// Returns true if a step is late although it is not waiting for anyone's acknowledgement.
fn is_blocked_by_servers(part: &Part) -> bool {
    part.stalled && (part.phase() == Phase::Prepare || part.waiting_for.is_empty())
}

fn stalled_rotation(status: &Status, names: &PartyNames) -> Option<Finding> {
    let rotation = status
        .replacement
        .as_ref()
        .filter(|one| one.ended_at_ms == 0)?;
    let kind = match rotation.parts.as_slice() {
        [only] if only.kind() == AuthorityKind::X509 => " --kind x509",
        [_] => " --kind jwt",
        _ => "",
    };
    let keep_old = if rotation.keep_old { " --keep-old" } else { "" };
    let command = format!("mintmark authority rotate{kind}{keep_old}");
    let (what, fix) = if rotation.paused {
        ("a rotation is paused".to_owned(), command)
    } else if missing_agents_advice(status).is_some() {
        // A deadline would have no effect, and the compromise has its own finding.
        return None;
    } else {
        let part = rotation.parts.iter().find(|part| part.stalled)?;
        let fix = if part.awaits_capacity {
            "give the servers more CPU. Until then, agents renew each SVID shortly before it expires".to_owned()
        } else if is_missing_most_agents(part) {
            format!(
                "{RECONNECT_AGENTS}. If no workloads run on the missing nodes, skip them: `{command} --deadline 10s`. \
                 A longer deadline gives them more time"
            )
        } else if is_blocked_by_servers(part) {
            UNBLOCK_SERVERS.to_owned()
        } else {
            format!(
                "start them, or wait for the deadline. If no workloads run on them, skip them now: `{command} --deadline 10s`"
            )
        };
        (
            format!(
                "a rotation is stalled ({})",
                describe_step(part, rotation, names)
            ),
            fix,
        )
    };
    let finding = Finding::new("rotation", Severity::Warning, what);
    Some(
        finding
            .with_reason("the old authority stays trusted until the rotation finishes")
            .fix(fix),
    )
}

fn stranded(status: &Status, names: &PartyNames) -> Option<Finding> {
    let compromise = status.compromise.as_ref()?;
    // Any earlier, the advice would contain the stolen key's pin, or a pin that still vouches for a stolen authority.
    if compromise.stranded_agents.is_empty() || has_compromised_keys(status) {
        return None;
    }
    let nodes = names.list(&compromise.stranded_agents, compromise.stranded_agent_count);
    let what = format!(
        "nodes missed the replacement of the compromised keys, and are not safe yet: {nodes}"
    );
    let finding = Finding::new("stranded", Severity::Warning, what).with_reason(
        "such an agent still trusts the stolen keys, so the removed server can take it over",
    );
    Some(finding.fix(set_pin_advice(status)))
}

fn pins(status: &Status, names: &PartyNames) -> Finding {
    if status.outdated_pins.is_empty() {
        return Finding::ok("pins", "no agent has reported an outdated pin");
    }
    if let Some(all) = exposure(status).filter(|all| all.legacy_agent_count > 0) {
        let nodes = names.list(&all.legacy_agents, all.legacy_agent_count);
        let what = format!(
            "agents older than release 0.6 pin a stolen key, and are not safe yet: {nodes}"
        );
        return Finding::new("pins", Severity::Critical, what)
            .with_reason(
                "such an agent obeys its configured pin, so the removed server can take it over",
            )
            .fix(set_pin_advice(status));
    }
    let total = status
        .compromise
        .as_ref()
        .map_or(0, |one| one.outdated_pin_count);
    let nodes = names.list(&status.outdated_pins, total);
    let what = format!("the configuration of {nodes} pins an earlier trust-domain key");
    Finding::new("pins", Severity::Warning, what)
        .with_reason(
            "such an agent trusts the stolen key if it loses its data directory, or runs a release before 0.6",
        )
        .fix(set_pin_advice(status))
}

fn set_pin_advice(status: &Status) -> String {
    let pin = hex::encode(&status.trust_domain_key_pin);
    let when = if has_compromised_keys(status) {
        "once `compromise` is no longer critical, "
    } else {
        ""
    };
    format!(
        "{when}set trust_domain_key = \"{pin}\" in its configuration, replacing the old pin, and restart it. \
         If the node is retired, run `mintmark agent delete ID`"
    )
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::Compromise;

    use super::*;

    fn found(change: impl FnOnce(&mut Status, &mut Compromise)) -> Vec<(&'static str, Severity)> {
        let (mut status, mut compromise) = (Status::default(), Compromise::default());
        change(&mut status, &mut compromise);
        status.compromise = Some(compromise);
        let findings = named_findings(&status, &PartyNames::default()).into_iter();
        findings
            .filter(|one| one.severity > Severity::Ok)
            .map(|one| (one.id, one.severity))
            .collect()
    }

    fn rotation(stalled: bool, paused: bool) -> Replacement {
        let part = Part {
            phase: Phase::Activate.into(),
            stalled,
            ..Part::default()
        };
        Replacement {
            parts: vec![part],
            paused,
            ..Replacement::default()
        }
    }

    #[test]
    fn a_compromise_is_critical_while_any_stolen_key_is_trusted() {
        let critical = [("compromise", Severity::Critical)];
        assert_eq!(found(|_, _| {}), []);
        assert_eq!(found(|s, _| s.trust_domain_key_outdated = true), critical);
        assert_eq!(
            found(|_, c| c.replacement = Some(rotation(false, false))),
            critical
        );
        assert_eq!(found(|_, c| c.root_trusted_until_ms = 1), critical);
    }

    #[test]
    fn an_extended_deadline_comes_with_the_command_that_overrides_it() {
        let mut extended = rotation(true, false);
        for part in &mut extended.parts {
            (part.agents, part.waiting_count) = (2, 2);
            part.replaced = vec!["old".into(), "active".into()];
        }
        let mut status = Status {
            replacement: Some(extended.clone()),
            ..Status::default()
        };
        let text =
            |status: &Status| format!("{:?}", named_findings(status, &PartyNames::default()));
        assert!(text(&status).contains(RECONNECT_AGENTS));
        assert!(text(&status).contains("--deadline 10s"));
        status.compromise.get_or_insert_default().replacement = Some(extended);
        assert!(text(&status).contains("`mintmark authority taint active`"));
        assert!(!text(&status).contains("--deadline"));
    }

    #[test]
    fn busy_servers_are_named_as_the_reason_why_agents_will_miss_a_revocation() {
        let mut response = rotation(true, false);
        for part in &mut response.parts {
            part.set_phase(Phase::Taint);
            part.awaits_capacity = true;
            part.agents_at_risk = 40;
        }
        let mut status = Status {
            replacement: Some(response.clone()),
            ..Status::default()
        };
        let routine = format!("{:?}", stalled_rotation(&status, &PartyNames::default()));
        assert!(
            routine.contains("more CPU") && !routine.contains("--deadline"),
            "{routine}"
        );
        status.compromise.get_or_insert_default().replacement = Some(response);
        let text = format!("{:?}", named_findings(&status, &PartyNames::default()));
        assert!(text.contains("40 will miss the deadline"), "{text}");
        assert!(text.contains(ADD_CAPACITY), "{text}");
    }

    #[test]
    fn a_running_server_that_blocks_the_key_change_is_named() {
        let status = Status {
            trust_domain_key_outdated: true,
            trust_domain_key_waits_for: vec!["ca2".into()],
            ..Status::default()
        };
        let text = format!(
            "{:?}",
            unfinished_compromise(&status, &PartyNames::default())
        );
        assert!(text.contains("ca2") && text.contains("cluster remove"));
    }

    #[test]
    fn stalled_rotations_and_nodes_with_old_keys_are_warnings() {
        let warning = |id| [(id, Severity::Warning)];
        let with = |rotation| found(|s, _| s.replacement = Some(rotation));
        assert_eq!(with(rotation(false, false)), []);
        assert_eq!(with(rotation(true, false)), warning("rotation"));
        assert_eq!(with(rotation(false, true)), warning("rotation"));
        assert_eq!(
            found(|s, _| s.outdated_pins.push("a".into())),
            warning("pins")
        );
        assert_eq!(
            found(|_, c| c.stranded_agents.push("a".into())),
            warning("stranded")
        );
    }
}
