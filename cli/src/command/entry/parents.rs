//! Whether any agent can serve an entry that was made, or is to be made.
//!
//! Always: it only tells; an agent may attest, and an alias get its entry, a moment later.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::cluster::v1::ExplainEntriesRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::spire::agent::ListAgentsRequest;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_runtime::config::closest_word;
use tonic::transport::Channel;

use super::document::{EntryDocument, spiffe_id_from_wire};
use crate::agent_presence::{fetch_agent_presence, strip_trust_domain};
use crate::connect::RESPONSE_BYTES_MAX;
use crate::context::Context;
use crate::output::print_note;

/// Parents that are looked at, and foreign IDs that are named; a file of thousands of entries has a few.
const PARENTS_MAX: usize = 20;
/// Below the servers stand aliases of nodes, which no agent serves.
const SERVER_PATH: &str = "/spire/server";
/// Below issuers stand programs that show a token and need no agent.
const ISSUER_PATH_PREFIX: &str = "/spire/issuer/";
/// Agents themselves. One that joins with a token has another name afterwards.
const AGENT_PATH_PREFIX: &str = "/spire/agent/";
/// Agents whose names are looked at for one that was probably meant.
const AGENTS_MAX: i32 = 500;

/// Tells of parents that no attested agent stands for.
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

/// Tells of parents that no node has as its name, before there are entries below them.
pub async fn warn_about_unknown_parents_of_planned_entries(
    planned: &[EntryDocument],
    context: &Context,
) {
    let mut parents = by_parent(planned);
    // The same files may name the node.
    let new: BTreeSet<&str> = planned.iter().map(|entry| &*entry.spiffe_id).collect();
    parents.retain(|parent, _| !parent.contains(AGENT_PATH_PREFIX) && !new.contains(parent));
    if parents.is_empty() {
        return;
    }
    let Ok(channel) = context.args.connect_server(&context.host).await else {
        return;
    };
    // Whoever may not see any node cannot be told which there are.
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
        // There may be more agents than were listed, but each name of a node is an entry.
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

/// Tells of planned SPIFFE IDs that the cluster will refuse, because they are of another trust domain. If no entry has
/// shown the cluster's own, the names of its nodes do.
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

/// One entry for each parent that needs an agent.
fn by_parent(entries: &[EntryDocument]) -> BTreeMap<&str, &EntryDocument> {
    let served = entries.iter().filter(|entry| {
        !entry.parent_id.ends_with(SERVER_PATH) && !entry.parent_id.contains(ISSUER_PATH_PREFIX)
    });
    served.map(|entry| (&*entry.parent_id, entry)).collect()
}

fn warning(parent: &str, names: &[String]) -> String {
    let advice = match meant(parent, names) {
        Some(name) if name == parent => {
            "its agent is banned or away, and `mintmark doctor` says what helps".to_owned()
        }
        Some(name) => format!("did you mean {name}?"),
        None => "see `mintmark agent list` for the names of those there are".to_owned(),
    };
    format!("warning: no agent serves entries below {parent} yet: {advice}")
}

/// What entries can name as their parent.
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

/// The name that is nearly this one, or the only one there is.
fn meant<'a>(parent: &str, names: &'a [String]) -> Option<&'a str> {
    match names {
        [only] => Some(only),
        names => closest_id(parent, names),
    }
}

/// The SPIFFE ID whose path is nearly that of this one.
pub fn closest_id<'a>(id: &str, ids: &'a [String]) -> Option<&'a str> {
    let paths: Vec<&str> = ids.iter().map(|id| strip_trust_domain(id)).collect();
    let near = closest_word(strip_trust_domain(id), &paths)?;
    let position = paths.iter().position(|path| *path == near)?;
    ids.get(position).map(String::as_str)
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
