//! Which machine an agent is.
//!
//! Always: an answer has only agents that the caller sees; a server that does not answer is named, because its agents may be
//! connected.
//!
//! Not here: what each server has seen (`fanout`).

use std::collections::BTreeMap;

use mintmark_consensus::AGENTS_PER_QUERY_MAX;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::cluster::v1 as wire;

use crate::policy::{Permit, ScopedState};
use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Names of one node in an answer, and others that have one of them.
const NAMES_MAX: usize = 8;

/// Says of each agent which machine it is, and when it was last seen.
///
/// # Errors
/// When too many are asked for, or a name is not a SPIFFE ID.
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
    let (seen, silent) = guard.consensus.collect_agent_presence(&names).await;
    for sight in seen {
        if let Some(agent) = agents.get_mut(&sight.agent_id) {
            agent.connected |= sight.connected;
            agent.last_seen_ms = agent.last_seen_ms.max(sight.last_seen_ms);
            // The state has it a moment later.
            if !sight.host.is_empty() {
                agent.host = sight.host;
            }
        }
    }
    let silent_servers = guard.consensus.read(|state| {
        let servers = silent.iter().filter_map(|node| state.server(*node));
        servers.map(|server| server.name.clone()).collect()
    });
    Ok(wire::LocateAgentsResponse {
        agents: agents.into_values().collect(),
        silent_servers,
    })
}

/// What the state has. An agent was seen at the latest when it got its last SVID.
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
        streams: node.streams,
        namesakes: namesakes.take(NAMES_MAX).collect(),
    })
}
