//! Resolves an agent from its SPIFFE ID, a part of the ID, or its node name.
//!
//! A name resolves to the agent that currently uses it. Banned agents are considered only if no other agent matches.

use mintmark_cli_common::agent_presence::strip_trust_domain;
use mintmark_cli_common::names::AGENT_PREFIX;
use mintmark_cli_common::short_ids::{
    is_long, is_partial_id, matches_partial_id, resolve_unique_id,
};
use mintmark_cli_common::spiffe_id::spiffe_id_to_wire;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::types;
use tonic::transport::Channel;

use super::attested::{AttestedAgent, list, with_sights};

const AGENT_PATH_PREFIX: &str = "/spire/agent/";

/// Resolves user input to the SPIFFE ID of an agent.
pub async fn find_agent(channel: &Channel, id_or_name: &str) -> Result<types::Spiffeid, Failure> {
    let what = "the agent";
    let id_or_name = id_or_name.strip_prefix(AGENT_PREFIX).unwrap_or(id_or_name);
    let is_path = id_or_name.starts_with('/');
    if id_or_name.contains(AGENT_PATH_PREFIX) && !is_path && !id_or_name.contains('…') {
        return spiffe_id_to_wire(what, id_or_name);
    }
    let mut client =
        AgentClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let agents = list(&mut client, Consistency::Linearizable, None).await?;
    let mut found: Vec<&str> = Vec::new();
    let ids = agents.iter().map(|agent| &*agent.id);
    if let Some(path) = id_or_name.strip_prefix('/') {
        let is_short = path.contains('…');
        found.extend(ids.filter(|id| {
            let own = strip_trust_domain(id);
            own == path || is_short && matches_partial_id(own, path)
        }));
    } else if is_partial_id(id_or_name) {
        found.extend(ids.filter(|id| matches_partial_id(id, id_or_name)));
    }
    if !found.is_empty() {
        return spiffe_id_to_wire(what, &resolve_unique_id(id_or_name, &found)?);
    }
    let agents = with_sights(agents, channel).await;
    let mut named = with_name(&agents, id_or_name);
    // A whole UUID is too long to be a partial ID, and may also be a node name.
    if named.is_empty() && is_long(id_or_name) {
        let ids = agents.iter().map(|agent| &*agent.id);
        named.extend(ids.filter(|id| id.ends_with(id_or_name)));
    }
    match &*named {
        [] => Err(unknown(id_or_name)),
        named => spiffe_id_to_wire(what, &resolve_unique_id(id_or_name, named)?),
    }
}

/// Returns the agents with this node name, given as `spiffe://example.org/node/web-1`, `node/web-1` or `web-1`.
fn with_name<'a>(agents: &'a [AttestedAgent], given: &str) -> Vec<&'a str> {
    let wanted = given.trim_start_matches('/');
    let is_wanted = |name: &String| {
        let short = strip_trust_domain(name);
        name == given || short == wanted || short.rsplit('/').next() == Some(wanted)
    };
    let named = agents
        .iter()
        .filter(|one| one.sight.names.iter().any(is_wanted));
    let (banned, admitted): (Vec<_>, Vec<_>) = named.partition(|agent| agent.wire.banned);
    let meant = if admitted.is_empty() {
        banned
    } else {
        admitted
    };
    meant.into_iter().map(|agent| &*agent.id).collect()
}

fn unknown(given: &str) -> Failure {
    let what = format!("agent `{given}` not found");
    Failure::new(code::SPIFFE_ID_INVALID, what)
        .with_next_step("specify an ID or name from `mintmark agent list`")
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::AgentSight;

    use super::*;

    #[test]
    fn a_name_means_the_agent_that_has_it_now() {
        let agent = |id: &str, name: &str, banned| AttestedAgent {
            id: id.to_owned(),
            wire: types::Agent {
                banned,
                ..types::Agent::default()
            },
            sight: AgentSight {
                names: vec![format!("spiffe://demo.test/node/{name}")],
                ..AgentSight::default()
            },
        };
        let mut agents = [
            agent("old", "dev", true),
            agent("new", "dev", false),
            agent("other", "web", true),
        ];
        for name in [
            "dev",
            "node/dev",
            "/node/dev",
            "spiffe://demo.test/node/dev",
        ] {
            assert_eq!(with_name(&agents, name), ["new"], "{name}");
        }
        assert_eq!(with_name(&agents, "web"), ["other"], "no other has it");
        assert_eq!(with_name(&agents, "node"), [""; 0]);
        agents[0].wire.banned = false;
        assert_eq!(with_name(&agents, "dev"), ["old", "new"]);
    }
}
