//! Warns about key types that an entry's agents or workloads may be unable to use.
//!
//! The checks are advisory and bounded. Only an agent knows exactly which entries a workload matches.

use std::collections::BTreeSet;

use mintmark_cli_common::agent_presence::fetch_agent_presence;
use mintmark_cli_common::bundle::fetch_bundle;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::{list_domains, missing_ml_dsa_warning};
use mintmark_cli_common::summary::summarize;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::notice::print_note;
use mintmark_identity::entry::KeyType;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{AgentSight, ExplainEntriesRequest};
use mintmark_proto::mintmark::state::v1::Selector;
use mintmark_records::changes::objects::selector_text;
use tonic::transport::Channel;

use super::document::EntryDocument;
use super::parents::AgentsByParent;

/// Maximum number of entries to compare with the cluster's, since each takes a request.
const ENTRIES_MAX: usize = 20;
/// Maximum number of agents that a server describes in one response.
const AGENTS_MAX: usize = 500;

pub async fn warn_about_key_types(
    entries: &[EntryDocument],
    agents: &AgentsByParent,
    context: &Context,
) {
    let Ok(channel) = context.args.connect_server(&context.host).await else {
        return;
    };
    warn_about_agents(entries, agents, &channel).await;
    let bundle = fetch_bundle(channel.clone()).await;
    // Without ML-DSA roots, there are no ML-DSA entries.
    if !bundle.is_ok_and(|bundle| !bundle.post_quantum.is_empty()) {
        return;
    }
    warn_about_partners(entries, &channel).await;
    let served = entries
        .iter()
        .filter_map(|one| Some((one, agents.get(&one.parent_id)?)));
    let (first, rest): (Vec<_>, Vec<_>) = served.partition(|(one, _)| is_ml_dsa(&one.key_type));
    let mut mixed = BTreeSet::new();
    for (entry, agents) in first.into_iter().chain(rest).take(ENTRIES_MAX) {
        let mut others = stored_conflicts(entry, agents, entries, &channel).await;
        for other in entries
            .iter()
            .filter(|one| one.parent_id == entry.parent_id)
        {
            if is_mixed(entry, &other.key_type, &other.selector_texts()) {
                others.push(other.spiffe_id.clone());
            }
        }
        for other in others {
            mixed.insert(if is_ml_dsa(&entry.key_type) {
                format!("{} with {other}", entry.spiffe_id)
            } else {
                format!("{other} with {}", entry.spiffe_id)
            });
        }
    }
    if !mixed.is_empty() {
        print_note(&format!(
            "warning: a workload can match entries that mix ml-dsa-65 with other key types: {}. A client without \
             ML-DSA support then rejects all of its SVIDs; use one key type, or selectors that do not overlap",
            summarize(&Vec::from_iter(mixed), ", ")
        ));
    }
}

async fn warn_about_partners(entries: &[EntryDocument], channel: &Channel) {
    let ml_dsa = entries.iter().filter(|one| is_ml_dsa(&one.key_type));
    let names = ml_dsa.flat_map(|one| &one.federates_with);
    let names = BTreeSet::from_iter(names.map(|name| name.trim_start_matches("spiffe://")));
    if names.is_empty() {
        return;
    }
    let mut domains = list_domains(channel.clone(), Consistency::default())
        .await
        .unwrap_or_default();
    domains.retain(|one| names.contains(one.trust_domain.as_str()));
    for warning in domains.iter().filter_map(missing_ml_dsa_warning) {
        print_note(&format!("warning: {warning}"));
    }
}

async fn warn_about_agents(entries: &[EntryDocument], agents: &AgentsByParent, channel: &Channel) {
    let mut ids = BTreeSet::new();
    for (parent, agents) in agents {
        if entries
            .iter()
            .any(|one| one.parent_id == *parent && !one.key_type.is_empty())
        {
            ids.extend(agents.iter().cloned());
        }
    }
    let mut found = fetch_agent_presence(channel, ids.into_iter().take(AGENTS_MAX).collect()).await;
    found.retain(|_, agent| ignores_key_types(agent));
    if !found.is_empty() {
        print_note(&format!(
            "warning: SPIRE agents and agents before release 0.5 ignore an entry's key type, and get no X.509-SVID \
             if their keys differ from it; upgrade {}",
            summarize(&Vec::from_iter(found.into_keys()), ", ")
        ));
    }
}

fn ignores_key_types(agent: &AgentSight) -> bool {
    let mut older = ["0.1.", "0.2.", "0.3.", "0.4."].into_iter();
    !agent.streams || older.any(|prefix| agent.agent_version.starts_with(prefix))
}

/// Returns the SPIFFE IDs of the cluster's entries that mix key types with `entry` on one of its `agents`.
async fn stored_conflicts(
    entry: &EntryDocument,
    agents: &[String],
    changed: &[EntryDocument],
    channel: &Channel,
) -> Vec<String> {
    let selectors = entry.to_wire().unwrap_or_default().selectors.into_iter();
    let selectors = selectors.map(|one| Selector {
        kind: one.r#type,
        value: one.value,
    });
    let request = ExplainEntriesRequest {
        spiffe_id: String::new(),
        selectors: selectors.collect(),
    };
    let mut client =
        ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let Ok(response) = client.explain_entries(request).await else {
        return Vec::new();
    };
    let conflicts = response
        .into_inner()
        .matches
        .into_iter()
        .filter_map(|found| {
            let other = found.entry?;
            // In a dry run, the cluster still has the old version of a changed entry.
            let planned = changed.iter().find(|one| one.id == other.id);
            let key_type = planned.map_or(&other.key_type, |one| &one.key_type);
            let selectors = Vec::from_iter(other.selectors.iter().map(selector_text));
            let is_conflict = is_mixed(entry, key_type, &selectors)
                && (other.parent_id == entry.parent_id
                    || found.agents.iter().any(|one| agents.contains(one)));
            is_conflict.then_some(other.spiffe_id)
        });
    conflicts.collect()
}

/// Returns true if exactly one of two entries uses ML-DSA, and every workload of one also matches the other.
fn is_mixed(entry: &EntryDocument, other_key_type: &str, other_selectors: &[String]) -> bool {
    if is_ml_dsa(&entry.key_type) == is_ml_dsa(other_key_type) {
        return false;
    }
    let own = entry.selector_texts();
    let is_subset = |part: &[String], all: &[String]| part.iter().all(|one| all.contains(one));
    is_subset(&own, other_selectors) || is_subset(other_selectors, &own)
}

fn is_ml_dsa(key_type: &str) -> bool {
    key_type == KeyType::MlDsa65.as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spire_agents_and_older_agents_ignore_key_types() {
        for (streams, version, expected) in [
            (false, "1.15.3", true),
            (true, "0.4.1", true),
            (true, "0.5.0", false),
            (true, "0.10.0", false),
        ] {
            let agent = AgentSight {
                streams,
                agent_version: version.to_owned(),
                ..AgentSight::default()
            };
            assert_eq!(ignores_key_types(&agent), expected, "{version}");
        }
    }
}
