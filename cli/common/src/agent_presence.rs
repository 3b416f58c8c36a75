//! Looks up each agent's node names and the time it was last seen by a server.
//!
//! The lookup is best effort, so listing agents still works against older servers that do not support it.

use std::collections::BTreeMap;

use mintmark_client::BoxFuture;
use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{AgentSight, LocateAgentsRequest};
use tonic::transport::Channel;

/// Maximum number of agents listed for a duplicate name.
const NAMED_MAX: usize = 5;

/// Fetches presence information for up to 500 agents, keyed by SPIFFE ID.
pub fn fetch_agent_presence(
    channel: &Channel,
    agents: Vec<String>,
) -> BoxFuture<'_, BTreeMap<String, AgentSight>> {
    Box::pin(async move {
        let located = locate_agents(channel, agents).await.unwrap_or_default();
        let by_id = located.into_iter();
        by_id.map(|sight| (sight.agent_id.clone(), sight)).collect()
    })
}

/// Like [`fetch_agent_presence`], for callers that must report a failure.
pub fn locate_agents(
    channel: &Channel,
    agent_ids: Vec<String>,
) -> BoxFuture<'_, Result<Vec<AgentSight>, Failure>> {
    Box::pin(async move {
        if agent_ids.is_empty() {
            return Ok(Vec::new());
        }
        let mut client = ClusterClient::new(channel.clone());
        match client
            .locate_agents(LocateAgentsRequest { agent_ids })
            .await
        {
            Ok(response) => Ok(response.into_inner().agents),
            Err(status) => Err(Failure::from_status("locate agents", &status)),
        }
    })
}

/// Formats the time at which the agent was last seen.
pub fn format_last_seen(presence: &AgentSight) -> String {
    match (presence.connected, presence.last_seen_ms) {
        (true, _) => "now".to_owned(),
        (false, 0) => String::new(),
        (false, at) => {
            let at = Timestamp::from_unix_millis(at).floor_to_second();
            at.to_string()
        }
    }
}

/// Formats the stable node names without the trust domain, which they all share.
pub fn format_node_names(presence: &AgentSight) -> String {
    let names: Vec<&str> = presence
        .names
        .iter()
        .map(|name| strip_trust_domain(name))
        .collect();
    names.join(",")
}

/// Formats the node names, or the agent's ID if the node has no name.
pub fn node_name(presence: &AgentSight) -> String {
    if presence.names.is_empty() {
        strip_trust_domain(&presence.agent_id).to_owned()
    } else {
        format_node_names(presence)
    }
}

/// Strips the trust domain from a SPIFFE ID for display in tables.
pub fn strip_trust_domain(name: &str) -> &str {
    let rest = name.trim_start_matches("spiffe://");
    rest.split_once('/').map_or(name, |(_, path)| path)
}

/// A node name that should be unique but was used by several nodes when they joined.
#[derive(Debug, PartialEq, Eq)]
pub struct DuplicateNodeName {
    /// The name, without the trust domain.
    pub name: String,
    /// The self-reported host name of each agent.
    pub hostnames_by_agent: BTreeMap<String, String>,
}

impl DuplicateNodeName {
    /// Finds the duplicate names among these agents.
    pub fn find_among<'a>(presences: impl IntoIterator<Item = &'a AgentSight>) -> Vec<Self> {
        let mut shared: BTreeMap<&str, BTreeMap<String, String>> = BTreeMap::new();
        for sight in presences {
            for other in &sight.namesakes {
                let hostnames_by_agent = shared.entry(strip_trust_domain(&other.name)).or_default();
                hostnames_by_agent.insert(sight.agent_id.clone(), sight.host.clone());
                hostnames_by_agent
                    .entry(other.agent_id.clone())
                    .or_default();
            }
        }
        let shared = shared.into_iter();
        shared
            .map(|(name, hostnames_by_agent)| Self {
                name: name.to_owned(),
                hostnames_by_agent,
            })
            .collect()
    }

    pub fn problem_description(&self) -> String {
        format!(
            "{} nodes joined as {}",
            self.hostnames_by_agent.len(),
            self.name
        )
    }

    /// Describes how to remove the duplicates.
    pub fn fix(&self) -> String {
        let evict = |(agent, host): (&String, &String)| match host.as_str() {
            "" => format!("`mintmark agent delete {agent}`"),
            host => format!("`mintmark agent delete {agent}` (on {host})"),
        };
        let evict: Vec<String> = self
            .hostnames_by_agent
            .iter()
            .take(NAMED_MAX)
            .map(evict)
            .collect();
        format!(
            "evict all but one: {}. To keep an evicted node, rejoin it with a token for a new name: `mintmark \
             token create --spiffe-id ID`",
            evict.join(" or ")
        )
    }
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::Namesake;

    use super::*;

    #[test]
    fn a_machine_is_called_by_its_permanent_name_and_seen_now_while_it_is_connected() {
        let mut sight = AgentSight {
            names: vec!["spiffe://example.org/node/agent-1".to_owned()],
            last_seen_ms: 1_800_000_000_123,
            ..AgentSight::default()
        };
        assert_eq!(format_node_names(&sight), "node/agent-1");
        assert_eq!(format_last_seen(&sight), "2027-01-15T08:00:00Z");
        sight.connected = true;
        assert_eq!(format_last_seen(&sight), "now");
        assert_eq!(format_last_seen(&AgentSight::default()), "", "nobody knows");
    }

    #[test]
    fn a_node_name_conflict_is_reported_once_with_both_agents() {
        let sight = |agent: &str, other: &str| AgentSight {
            agent_id: agent.to_owned(),
            host: format!("{agent}-host"),
            namesakes: vec![Namesake {
                name: "spiffe://example.org/node/web".to_owned(),
                agent_id: other.to_owned(),
            }],
            ..AgentSight::default()
        };
        let alone = AgentSight::default();
        let found = DuplicateNodeName::find_among(&[sight("a", "b"), alone, sight("b", "a")]);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].problem_description(), "2 nodes joined as node/web");
        let evicts =
            "`mintmark agent delete a` (on a-host) or `mintmark agent delete b` (on b-host)";
        assert!(found[0].fix().contains(evicts), "{}", found[0].fix());
    }
}
