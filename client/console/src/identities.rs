//! The pages that search identities and show their holders.

use std::collections::BTreeMap;

use mintmark_cli_common::agent_presence::{fetch_agent_presence, format_node_names};
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::failure::{Exit, Failure};
use mintmark_html::table::{Cell, Table};
use mintmark_html::text::count;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Leaf, SearchRequest};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::explain_entries_response::Match;
use mintmark_proto::mintmark::state::v1::Entry;
use mintmark_verifier::search::search_leaves;
use mintmark_verifier::server::audit_client;
use tonic::transport::Channel;

use super::operator::OperatorConnection;
use super::page_content::{PageContent, page_url, short_id};

/// Number of entries per page.
const PAGE_SIZE: i32 = 50;
/// Maximum number of SVIDs shown per identity.
const SVIDS_MAX: u64 = 100;
/// Maximum number of agents listed per entry.
const AGENTS_MAX: usize = 3;

/// Searches for entries that contain the words of `text`.
pub async fn find_identities(
    connection: &OperatorConnection,
    channel: &Channel,
    text: &str,
    page_token: &str,
) -> Result<PageContent, Failure> {
    let mut client =
        ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let request = wire::FindEntriesRequest {
        text: text.to_owned(),
        page_size: PAGE_SIZE,
        page_token: page_token.to_owned(),
    };
    let found = connection
        .consistency
        .send_request("find entries", request, |request| {
            client.find_entries(request)
        })
        .await?;
    let row = |entry: &Entry| {
        let identity = page_url("identity", &[("id", &entry.spiffe_id)]);
        vec![
            Cell::from(short_id(&entry.spiffe_id)).with_link(identity),
            Cell::from(selectors(entry)),
            Cell::from(short_id(&entry.parent_id)),
            expiry(entry),
        ]
    };
    let next = match found.next_page_token.as_str() {
        "" => Vec::new(),
        token => vec![(
            "Next page",
            page_url("identities", &[("text", text), ("page", token)]),
        )],
    };
    Ok(PageContent {
        summary: String::new(),
        tables: vec![Table {
            heading: "",
            columns: vec!["SPIFFE ID", "Given to", "Below", "Expires"],
            rows: found.entries.iter().map(row).collect(),
            empty_message: "No registration entry visible to you matches all search terms.",
        }],
        links: next,
        command: match text.is_empty() {
            true => connection.command(&["entry", "list"]),
            false => {
                let words = text
                    .split_whitespace()
                    .map(|word| format!(" | grep -i -- {}", mintmark_client::shell::quote(word)));
                let list = connection.command(&["entry", "list", "-o", "wide"]);
                list + &words.collect::<String>()
            }
        },
    })
}

/// Shows an identity's entries and current holders.
pub async fn show_identity(
    connection: &OperatorConnection,
    channel: &Channel,
    id: &str,
) -> Result<PageContent, Failure> {
    let id = SpiffeId::parse(id.trim()).map_err(|e| {
        let what = format!("{:?} is not a SPIFFE ID", id.trim());
        let next = "search for part of the ID above, then select a result";
        let failure = Failure::new("MM-3015", Exit::Usage, what);
        failure.with_cause(&e).with_next_step(next)
    })?;
    let id = id.as_str();
    let mut client =
        ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let request = wire::ExplainEntriesRequest {
        spiffe_id: id.to_owned(),
        selectors: Vec::new(),
    };
    let (registered, held) = tokio::join!(
        send_request("find entries", client.explain_entries(request)),
        held_svids(connection, channel, id),
    );
    let (registered, held) = (registered?.matches, held?);
    let nodes = NodeNames::of(&registered, &held, channel).await;
    let now = connection.now();
    let about = |page| page_url(page, &[("about", id)]);
    Ok(PageContent {
        summary: summary(id, registered.len(), held.len()),
        tables: vec![
            Table {
                heading: "Registration entries",
                columns: vec!["Given to", "Below", "Machines", "Expires"],
                rows: registered.iter().map(|one| nodes.entry_row(one)).collect(),
                empty_message: "No registration entry visible to you has this SPIFFE ID.",
            },
            Table {
                heading: "Current holders",
                columns: vec!["Machine", "Valid until", "Kind", "In the log"],
                rows: held.iter().map(|leaf| nodes.svid_row(leaf, now)).collect(),
                empty_message: "This identity has no valid SVID.",
            },
        ],
        links: vec![
            ("Who changed it?", about("changes")),
            (
                "Why does a process not receive it?",
                page_url("why", &[("subject", id)]),
            ),
        ],
        command: connection.command(&["audit", "who-held", id]),
    })
}

fn summary(id: &str, entries: usize, svids: usize) -> String {
    let is_capped = u64::try_from(svids).is_ok_and(|svids| svids >= SVIDS_MAX);
    let at_least = if is_capped { "at least " } else { "" };
    let (entries, svids) = (count(entries, "entry"), count(svids, "valid SVID"));
    format!("{id} has {entries} and {at_least}{svids}.")
}

/// Returns the issuance events of currently valid SVIDs, newest first.
async fn held_svids(
    connection: &OperatorConnection,
    channel: &Channel,
    id: &str,
) -> Result<Vec<Leaf>, Failure> {
    let query = SearchRequest {
        spiffe_id: id.to_owned(),
        held_at_ms: connection.now().unix_millis(),
        limit: SVIDS_MAX,
        from_end: true,
        ..SearchRequest::default()
    };
    let mut held = Vec::new();
    search_leaves(
        audit_client(channel),
        query,
        connection.consistency,
        |leaf| {
            // Events about an agent also include the SVIDs it received for workloads.
            if leaf.subject == id {
                held.push(leaf);
            }
            Ok(())
        },
    )
    .await?;
    Ok(held)
}

/// Node display names by agent.
struct NodeNames(BTreeMap<String, String>);

impl NodeNames {
    async fn of(registered: &[Match], held: &[Leaf], channel: &Channel) -> Self {
        let serving = registered
            .iter()
            .flat_map(|one| one.agents.iter().take(AGENTS_MAX));
        let mut agents: Vec<String> = serving.cloned().chain(held.iter().map(holder)).collect();
        agents.sort();
        agents.dedup();
        agents.retain(|agent| SpiffeId::parse(agent).is_ok());
        agents.truncate(mintmark_proto::header::AGENTS_PER_QUERY_MAX);
        let sights = fetch_agent_presence(channel, agents).await.into_iter();
        let named = sights.map(|(agent, sight)| {
            let name = match (format_node_names(&sight), sight.host.as_str()) {
                (name, "") => name,
                (name, host) if name.is_empty() => host.to_owned(),
                (name, host) => format!("{name} ({host})"),
            };
            (agent, name)
        });
        Self(named.filter(|(_, name)| !name.is_empty()).collect())
    }

    fn name(&self, agent: &str) -> String {
        let known = self.0.get(agent).cloned();
        known.unwrap_or_else(|| short_id(agent))
    }

    fn entry_row(&self, found: &Match) -> Vec<Cell> {
        let entry = found.entry.clone().unwrap_or_default();
        let first = found.agents.iter().take(AGENTS_MAX);
        let mut nodes: Vec<String> = first.map(|agent| self.name(agent)).collect();
        match found.agents.len() {
            0 => nodes.push("none: no attested node has this parent".to_owned()),
            count if count > AGENTS_MAX => {
                nodes.push(format!("and {} more", count.saturating_sub(AGENTS_MAX)));
            }
            _ => {}
        }
        let changes = page_url("changes", &[("about", &entry.id)]);
        vec![
            Cell::from(selectors(&entry)).with_link(changes),
            Cell::from(short_id(&entry.parent_id)),
            Cell::from(nodes.join(", ")).needs_attention_if(found.agents.is_empty()),
            expiry(&entry),
        ]
    }

    fn svid_row(&self, leaf: &Leaf, now: Timestamp) -> Vec<Cell> {
        let issuance = leaf.issuance.clone().unwrap_or_default();
        let until = Timestamp::from_unix_millis(issuance.not_after_ms);
        let number = leaf.index.to_string();
        vec![
            Cell::from(self.name(&holder(leaf))),
            Cell::from(until).needs_attention_if(until <= now),
            Cell::from(issuance.kind),
            Cell::from(format!("leaf {number}"))
                .with_link(page_url("leaf", &[("number", &number)])),
        ]
    }
}

/// Returns the agent that received the SVID for a workload, otherwise the requester.
fn holder(leaf: &Leaf) -> String {
    let agent = leaf.issuance.as_ref().map(|issuance| &issuance.agent);
    let agent = agent.filter(|agent| !agent.is_empty());
    agent.unwrap_or(&leaf.actor).clone()
}

fn selectors(entry: &Entry) -> String {
    let texts = entry.selectors.iter();
    let texts: Vec<_> = texts
        .map(|one| format!("{}:{}", one.kind, one.value))
        .collect();
    texts.join(" ")
}

fn expiry(entry: &Entry) -> Cell {
    match entry.expires_at_seconds {
        0 => Cell::from(""),
        seconds => Cell::from(Timestamp::from_unix_secs(seconds)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_counts_entries_and_svids() {
        let id = "spiffe://example.org/web";
        let say = |entries, svids| summary(id, entries, svids).replace(id, "it");
        assert_eq!(say(1, 1), "it has 1 entry and 1 valid SVID.");
        assert_eq!(say(2, 0), "it has 2 entries and 0 valid SVIDs.");
        assert_eq!(
            say(2, 100),
            "it has 2 entries and at least 100 valid SVIDs."
        );
    }
}
