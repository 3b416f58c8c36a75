//! Resolves the short forms of a parent ID, and warns when no agent can serve a new or planned entry.
//!
//! The check is advisory, since an agent may attest or an alias may be registered shortly afterwards.

use std::collections::BTreeMap;

use mintmark_cli_common::agent_presence::fetch_agent_presence;
use mintmark_cli_common::bundle::fetch_bundle;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::names::AGENT_PREFIX;
use mintmark_cli_common::spiffe_id::{closest_id, spiffe_id_from_wire};
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_proto::mintmark::cluster::v1::ExplainEntriesRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::spire::agent::ListAgentsRequest;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use tonic::transport::Channel;

use super::document::EntryDocument;
use crate::command::agent::find_agent;

/// Maximum number of parents to check. Even files with thousands of entries have only a few distinct parents.
const PARENTS_MAX: usize = 20;
/// Entries whose parent is the server are node aliases, which are not served by agents.
const SERVER_PATH: &str = "/spire/server";
/// Entries whose parent is an issuer are for workloads that authenticate with a token and do not need an agent.
pub const ISSUER_PATH_PREFIX: &str = "/spire/issuer/";
/// Maximum number of agents to search for a similar name.
const AGENTS_MAX: i32 = 500;

/// The agents that serve the entries under each parent that was checked.
pub type AgentsByParent = BTreeMap<String, Vec<String>>;

/// Expands `/PATH` and `agent:NAME` to a SPIFFE ID. Other input is returned as it is, without contacting a server.
pub async fn resolve_parent(input: &str, context: &Context) -> Result<String, Failure> {
    if !input.starts_with('/') && !input.starts_with(AGENT_PREFIX) {
        return Ok(input.to_owned());
    }
    let channel = context.args.connect_server(&context.host).await?;
    let agent = match input.strip_prefix(AGENT_PREFIX) {
        Some(name) => name.to_owned(),
        None => {
            let trust_domain = fetch_bundle(channel.clone()).await?.trust_domain;
            let id = format!("spiffe://{trust_domain}{input}");
            // A terminal abbreviates the ID of an agent that has no name.
            if !id.contains('…') {
                return Ok(id);
            }
            id
        }
    };
    Ok(spiffe_id_from_wire(&find_agent(&channel, &agent).await?))
}

/// Fetches the agents that serve the given existing entries.
pub async fn fetch_agents(entries: &[EntryDocument], context: &Context) -> AgentsByParent {
    let mut agents = AgentsByParent::new();
    let Ok(channel) = context.args.connect_server(&context.host).await else {
        return agents;
    };
    let mut client = ClusterClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    for (parent, entry) in by_parent(entries).into_iter().take(PARENTS_MAX) {
        let asked = ExplainEntriesRequest {
            spiffe_id: entry.spiffe_id.clone(),
            selectors: Vec::new(),
        };
        let Ok(answer) = client.explain_entries(asked).await else {
            break;
        };
        let mut matches = answer.into_inner().matches.into_iter();
        let found = matches.find(|one| one.entry.as_ref().is_some_and(|one| one.id == entry.id));
        agents.extend(found.map(|one| (parent.to_owned(), one.agents)));
    }
    agents
}

/// Warns about parents that match no attested agent.
pub async fn warn_about_unknown_parents(
    entries: &[EntryDocument],
    agents: &AgentsByParent,
    context: &Context,
) {
    let parents = by_parent(entries);
    if parents.len() > PARENTS_MAX {
        let count = parents.len();
        print_note(&format!(
            "only {PARENTS_MAX} of {count} parents were checked for an agent that serves them"
        ));
    }
    let checked = parents.into_keys().take(PARENTS_MAX);
    let unserved: Vec<_> = checked
        .filter(|parent| agents.get(*parent).is_some_and(Vec::is_empty))
        .collect();
    if unserved.is_empty() {
        return;
    }
    let Ok(channel) = context.args.connect_server(&context.host).await else {
        return;
    };
    let nodes = fetch_nodes(&channel).await;
    for parent in unserved {
        print_note(&warning(parent, &nodes));
    }
}

/// Returns one entry for each parent that needs an agent.
fn by_parent(entries: &[EntryDocument]) -> BTreeMap<&str, &EntryDocument> {
    let served = entries.iter().filter(|entry| {
        !entry.parent_id.ends_with(SERVER_PATH) && !entry.parent_id.contains(ISSUER_PATH_PREFIX)
    });
    served.map(|entry| (&*entry.parent_id, entry)).collect()
}

/// An attested node. Entries can use its ID or one of its names as their parent.
struct Node {
    id: String,
    names: Vec<String>,
    is_banned: bool,
}

impl Node {
    fn explain_unserved_entry(&self) -> String {
        let path = self.id.split_once("/spire/agent/k8s_psat/");
        match path.and_then(|(_, rest)| rest.split_once('/')) {
            _ if self.is_banned => "its agent is banned; see `mintmark agent list`".to_owned(),
            Some((cluster, _)) => format!(
                "the nodes of a connected cluster obtain only the identities that are assigned to it; check \
                 `mintmark kubernetes show {cluster}`"
            ),
            None => "run `mintmark doctor` for the next step".to_owned(),
        }
    }
}

fn warning(parent: &str, nodes: &[Node]) -> String {
    let is_parent =
        |node: &&Node| node.id == parent || node.names.iter().any(|name| name == parent);
    let own = nodes
        .iter()
        .filter(is_parent)
        .min_by_key(|node| node.is_banned);
    let names: Vec<_> = nodes.iter().flat_map(|node| node.names.clone()).collect();
    let advice = match (own, meant(parent, &names)) {
        (Some(node), _) => node.explain_unserved_entry(),
        (None, Some(name)) => format!("did you mean {name}?"),
        (None, None) => "see `mintmark agent list` for the existing agents".to_owned(),
    };
    format!("warning: no agent serves entries with the parent {parent} yet: {advice}")
}

async fn fetch_nodes(channel: &Channel) -> Vec<Node> {
    let mut client =
        AgentClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let asked = ListAgentsRequest {
        page_size: AGENTS_MAX,
        ..ListAgentsRequest::default()
    };
    let Ok(listed) = client.list_agents(asked).await else {
        return Vec::new();
    };
    let agents = listed.into_inner().agents;
    let ids = agents.iter().filter_map(|agent| agent.id.as_ref());
    let mut sights = fetch_agent_presence(channel, ids.map(spiffe_id_from_wire).collect()).await;
    let nodes = agents.iter().filter_map(|agent| {
        let id = spiffe_id_from_wire(agent.id.as_ref()?);
        Some(Node {
            names: sights.remove(&id).unwrap_or_default().names,
            is_banned: agent.banned,
            id,
        })
    });
    nodes.collect()
}

/// Returns the name most similar to `parent`. If there is only one name, it is always returned.
fn meant<'a>(parent: &str, names: &'a [String]) -> Option<&'a str> {
    match names {
        [only] => Some(only),
        names => closest_id(parent, names),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_assignment_is_not_reported_as_a_ban() {
        let (id, name) = (
            "spiffe://demo.test/spire/agent/k8s_psat/east/n1",
            "spiffe://demo.test/east",
        );
        let node = |is_banned| Node {
            id: id.to_owned(),
            names: vec![name.to_owned()],
            is_banned,
        };
        for parent in [id, name] {
            assert!(warning(parent, &[node(true)]).contains("is banned"));
            let text = warning(parent, &[node(true), node(false)]);
            assert!(
                text.contains("kubernetes show east") && !text.contains("banned"),
                "{text}"
            );
        }
    }

    #[test]
    fn the_node_that_was_probably_meant_is_named() {
        let [dev, web] = [
            "spiffe://demo.test/node/dev",
            "spiffe://demo.test/node/web-1",
        ];
        let (one, two) = ([dev.to_owned()], [web.to_owned(), dev.to_owned()]);
        assert_eq!(meant("spiffe://demo.test/x", &one), Some(dev));
        assert_eq!(meant("spiffe://demo.test/node/dve", &two), Some(dev));
        assert_eq!(meant("spiffe://demo.test/database", &two), None);
    }
}
