//! Finds the nodes that match an entry's parent, but are banned, offline or unhealthy.

use std::collections::BTreeSet;

use mintmark_client::context::ClientContext;
use mintmark_proto::header::AGENTS_PER_QUERY_MAX;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::explain_entries_response::Match;
use mintmark_proto::mintmark::cluster::v1::{LocateAgentsRequest, LocateAgentsResponse};

use crate::agent_presence::{format_last_seen, node_name, strip_trust_domain};

/// Looks up the nodes of the entries that match fully. A failure only makes the explanation less detailed.
pub(super) async fn locate_nodes(
    matches: &[Match],
    context: &ClientContext,
) -> Option<LocateAgentsResponse> {
    let mut agents = BTreeSet::new();
    for found in matches.iter().filter(|one| one.missing.is_empty()) {
        let room = AGENTS_PER_QUERY_MAX.saturating_sub(agents.len());
        agents.extend(
            found
                .banned_agents
                .iter()
                .chain(&found.agents)
                .take(room)
                .cloned(),
        );
    }
    if agents.is_empty() {
        return None;
    }
    let channel = context.args.connect_server(&context.host).await.ok()?;
    let request = LocateAgentsRequest {
        agent_ids: agents.into_iter().collect(),
    };
    let response = ClusterClient::new(channel).locate_agents(request).await;
    Some(response.ok()?.into_inner())
}

/// Describes each banned or offline node of an entry.
pub(super) fn describe_unavailable(found: &Match, located: &LocateAgentsResponse) -> Vec<String> {
    let banned = found.banned_agents.iter().map(|agent| {
        let sight = located.agents.iter().find(|one| one.agent_id == *agent);
        let name = sight.map_or_else(|| strip_trust_domain(agent).to_owned(), node_name);
        format!("{name} is banned")
    });
    // SPIRE's agents poll, so they are never connected.
    let offline = located
        .agents
        .iter()
        .filter(|one| one.streams && !one.connected && found.agents.contains(&one.agent_id));
    let offline = offline.map(|sight| {
        let (name, since) = (node_name(sight), format_last_seen(sight));
        match located.silent_servers.join(" or ").as_str() {
            "" => format!("{name} has been offline since {since}"),
            silent => format!("{name} is offline, or connected to the unreachable {silent}"),
        }
    });
    banned.chain(offline).collect()
}

/// Describes each problem of the located nodes.
pub(super) fn describe_problems(located: &LocateAgentsResponse) -> impl Iterator<Item = String> {
    located.agents.iter().flat_map(|agent| {
        let problems = agent.problems().into_iter();
        problems.map(|(_, text)| format!("{}: {text}", node_name(agent)))
    })
}
