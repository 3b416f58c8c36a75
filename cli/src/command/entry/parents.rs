//! Warns when no agent can serve a new or planned entry.
//!
//! The check is advisory, since an agent may attest, or an alias be registered, a moment later.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_cli_common::agent_presence::fetch_agent_presence;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::spiffe_id::{closest_id, spiffe_id_from_wire};
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::notice::print_note;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::cluster::v1::ExplainEntriesRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::spire::agent::ListAgentsRequest;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use tonic::transport::Channel;

use super::document::EntryDocument;

/// Maximum number of parents to check and foreign IDs to list. Even a file with thousands of entries has few.
const PARENTS_MAX: usize = 20;
/// Children of the server are node aliases, which no agent serves.
const SERVER_PATH: &str = "/spire/server";
/// Children of an issuer are workloads that present a token and need no agent.
const ISSUER_PATH_PREFIX: &str = "/spire/issuer/";
/// Path prefix of agent IDs. The ID of a join-token agent changes when it joins.
const AGENT_PATH_PREFIX: &str = "/spire/agent/";
/// Maximum number of agents to search for a similar name.
const AGENTS_MAX: i32 = 500;

/// Warns about parents that match no attested agent.
pub async fn warn_about_unknown_parents(entries: &[EntryDocument], context: &Context) {
    let by_parent = by_parent(entries);
    if by_parent.is_empty() {
        return;
    }
    let Ok(channel) = context.args.connect_server(&context.host).await else {
        return;
    };
    let mut client =
        ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let mut unserved = Vec::new();
    for (parent, entry) in by_parent.into_iter().take(PARENTS_MAX) {
        let asked = ExplainEntriesRequest {
            spiffe_id: entry.spiffe_id.clone(),
            selectors: Vec::new(),
        };
        let Ok(answer) = client.explain_entries(asked).await else {
            return;
        };
        let matches = answer.into_inner().matches;
        let found = matches
            .iter()
            .find(|one| one.entry.as_ref().is_some_and(|one| one.id == entry.id));
        if found.is_some_and(|one| one.agents.is_empty()) {
            unserved.push(parent);
        }
    }
    if unserved.is_empty() {
        return;
    }
    let names = node_names(&channel).await;
    for parent in unserved {
        print_note(&warning(parent, &names));
    }
}

/// Warns about parents that match no node name, before their entries are created.
pub async fn warn_about_unknown_parents_of_planned_entries(
    planned: &[EntryDocument],
    context: &Context,
) {
    let mut parents = by_parent(planned);
    // The same files may define the node alias.
    let new: BTreeSet<&str> = planned.iter().map(|entry| &*entry.spiffe_id).collect();
    parents.retain(|parent, _| !parent.contains(AGENT_PATH_PREFIX) && !new.contains(parent));
    if parents.is_empty() {
        return;
    }
    let Ok(channel) = context.args.connect_server(&context.host).await else {
        return;
    };
    // There is nothing to suggest to a caller who cannot see any nodes.
    let names = node_names(&channel).await;
    if names.is_empty() {
        return;
    }
    let mut client =
        ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    for parent in parents.into_keys().take(PARENTS_MAX) {
        if names.iter().any(|name| name == parent) {
            continue;
        }
        // The agent list may be incomplete, but every node name has an entry.
        let asked = ExplainEntriesRequest {
            spiffe_id: parent.to_owned(),
            selectors: Vec::new(),
        };
        let Ok(answer) = client.explain_entries(asked).await else {
            return;
        };
        if answer.into_inner().matches.is_empty() {
            print_note(&warning(parent, &names));
        }
    }
}

/// Warns about planned SPIFFE IDs that the cluster will reject for being in another trust domain. If no entry revealed
/// the cluster's trust domain, it is taken from the node names.
pub async fn warn_about_ids_outside_trust_domain<'a>(
    planned: impl Iterator<Item = &'a EntryDocument>,
    cluster_trust_domain: Option<TrustDomain>,
    context: &Context,
) {
    let ids: BTreeSet<&str> = planned.map(|entry| &*entry.spiffe_id).collect();
    if ids.is_empty() {
        return;
    }
    let of_nodes = match cluster_trust_domain.is_some() {
        true => None,
        false => trust_domain_of_nodes(context).await,
    };
    let Some(own) = cluster_trust_domain.or(of_nodes) else {
        return;
    };
    for id in foreign_ids(&ids, &own).into_iter().take(PARENTS_MAX) {
        print_note(&format!(
            "warning: {id} is not in trust domain {own}: the cluster will refuse the entry"
        ));
    }
}

fn foreign_ids<'a>(ids: &BTreeSet<&'a str>, own: &TrustDomain) -> Vec<&'a str> {
    let is_foreign = |id: &&str| SpiffeId::parse(id).is_ok_and(|id| !id.is_member_of(own));
    ids.iter().copied().filter(is_foreign).collect()
}

async fn trust_domain_of_nodes(context: &Context) -> Option<TrustDomain> {
    let channel = context.args.connect_server(&context.host).await.ok()?;
    let names = node_names(&channel).await;
    let known = names.iter().find_map(|name| SpiffeId::parse(name).ok())?;
    Some(known.trust_domain().clone())
}

/// Returns one entry for each parent that needs an agent.
fn by_parent(entries: &[EntryDocument]) -> BTreeMap<&str, &EntryDocument> {
    let served = entries.iter().filter(|entry| {
        !entry.parent_id.ends_with(SERVER_PATH) && !entry.parent_id.contains(ISSUER_PATH_PREFIX)
    });
    served.map(|entry| (&*entry.parent_id, entry)).collect()
}

fn warning(parent: &str, names: &[String]) -> String {
    let advice = match meant(parent, names) {
        Some(name) if name == parent => {
            "its agent is banned or offline, and `mintmark doctor` shows the next step".to_owned()
        }
        Some(name) => format!("did you mean {name}?"),
        None => "see `mintmark agent list` for the names of those there are".to_owned(),
    };
    format!("warning: no agent serves entries below {parent} yet: {advice}")
}

/// Returns the node names that entries can use as their parent.
async fn node_names(channel: &Channel) -> Vec<String> {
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
    let sights = fetch_agent_presence(channel, ids.map(spiffe_id_from_wire).collect()).await;
    sights.into_values().flat_map(|sight| sight.names).collect()
}

/// Suggests the most similar name, or the only one.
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

    #[test]
    fn only_ids_of_another_trust_domain_are_foreign() {
        let own = TrustDomain::parse("demo.test").unwrap();
        let ids = BTreeSet::from(["spiffe://demo.test/web", "spiffe://demo.tset/web"]);
        assert_eq!(foreign_ids(&ids, &own), ["spiffe://demo.tset/web"]);
    }
}
