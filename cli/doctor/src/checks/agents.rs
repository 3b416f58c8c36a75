//! Checks for disconnected agents, nodes that share a name, and classical agents under `--pq full`.
//!
//! At most 10,000 agents are examined. Queries are slower while a server is down, so in that case the scan stops once
//! it has found a few missing agents to report. The check never recommends evicting an agent that is merely offline.

use std::path::Path;
use std::time::Duration;

use mintmark_cli_common::agent_presence::{
    DuplicateNodeName, fetch_agent_presence, format_last_seen, format_node_names,
};
use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_cli_common::spiffe_id::spiffe_id_from_wire;
use mintmark_cli_common::summary::summarize;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::{AgentSight, Status};
use mintmark_proto::mintmark::state::v1::PqMode;
use mintmark_proto::spire::agent::ListAgentsRequest;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::types::AgentMask;
use tonic::transport::Channel;

use crate::finding::{Finding, Severity};

/// Page size and page limit for listing agents.
const PAGE_SIZE: i32 = 500;
const PAGES_MAX: usize = 20;
/// Time allowed for an agent to reconnect after a restart or a failover.
const RECONNECT_GRACE: Duration = Duration::from_secs(30);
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
    let (all, there) = (status.streaming_agents, status.connected_agents);
    let is_missing = |sight: &AgentSight| all > there && is_missing(sight, now);
    let is_slow = status.members.iter().any(|member| member.silent);
    let is_enough = |agents: &[AgentSight]| {
        let missing = agents.iter().filter(|sight| is_missing(sight));
        is_slow && (all <= there || missing.count() > NAMED_MAX)
    };
    let (agents, is_complete) = fetch_agents(&channel, is_enough).await;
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
    let examined = agents.len();
    let shared_names = shared_names.or_else(|| {
        let what = format!("only {examined} agents were checked for shared node names");
        (!is_complete && !is_slow && all > 0)
            .then(|| Finding::new("agent-names", Severity::Info, what))
    });
    let is_full = status
        .settings
        .as_ref()
        .is_some_and(|settings| settings.pq() == PqMode::Full);
    let classical = is_full.then(|| classical_agents(&agents)).flatten();
    let missing: Vec<AgentSight> = agents.into_iter().filter(is_missing).collect();
    let connected = match !is_complete && all > there && missing.is_empty() {
        true => {
            let what =
                format!("{there} of {all} agents are connected; only {examined} were examined");
            Finding::new("agents", Severity::Info, what)
        }
        false => finding(all, there, &missing, config_path),
    };
    let connected = match has_quorum {
        true => super::limits::qualify_agents_finding(status, connected),
        false => without_quorum(connected),
    };
    [connected]
        .into_iter()
        .chain(shared_names)
        .chain(classical)
        .collect()
}

fn classical_agents(agents: &[AgentSight]) -> Option<Finding> {
    let classical = agents.iter().filter(|agent| !agent.post_quantum);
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

/// Fetches agent presence page by page, until `is_enough` returns true. Also returns whether all agents were examined.
pub async fn fetch_agents(
    channel: &Channel,
    is_enough: impl Fn(&[AgentSight]) -> bool,
) -> (Vec<AgentSight>, bool) {
    let mut client =
        AgentClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let (mut seen, mut page_token) = (Vec::new(), String::new());
    for _ in 0..PAGES_MAX {
        if is_enough(&seen) {
            break;
        }
        let asked = ListAgentsRequest {
            page_size: PAGE_SIZE,
            page_token,
            filter: None,
            output_mask: Some(AgentMask {
                banned: true,
                ..AgentMask::default()
            }),
        };
        // A local read also works without a quorum.
        let asked = Consistency::Local
            .send_request("list agents", asked, |asked| client.list_agents(asked));
        let Ok(page) = asked.await else { break };
        let agents = page.agents.iter().filter(|agent| !agent.banned);
        let agents = agents.filter_map(|agent| agent.id.as_ref().map(spiffe_id_from_wire));
        let agents: Vec<String> = agents.collect();
        let has_agents = !agents.is_empty();
        let located = fetch_agent_presence(channel, agents).await;
        // The query failed.
        if has_agents && located.is_empty() {
            break;
        }
        seen.extend(located.into_values());
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return (seen, true);
        }
    }
    (seen, false)
}

fn is_missing(sight: &AgentSight, now: Timestamp) -> bool {
    let last_seen = Timestamp::from_unix_millis(sight.last_seen_ms);
    sight.streams && !sight.connected && now.since(last_seen) > RECONNECT_GRACE
}

fn finding(all: u64, there: u64, missing: &[AgentSight], path: &Path) -> Finding {
    if all > there && missing.is_empty() {
        let what = "the agents are connected, or were connected recently";
        return Finding::ok("agents", what);
    }
    if all == 0 {
        return Finding::ok("agents", "there are no agents, or all of them are banned");
    }
    if all <= there {
        return Finding::ok("agents", format!("all agents are connected ({all})"));
    }
    let named: Vec<String> = missing.iter().take(NAMED_MAX).map(described).collect();
    let count = all.saturating_sub(there);
    let others = usize::try_from(count).unwrap_or(usize::MAX);
    let others = match others.saturating_sub(named.len()) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = named.join(", ");
    let start = DaemonRole::Agent.remote_start_hint(path);
    let (severity, what) = match there {
        0 => (Severity::Critical, "no agent is connected to any server"),
        _ => (Severity::Warning, "agents are not connected to any server"),
    };
    Finding::new("agents", severity, format!("{what}: {named}{others}"))
        .with_reason("their workloads keep their SVIDs until they expire, and new workloads get none")
        .fix(format!(
            "start them: {start}. `mintmark agent prune --expired-for 30d` removes those that are permanently offline"
        ))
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

    #[test]
    fn missing_agents_are_named_with_their_machines_and_critical_when_none_is_left() {
        let sight = |number| AgentSight {
            names: vec![format!("spiffe://example.org/node/agent-{number}")],
            host: format!("web-{number}"),
            ..AgentSight::default()
        };
        let missing: Vec<_> = (1..=2).map(sight).collect();
        let found = |all, there| finding(all, there, &missing, Path::new("server.toml"));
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
        let found = without_quorum(finding(1, 0, &missing, Path::new("server.toml")));
        assert_eq!(found.severity, Severity::Info);
        assert!(
            !found.fix.contains("start") && !found.fix.contains("prune"),
            "{found:?}"
        );
    }
}
