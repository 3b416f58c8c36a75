//! Shows the agents and servers in a list by name and state, and summarises a long list.

use std::collections::BTreeMap;

use mintmark_proto::mintmark::cluster::v1::{AgentSight, Member};
use tonic::transport::Channel;

use crate::agent_presence::{fetch_agent_presence, format_node_names};
use crate::agent_status::AgentStatus;
use crate::summary::count_omitted;

/// Maximum number of parties that a list names.
const NAMED_MAX: usize = 5;

/// Descriptions of parties, by agent ID or `server/ID`. A party without one is shown as it is.
#[derive(Debug, Default)]
pub struct PartyNames(BTreeMap<String, String>);

impl PartyNames {
    /// Looks up the parties that [`Self::list`] shows for these lists.
    pub async fn fetch(channel: &Channel, members: &[Member], lists: &[&[String]]) -> Self {
        let agents = fetch_agent_presence(channel, shown_agents(lists)).await;
        Self::new(agents.values(), members)
    }

    pub fn new<'a>(agents: impl IntoIterator<Item = &'a AgentSight>, members: &[Member]) -> Self {
        let agents = agents
            .into_iter()
            .map(|one| (one.agent_id.clone(), describe_agent(one)));
        let servers = members.iter().map(|member| {
            let id = format!("server/{}", member.node_id);
            let state = if member.silent { ", unreachable" } else { "" };
            let text = format!("{} ({id}{state})", member.name);
            (id, text)
        });
        Self(agents.chain(servers).collect())
    }

    /// Names the first parties and counts the rest. `total` is the length of a list that the server has truncated.
    pub fn list(&self, parties: &[String], total: u64) -> String {
        let shown = parties.iter().take(NAMED_MAX);
        let names: Vec<&str> = shown
            .map(|id| self.0.get(id).unwrap_or(id).as_str())
            .collect();
        let omitted = total
            .max(parties.len() as u64)
            .saturating_sub(names.len() as u64);
        count_omitted(names.join(", "), " ", omitted)
    }
}

fn shown_agents(lists: &[&[String]]) -> Vec<String> {
    let shown = lists.iter().flat_map(|list| list.iter().take(NAMED_MAX));
    shown
        .filter(|id| id.starts_with("spiffe://"))
        .cloned()
        .collect()
}

fn describe_agent(agent: &AgentSight) -> String {
    let node = format_node_names(agent);
    let mut names = [&node, &agent.host].into_iter();
    let name = names
        .find(|name| !name.is_empty())
        .unwrap_or(&agent.agent_id);
    let state = match (agent.connected, agent.streams) {
        (true, _) => AgentStatus::Active.name(),
        (false, true) => AgentStatus::Offline.name(),
        (false, false) => "polls",
    };
    format!("{name} ({state})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fleet_is_summarised_by_its_first_names_and_states() {
        let agent = AgentSight {
            agent_id: "a".to_owned(),
            names: vec!["spiffe://example.org/node/batch-1".to_owned()],
            streams: true,
            ..AgentSight::default()
        };
        let ids = ["a", "b", "c", "d", "e", "f"].map(str::to_owned);
        let listed = PartyNames::new([&agent], &[]).list(&ids, 250);
        assert_eq!(listed, "node/batch-1 (offline), b, c, d, e and 245 more");
    }
}
