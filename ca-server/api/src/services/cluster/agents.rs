//! Maps agents to their nodes and connection status, using each server's observations (`fanout`).
//!
//! The response contains only agents that are visible to the caller. It lists the servers that did not respond, because
//! agents may be connected to them.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use mintmark_access::{Caller, Permit, ScopedState};
use mintmark_fanout::node_reports::summarize_processes;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::header::AGENTS_PER_QUERY_MAX;
use mintmark_proto::mintmark::agent::v1::NodeHealth;
use mintmark_proto::mintmark::cluster::v1::{self as wire, AgentState};
use mintmark_proto::mintmark::state::v1::AttestedNode;
use mintmark_state::State;

use super::lookup::{RECORDS_PER_SCAN_STEP, parse_agent_filter, parse_words};
use crate::request::RequestGuard;
use crate::request::error::ApiError;
use crate::services::filter::PageRequest;

/// Maximum number of node names, and of name conflicts, returned per agent.
const NAMES_MAX: usize = 8;

/// Returns each agent's node and the time it was last seen.
///
/// # Errors
/// If the request has too many agents, or an ID is not a valid SPIFFE ID.
pub(super) async fn locate_agents(
    guard: &RequestGuard,
    permit: &Permit,
    request: &wire::LocateAgentsRequest,
) -> Result<wire::LocateAgentsResponse, ApiError> {
    if request.agent_ids.len() > AGENTS_PER_QUERY_MAX {
        return Err(ApiError::TooLarge {
            item_name: "the list of agents",
            limit: AGENTS_PER_QUERY_MAX,
        });
    }
    let ids = request.agent_ids.iter().map(|id| SpiffeId::parse(id));
    let ids: Vec<SpiffeId> = ids
        .collect::<Result<_, _>>()
        .map_err(|error| ApiError::invalid("agent_ids", error))?;
    let now = guard.host.clock.now();
    let mut agents = guard.consensus.read(|state| {
        let view = permit.view(state);
        let seen = ids.iter().filter_map(|id| recorded(&view, id, now));
        let by_id = seen.map(|sight| (sight.agent_id.clone(), sight));
        by_id.collect::<BTreeMap<_, _>>()
    });
    let names: Vec<String> = agents.keys().cloned().collect();
    let (live, silent_servers) = live_presence(guard, permit, &names).await;
    for agent in agents.values_mut() {
        merge(agent, live.get(&agent.agent_id));
    }
    Ok(wire::LocateAgentsResponse {
        agents: agents.into_values().collect(),
        silent_servers,
    })
}

/// Returns a page of the agents that match a search, and the total number of matches in each state.
pub(super) async fn find_agents(
    guard: &RequestGuard,
    caller: &Caller,
    permit: &Permit,
    request: &wire::FindAgentsRequest,
) -> Result<wire::FindAgentsResponse, ApiError> {
    let page = PageRequest::from_wire(request.page_size, &request.page_token)?;
    let now = guard.host.clock.now();
    let matches = matching_agents(guard, caller, permit, request, now).await?;
    let ids = Vec::from_iter(matches.iter().map(|one| one.id.clone()));
    let (live, silent_servers) = live_presence(guard, permit, &ids).await;
    let (mut counts, mut listed) = (wire::AgentCounts::default(), Vec::new());
    for one in &matches {
        let state = one.state;
        let is_connected = live.get(&one.id).is_some_and(|sight| sight.connected);
        let (state, count) = match state {
            AgentState::Banned => (state, &mut counts.banned),
            _ if is_connected => (AgentState::Connected, &mut counts.connected),
            AgentState::Expired => (state, &mut counts.expired),
            AgentState::Polling => (state, &mut counts.polling),
            _ => (state, &mut counts.missing),
        };
        *count += 1;
        let is_wanted = [state, AgentState::Unspecified].contains(&request.state())
            || request.with_polling && state == AgentState::Polling;
        let has_problems = || {
            state != AgentState::Banned
                && live
                    .get(&one.id)
                    .is_some_and(|sight| !sight.problems().is_empty())
        };
        if is_wanted && one.position > page.after && (!request.only_with_problems || has_problems())
        {
            listed.push((one, state));
        }
    }
    let has_next = listed.len() > page.size;
    listed.truncate(page.size);
    let last = listed.last().filter(|_| has_next);
    let agents = guard.scan_step(caller, |state| {
        let view = permit.view(state);
        let found = listed.iter().filter_map(|(one, state)| {
            let id = SpiffeId::parse(&one.id).ok()?;
            let mut sight = recorded(&view, &id, now)?;
            merge(&mut sight, live.get(&one.id));
            Some(wire::FoundAgent {
                node: view.agent(&id).map(listed_fields),
                sight: Some(sight),
                state: (*state).into(),
            })
        });
        found.collect()
    });
    Ok(wire::FindAgentsResponse {
        agents: agents.await,
        next_page_token: last
            .map(|(one, _)| one.position.clone())
            .unwrap_or_default(),
        counts: Some(counts),
        silent_servers,
    })
}

struct MatchingAgent {
    /// The sort key and page token: the name that lists show, then the ID.
    position: String,
    id: String,
    /// The state to report if the agent is not connected.
    state: AgentState,
}

/// Returns the matching agents, sorted by name.
async fn matching_agents(
    guard: &RequestGuard,
    caller: &Caller,
    permit: &Permit,
    request: &wire::FindAgentsRequest,
    now: Timestamp,
) -> Result<Vec<MatchingAgent>, ApiError> {
    let mut words = parse_words(&request.text)?;
    let only = parse_agent_filter(&request.agent_id)?;
    let (mut found, mut after) = (Vec::new(), None);
    loop {
        let step = |state: &State| {
            let view = permit.view(state);
            let (agents, next) = match &only {
                Some(id) => (Vec::from_iter(view.agent(id)), None),
                None => view.next_agents(after.as_ref(), RECORDS_PER_SCAN_STEP),
            };
            for agent in agents {
                let Ok(id) = SpiffeId::parse(&agent.agent_id) else {
                    continue;
                };
                if words.match_agent(agent, || view.node_ids(&id).collect()) {
                    let name = view.node_ids(&id).next().unwrap_or(&id);
                    found.push(MatchingAgent {
                        position: format!("{} {id}", name.path()),
                        id: agent.agent_id.clone(),
                        state: recorded_state(agent, now),
                    });
                }
            }
            next
        };
        after = guard.scan_step(caller, step).await;
        if after.is_none() {
            found.sort_unstable_by(|one, other| one.position.cmp(&other.position));
            return Ok(found);
        }
    }
}

/// Omits the fields that `ListAgents` also hides, such as key hashes and the cloud instance.
fn listed_fields(agent: &AttestedNode) -> AttestedNode {
    AttestedNode {
        agent_id: agent.agent_id.clone(),
        attestation_type: agent.attestation_type.clone(),
        selectors: agent.selectors.clone(),
        svid_not_after_ms: agent.svid_not_after_ms,
        banned: agent.banned,
        attested_at_ms: agent.attested_at_ms,
        agent_version: agent.agent_version.clone(),
        post_quantum: agent.post_quantum,
        ..AttestedNode::default()
    }
}

fn recorded_state(agent: &AttestedNode, now: Timestamp) -> AgentState {
    if agent.banned {
        AgentState::Banned
    } else if (1..=now.unix_millis()).contains(&agent.svid_not_after_ms) {
        AgentState::Expired
    } else if agent.streams {
        AgentState::Missing
    } else {
        AgentState::Polling
    }
}

/// Returns the combined observations of all servers by agent, and the names of the servers that did not respond.
async fn live_presence(
    guard: &RequestGuard,
    permit: &Permit,
    agents: &[String],
) -> (BTreeMap<String, wire::AgentSight>, Vec<String>) {
    let batches = agents.chunks(AGENTS_PER_QUERY_MAX);
    let queries = batches.map(|batch| guard.consensus.collect_agent_presence(batch));
    let (mut live, mut silent) = (BTreeMap::new(), BTreeSet::new());
    for (sights, unreachable) in join_all(queries).await {
        silent.extend(unreachable);
        for sight in sights {
            let known = live.entry(sight.agent_id.clone()).or_default();
            merge(known, Some(&sight));
            known.processes.extend(sight.processes);
        }
    }
    live.values_mut().for_each(summarize_processes);
    if !guard
        .consensus
        .read(|state| permit.view(state).is_unrestricted())
    {
        for sight in live.values_mut() {
            sight.health = sight.health.as_ref().map(NodeHealth::redacted);
        }
    }
    let silent = guard.consensus.read(|state| {
        let servers = silent.iter().filter_map(|node| state.server(*node));
        servers.map(|server| server.name.clone()).collect()
    });
    (live, silent)
}

fn merge(agent: &mut wire::AgentSight, live: Option<&wire::AgentSight>) {
    let Some(live) = live else { return };
    agent.connected |= live.connected;
    agent.health.clone_from(&live.health);
    agent.clone_hosts.clone_from(&live.clone_hosts);
    agent.last_seen_ms = agent.last_seen_ms.max(live.last_seen_ms);
    // The host in the replicated state lags slightly behind, so prefer the live value.
    if !live.host.is_empty() {
        agent.host.clone_from(&live.host);
    }
}

/// Describes an agent from the replicated state, using its last issuance or attestation as "last
/// seen".
fn recorded(view: &ScopedState<'_>, id: &SpiffeId, now: Timestamp) -> Option<wire::AgentSight> {
    let node = view.agent(id)?;
    let namesakes = view.node_name_conflicts(id, now).map(|one| wire::Namesake {
        name: one.name.to_string(),
        agent_id: one.agent.to_string(),
    });
    let names = view.node_ids(id).map(ToString::to_string);
    Some(wire::AgentSight {
        agent_id: node.agent_id.clone(),
        names: names.take(NAMES_MAX).collect(),
        host: node.host.clone(),
        last_seen_ms: node.last_issued_at_ms.max(node.attested_at_ms),
        connected: false,
        agent_version: node.agent_version.clone(),
        streams: node.streams,
        departed: view.is_departed_agent(id),
        post_quantum: node.post_quantum,
        namesakes: namesakes.take(NAMES_MAX).collect(),
        ..wire::AgentSight::default()
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::cluster::v1::cluster_server::Cluster as _;
    use mintmark_proto::mintmark::raft::v1::{BanAgent, command};

    use super::*;
    use crate::testing::{TestServer, local_request};

    #[tokio::test(start_paused = true)]
    async fn agents_are_filtered_and_paged_while_the_counts_cover_all_matches() {
        let server = TestServer::new().await;
        let mut ids = Vec::new();
        for (token, rack) in [("a", "east"), ("b", "east"), ("c", "east"), ("d", "west")] {
            ids.push(server.join(token, &[("rack", rack)]).await.to_string());
        }
        ids.truncate(3);
        ids.sort();
        let agent_id = ids.pop().unwrap();
        let ban = command::Body::BanAgent(BanAgent { agent_id });
        server.apply(ban).await;
        let mut request = wire::FindAgentsRequest {
            text: "RACK:east".to_owned(),
            state: AgentState::Polling.into(),
            page_size: 1,
            ..wire::FindAgentsRequest::default()
        };
        let service = &server.services.cluster;
        for id in &ids {
            let found = service.find_agents(local_request(request.clone())).await;
            let found = found.unwrap().into_inner();
            let counts = found.counts.unwrap();
            assert_eq!((counts.polling, counts.banned), (2, 1));
            let nodes = found.agents.into_iter().filter_map(|one| one.node);
            assert!(nodes.map(|node| node.agent_id).eq([id.clone()]));
            request.page_token = found.next_page_token;
        }
        assert_eq!(request.page_token, "");
    }

    #[test]
    fn a_streaming_agent_is_missing_until_its_svid_expires() {
        let agent = AttestedNode {
            streams: true,
            svid_not_after_ms: 2_000,
            ..AttestedNode::default()
        };
        let at = |millis| recorded_state(&agent, Timestamp::from_unix_millis(millis));
        assert_eq!(at(1_999), AgentState::Missing);
        assert_eq!(at(2_000), AgentState::Expired);
    }
}
