//! Checks for disconnected agents, nodes that share a name, and classical agents under `--pq full`.
//!
//! Departed nodes do not count. Queries are slower while a server is down, so in that case the scan stops once
//! it has found a few missing agents to report. The check never recommends evicting an agent that is merely offline.

use std::cmp::Reverse;
use std::path::Path;
use std::time::Duration;

use mintmark_cli_common::agent_presence::{
    DuplicateNodeName, format_last_seen, format_node_names, locate_agents,
};
use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_cli_common::spiffe_id::spiffe_id_from_wire;
use mintmark_cli_common::summary::summarize;
use mintmark_client::BoxFuture;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::pagination::fetch_all;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::header::AGENTS_PER_QUERY_MAX;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{AgentSight, ListClassicalCallersRequest, Status};
use mintmark_proto::mintmark::state::v1::PqMode;
use mintmark_proto::spire::agent::ListAgentsRequest;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::types::{Agent, AgentMask};
use tonic::transport::Channel;

use crate::finding::{Finding, Severity};

pub const NO_AGENTS: &str = "no Mintmark agent has attested, or all of them are banned";

const PAGE_SIZE: i32 = 500;
/// Time allowed for an agent to reconnect after a restart or a failover.
const RECONNECT_GRACE: Duration = Duration::from_secs(30);
/// A failed node departs just as its workloads lose their SVIDs, which is when an operator looks for it.
const DEPARTURE_NAMED_FOR: Duration = Duration::from_hours(24);
/// Maximum number of missing agents to list by name.
const NAMED_MAX: usize = 5;

/// Returns the findings about agents. `config_path` is the local server's configuration.
pub async fn findings(
    channel: Channel,
    status: &Status,
    has_quorum: bool,
    config_path: &Path,
    now: Timestamp,
) -> Vec<Finding> {
    let mut there = status.members.iter().filter(|member| !member.silent);
    if there.any(|member| member.health.is_none()) {
        let what = "a server of an older release does not report which agents are connected";
        return vec![Finding::new("agents", Severity::Info, what)];
    }
    let (all, there) = (expected_agents(status), status.connected_agents);
    // If every node has departed, the finding names those that did so last.
    let is_recent = |sight: &AgentSight| {
        now.since(Timestamp::from_unix_millis(sight.last_seen_ms)) < DEPARTURE_NAMED_FOR
    };
    let is_missing = |sight: &AgentSight| {
        (!sight.departed || is_recent(sight) || all == 0) && is_missing(sight, now)
    };
    let is_slow = status.members.iter().any(|member| member.silent);
    let is_enough = |agents: &[AgentSight]| {
        let missing = agents.iter().filter(|sight| is_missing(sight));
        is_slow && ((1..=there).contains(&all) || missing.count() > NAMED_MAX)
    };
    // Both wait for a server that is down.
    let ((agents, failure), problems) = tokio::join!(
        fetch_agents(&channel, is_enough),
        super::nodes::findings(channel.clone())
    );
    let shared = DuplicateNodeName::find_among(&agents);
    let shared_names = shared.first().map(|first| {
        let all: Vec<String> = shared
            .iter()
            .map(DuplicateNodeName::problem_description)
            .collect();
        Finding::new("agent-names", Severity::Warning, summarize(&all, ", "))
            .with_reason(
                "each of them receives the identities of all entries whose parent is this name",
            )
            .fix(first.fix())
    });
    let full = status
        .settings
        .as_ref()
        .filter(|settings| settings.pq() == PqMode::Full);
    let is_required = full.is_some_and(|settings| settings.require_post_quantum);
    let classical = if is_required {
        locked_out_agents(&agents)
    } else {
        full.and_then(|_| classical_agents(&agents))
    };
    let unserved = if classical.is_some() && !is_required {
        unserved_entries(channel).await
    } else {
        None
    };
    let missing: Vec<AgentSight> = agents.into_iter().filter(is_missing).collect();
    let mut connected = finding(status, &missing, config_path);
    if has_quorum {
        connected = super::limits::qualify_agents_finding(status, connected);
    }
    if let Some(failure) = failure.as_ref().or(problems.as_ref().err()) {
        connected = with_failed_listing(connected, status, failure);
    }
    if !has_quorum {
        connected = without_quorum(connected);
    }
    [connected]
        .into_iter()
        .chain(shared_names)
        .chain(classical)
        .chain(unserved)
        .chain(problems.unwrap_or_default())
        .collect()
}

/// Returns the number of agents that should be connected.
pub fn expected_agents(status: &Status) -> u64 {
    status
        .streaming_agents
        .saturating_sub(status.departed_agents)
}

/// Rates the number of disconnected agents, with the thresholds of the Prometheus alerts. Node turnover always leaves a
/// few, because a node that was switched off departs only when its SVID expires.
pub fn loss_severity(status: &Status) -> Severity {
    let connected = status.connected_agents;
    match expected_agents(status).saturating_sub(connected) {
        _ if connected == 0 && status.streaming_agents > 0 => Severity::Critical,
        0 => Severity::Ok,
        missing if missing > 1 + connected / 10 => Severity::Warning,
        _ => Severity::Info,
    }
}

fn with_failed_listing(mut finding: Finding, status: &Status, failure: &Failure) -> Finding {
    let unchecked = format!("not all nodes could be checked: {}", failure.reason());
    if finding.severity >= Severity::Warning {
        finding.what = format!("{}; {unchecked}", finding.what);
        return finding;
    }
    let (connected, expected) = (status.connected_agents, expected_agents(status));
    let what = format!("{connected} of {expected} agents are connected; {unchecked}");
    let (severity, fix) = if failure.exit() == Exit::Denied {
        (
            Severity::Info,
            "mintmark doctor # as an auditor or an admin",
        )
    } else {
        (
            Severity::Warning,
            "mintmark doctor # again, after fixing any findings about the servers",
        )
    };
    Finding::new("agents", severity.max(loss_severity(status)), what)
        .with_reason("findings about offline, cloned or unhealthy nodes may be missing")
        .fix(fix)
}

fn classical_agents(agents: &[AgentSight]) -> Option<Finding> {
    let classical = agents
        .iter()
        .filter(|agent| !agent.post_quantum && !agent.departed);
    let classical = Vec::from_iter(classical.map(described));
    (!classical.is_empty()).then(|| {
        let what = format!("agents authenticate with classical keys: {}", summarize(&classical, ", "));
        Finding::new("classical-agents", Severity::Info, what)
            .with_reason(
                "SPIRE's agents, agents of release 0.4 or older, and agents with a broker socket do not use ML-DSA; \
                 other connected agents switch about a minute after an ML-DSA authority becomes active, or sooner",
            )
            .fix("upgrade the older agents; `mintmark agent list -o wide` shows which agents are post-quantum")
    })
}

fn locked_out_agents(agents: &[AgentSight]) -> Option<Finding> {
    // An agent that has just joined is connected before its key type is recorded.
    let refused = agents
        .iter()
        .filter(|agent| !agent.post_quantum && !agent.departed && !agent.connected);
    let refused = Vec::from_iter(refused.map(described));
    (!refused.is_empty()).then(|| {
        let what = format!("servers refuse the classical keys of these agents: {}", summarize(&refused, ", "));
        Finding::new("classical-agents", Severity::Warning, what)
            .with_reason("the cluster requires post-quantum callers, so their workloads' SVIDs are not renewed")
            .fix("mintmark cluster settings --require-post-quantum=false # until they have migrated; or upgrade and enrol them again")
    })
}

/// Reports nothing if the server is too old for the query. The finding about classical agents remains.
async fn unserved_entries(channel: Channel) -> Option<Finding> {
    let mut client = ClusterClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let listed = client
        .list_classical_callers(ListClassicalCallersRequest {})
        .await;
    let entries = listed.ok()?.into_inner().unserved_entries;
    let first = entries.first()?;
    let what = format!(
        "these entries have key type ml-dsa-65, which some of their agents cannot deliver: {}",
        summarize(&entries, ", ")
    );
    let fix = format!(
        "mintmark entry update {first} --require-post-quantum=false --key-type ec-p256 # or upgrade its agents"
    );
    let reason =
        "their workloads keep classical SVIDs and roots, and have no identity once those expire";
    Some(
        Finding::new("entry-key-types", Severity::Warning, what)
            .with_reason(reason)
            .fix(fix),
    )
}

/// Fetches the presence of agents until `is_enough` returns true, or only departed nodes remain. Also returns the failure
/// that interrupted it, if any.
pub async fn fetch_agents(
    channel: &Channel,
    is_enough: impl Fn(&[AgentSight]) -> bool,
) -> (Vec<AgentSight>, Option<Failure>) {
    let owned = channel.clone();
    match fetch_all(move |token| fetch_page(owned.clone(), token)).await {
        Ok(agents) => locate_in_batches(agents, |ids| locate_agents(channel, ids), is_enough).await,
        Err(failure) => (Vec::new(), Some(failure)),
    }
}

async fn locate_in_batches<'a>(
    mut agents: Vec<Agent>,
    locate: impl Fn(Vec<String>) -> BoxFuture<'a, Result<Vec<AgentSight>, Failure>>,
    is_enough: impl Fn(&[AgentSight]) -> bool,
) -> (Vec<AgentSight>, Option<Failure>) {
    let mut seen = Vec::new();
    agents.retain(|agent| !agent.banned);
    // Each query involves every server, and departed nodes may far outnumber the others.
    agents.sort_by_key(|agent| Reverse(agent.x509svid_expires_at));
    for batch in agents.chunks(AGENTS_PER_QUERY_MAX) {
        if is_enough(&seen) {
            break;
        }
        let ids = batch
            .iter()
            .filter_map(|agent| agent.id.as_ref().map(spiffe_id_from_wire))
            .collect();
        let located = match locate(ids).await {
            Ok(located) => located,
            Err(failure) => return (seen, Some(failure)),
        };
        let have_all_departed = !located.is_empty() && located.iter().all(|sight| sight.departed);
        seen.extend(located);
        if have_all_departed {
            break;
        }
    }
    (seen, None)
}

async fn fetch_page(channel: Channel, page_token: String) -> Result<(Vec<Agent>, String), Failure> {
    let mut client = AgentClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let request = ListAgentsRequest {
        page_size: PAGE_SIZE,
        page_token,
        filter: None,
        output_mask: Some(AgentMask {
            banned: true,
            x509svid_expires_at: true,
            ..AgentMask::default()
        }),
    };
    // A local read also works without a quorum.
    let page = Consistency::Local.send_request("list agents", request, |request| {
        client.list_agents(request)
    });
    let page = page.await?;
    Ok((page.agents, page.next_page_token))
}

fn is_missing(sight: &AgentSight, now: Timestamp) -> bool {
    let last_seen = Timestamp::from_unix_millis(sight.last_seen_ms);
    sight.streams && !sight.connected && now.since(last_seen) > RECONNECT_GRACE
}

fn finding(status: &Status, missing: &[AgentSight], path: &Path) -> Finding {
    let (all, there) = (expected_agents(status), status.connected_agents);
    let mut severity = loss_severity(status);
    if missing.iter().any(|sight| sight.departed) {
        severity = severity.max(Severity::Info);
    }
    if severity == Severity::Ok {
        let what = match (all, status.departed_agents) {
            (0, 0) => return no_agents(),
            (_, 0) => format!("all agents are connected ({all})"),
            (_, departed) => {
                format!("all agents are connected ({all}), not counting {departed} that departed")
            }
        };
        return Finding::ok("agents", what);
    }
    if missing.is_empty() {
        let what = "the agents are connected, or were connected recently";
        return Finding::ok("agents", what);
    }
    let named: Vec<String> = missing.iter().take(NAMED_MAX).map(described).collect();
    let count = if all == 0 {
        status.departed_agents
    } else {
        all.saturating_sub(there)
    };
    let others = usize::try_from(count)
        .unwrap_or(usize::MAX)
        .max(missing.len());
    let others = match others.saturating_sub(named.len()) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = named.join(", ");
    let start = DaemonRole::Agent.remote_start_hint(path);
    let (what, otherwise) = match there {
        0 => (
            "no agent is connected to any server",
            "If all were retired, run `mintmark agent prune --expired-for 1s`",
        ),
        _ => (
            "agents are not connected to any server",
            "Retired nodes stop counting when their SVIDs expire",
        ),
    };
    Finding::new("agents", severity, format!("{what}: {named}{others}"))
        .with_reason(
            "their workloads keep their SVIDs until they expire, and new workloads get none",
        )
        .fix(format!("start them: {start}. {otherwise}"))
}

/// Not a warning, because a cluster may serve only SPIRE agents, Istio or Pod Certificates.
fn no_agents() -> Finding {
    Finding::new("agents", Severity::Info, NO_AGENTS)
        .with_reason("the Workload API needs an agent on each node")
        .fix(
            "add a node with `mintmark token create`. On Kubernetes, check the events and logs of the agents' \
             DaemonSet: Pod Security may be rejecting its pods",
        )
}

/// Without a quorum, running agents cannot be distinguished from stopped agents, so the finding must not recommend
/// starting or pruning them.
fn without_quorum(finding: Finding) -> Finding {
    if finding.severity == Severity::Ok {
        return finding;
    }
    Finding::new("agents", Severity::Info, finding.what)
        .with_reason(
            "servers without a quorum do not accept agents, so the agents may still be running",
        )
        .fix("fix the `quorum` finding first: running agents then reconnect automatically")
}

fn described(sight: &AgentSight) -> String {
    let name = format_node_names(sight);
    let name = if name.is_empty() {
        &sight.agent_id
    } else {
        &name
    };
    let host = match sight.host.as_str() {
        "" => String::new(),
        host => format!(" on {host}"),
    };
    match format_last_seen(sight).as_str() {
        "" => format!("{name}{host}"),
        seen => format!("{name}{host} (last seen {seen})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(streaming_agents: u64, departed_agents: u64, connected_agents: u64) -> Status {
        Status {
            streaming_agents,
            departed_agents,
            connected_agents,
            ..Status::default()
        }
    }

    #[test]
    fn turnover_is_quiet_but_the_loss_of_many_nodes_is_not() {
        for (status, severity) in [
            (status(0, 0, 0), Severity::Info),
            (status(3_100, 3_000, 100), Severity::Ok),
            (status(2, 0, 1), Severity::Info),
            (status(3_111, 3_000, 100), Severity::Info),
            (status(3_112, 3_000, 100), Severity::Warning),
            (status(3, 0, 1), Severity::Warning),
            (status(100, 100, 0), Severity::Critical),
        ] {
            let found = finding(&status, &[AgentSight::default()], Path::new("server.toml"));
            assert_eq!(found.severity, severity, "{found:?}");
        }
    }

    #[tokio::test]
    async fn every_present_agent_is_located_but_few_departed_ones() {
        let agent = |path: &str, x509svid_expires_at| {
            let mut agent = Agent {
                x509svid_expires_at,
                ..Agent::default()
            };
            agent.id.get_or_insert_default().path = path.to_owned();
            agent
        };
        let agents = [
            vec![agent("/gone", 1); 11_000],
            vec![agent("/here", 2); 11_000],
        ]
        .concat();
        let sight = |id: String| AgentSight {
            departed: id.ends_with("/gone"),
            ..AgentSight::default()
        };
        let (seen, _) = locate_in_batches(
            agents,
            |ids| Box::pin(async move { Ok(ids.into_iter().map(sight).collect()) }),
            |_| false,
        )
        .await;
        assert_eq!(seen.iter().filter(|one| !one.departed).count(), 11_000);
        assert_eq!(seen.len(), 11_000 + AGENTS_PER_QUERY_MAX);
    }

    #[test]
    fn a_failed_listing_is_reported_and_hides_no_loss() {
        let failure = Failure::from_status("list agents", &tonic::Status::unavailable("busy"));
        for (connected, severity) in [(5, Severity::Warning), (0, Severity::Critical)] {
            let status = status(5, 0, connected);
            let found = finding(&status, &[], Path::new("server.toml"));
            let found = with_failed_listing(found, &status, &failure);
            assert_eq!(found.severity, severity);
            assert!(found.what.contains("not all nodes could be checked"));
        }
    }

    #[test]
    fn missing_agents_are_named_with_their_machines_and_critical_when_none_is_left() {
        let sight = |number| AgentSight {
            names: vec![format!("spiffe://example.org/node/agent-{number}")],
            host: format!("web-{number}"),
            ..AgentSight::default()
        };
        let missing: Vec<_> = (1..=2).map(sight).collect();
        let found =
            |all, there| finding(&status(all, 0, there), &missing, Path::new("server.toml"));
        assert_eq!(found(2, 2).severity, Severity::Ok);
        let some = found(5, 3);
        assert_eq!(some.severity, Severity::Warning);
        assert!(
            some.what
                .ends_with("node/agent-1 on web-1, node/agent-2 on web-2"),
            "{some:?}"
        );
        let sight = |last_seen_ms, connected| AgentSight {
            last_seen_ms,
            connected,
            streams: true,
            ..AgentSight::default()
        };
        let now = Timestamp::from_unix_millis(100_000);
        assert!(is_missing(&sight(60_000, false), now));
        assert!(!is_missing(&sight(80_000, false), now), "it may return");
        assert!(!is_missing(&sight(0, true), now));
        let none = found(9, 0);
        assert_eq!(none.severity, Severity::Critical);
        assert!(none.what.ends_with("web-2 and 7 more"), "{none:?}");
    }

    #[test]
    fn without_a_quorum_nobody_is_advised_to_start_or_prune_agents() {
        let missing = [AgentSight::default()];
        let found = without_quorum(finding(
            &status(1, 0, 0),
            &missing,
            Path::new("server.toml"),
        ));
        assert_eq!(found.severity, Severity::Info);
        assert!(
            !found.fix.contains("start") && !found.fix.contains("prune"),
            "{found:?}"
        );
    }
}
