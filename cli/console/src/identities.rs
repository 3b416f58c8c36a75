//! The entry list, and the identity detail page, which shows an identity's entries and current holders.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_cli_common::agent_presence::fetch_agent_presence;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_html::components::Tone;
use mintmark_html::table::{Cell, Table};
use mintmark_html::text::{count, format_number};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::{Gap, Leaf, SearchRequest};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::explain_entries_response::Match;
use mintmark_proto::spire::entry::CountEntriesRequest;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_verifier::search::search_leaves;
use mintmark_verifier::server::audit_client;
use tonic::transport::Channel;

use super::agents::agent_link;
use super::changes::{actor_cell, describe_omitted_events, recent_events};
use super::cluster::cluster_client;
use super::entry::{RECENT_EVENTS_MAX, entry_table, selector_list};
use super::operator::{OperatorConnection, OperatorNames};
use super::page_content::{
    Field, PageContent, Query, entry_url, event_url, page_url, short_id, subject_url,
};

/// Number of entries per page.
const PAGE_SIZE: i32 = 50;
/// Maximum number of SVIDs shown per identity. The servers apply the same limit to entries.
const ROWS_MAX: usize = 100;

pub const FIELDS: &[Field] = &[Field::text(
    "text",
    "Filter",
    "Part of a SPIFFE ID, parent, selector, DNS name or hint",
)];

/// Returns a page of the entries that contain the words of `text`.
pub async fn find_entries(
    connection: &OperatorConnection,
    channel: &Channel,
    text: &str,
    page_size: i32,
    page_token: &str,
) -> Result<wire::FindEntriesResponse, Failure> {
    let mut client = cluster_client(channel);
    let request = wire::FindEntriesRequest {
        text: text.to_owned(),
        page_size,
        page_token: page_token.to_owned(),
        ..wire::FindEntriesRequest::default()
    };
    connection
        .consistency
        .send_request("find entries", request, |request| {
            client.find_entries(request)
        })
        .await
}

pub async fn find_identities(
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
) -> Result<PageContent, Failure> {
    let text = query.get("text");
    let found = find_entries(connection, channel, text, PAGE_SIZE, query.get("page")).await?;
    let token = found.next_page_token.as_str();
    let next = page_url("identities", &[("text", text), ("page", token)]);
    let empty_message = "No registration entry visible to you matches all search terms.";
    let mut client = EntryClient::new(channel.clone());
    let request = connection
        .consistency
        .to_request(CountEntriesRequest::default());
    let total = client.count_entries(request).await.ok().map(|response| {
        let total = format_number(u64::from(response.into_inner().count.unsigned_abs()));
        Cell::badge(format!("{total} in total"), Tone::Neutral)
    });
    Ok(PageContent {
        badge: total,
        tables: vec![entry_table("", &found.entries, empty_message)],
        links: Vec::from_iter((!token.is_empty()).then_some(("Next page", next))),
        command: connection.list_command("entry", &[["--filter", text]]),
        ..PageContent::default()
    })
}

/// Shows an identity's entries, current holders and recent changes.
pub async fn show_identity(
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
) -> Result<PageContent, Failure> {
    let id = query.get("id").trim();
    let id = SpiffeId::parse(id).map_err(|e| {
        let what = format!("{id:?} is not a SPIFFE ID");
        let next = "search for part of the ID above, then select a result";
        let failure = Failure::new(code::RPC_INVALID, what);
        failure.with_cause(&e).with_next_step(next)
    })?;
    let id = id.as_str();
    let mut client = cluster_client(channel);
    let request = wire::ExplainEntriesRequest {
        spiffe_id: id.to_owned(),
        selectors: Vec::new(),
    };
    let (registered, held, events) = tokio::join!(
        send_request("find entries", client.explain_entries(request)),
        Box::pin(held_svids(connection, channel, id)),
        Box::pin(recent_events(connection, channel, id, RECENT_EVENTS_MAX)),
    );
    let (registered, (held, gaps)) = (registered?.matches, held?);
    let holders = Holders::look_up(&registered, &held, connection, channel).await;
    let summary = summary(id, registered.len(), held.len());
    let omitted = describe_omitted_events(channel, true, &gaps).await?;
    Ok(PageContent {
        title: short_id(id),
        badge: Some(Cell::badge("identity", Tone::Neutral)),
        summary: format!("{summary} {omitted}").trim_end().to_owned(),
        tables: vec![
            Table {
                heading: "Registration entries",
                columns: vec!["Entry", "Selectors", "Parent", "Served by", "Expires"],
                rows: registered
                    .iter()
                    .map(|one| holders.entry_row(one))
                    .collect(),
                empty_message: "No registration entry visible to you has this SPIFFE ID.",
            },
            Table {
                heading: "Current holders",
                columns: vec!["Holder", "Expires", "Kind", "Event"],
                rows: held.iter().map(|leaf| holders.svid_row(leaf)).collect(),
                empty_message: "No valid SVID of this identity is visible to you.",
            },
            events?,
        ],
        links: vec![
            (
                "All audit events",
                page_url("changes", &[("about", id), ("issued", "yes")]),
            ),
            (
                "Entries that mention it",
                page_url("identities", &[("text", id)]),
            ),
            ("Explain", page_url("why", &[("subject", id)])),
        ],
        command: connection.command(&["audit", "who-held", id]),
        ..PageContent::default()
    })
}

fn summary(id: &str, entries: usize, svids: usize) -> String {
    let [entries, svids] = [(entries, "entry"), (svids, "valid SVID")].map(|(number, noun)| {
        let at_least = if number >= ROWS_MAX { "at least " } else { "" };
        format!("{at_least}{}", count(number, noun))
    });
    format!("{id} has {entries} and {svids}.")
}

/// Returns the issuance events of currently valid SVIDs, newest first.
async fn held_svids(
    connection: &OperatorConnection,
    channel: &Channel,
    id: &str,
) -> Result<(Vec<Leaf>, Vec<Gap>), Failure> {
    let query = SearchRequest {
        spiffe_id: id.to_owned(),
        held_at_ms: connection.now().unix_millis(),
        limit: ROWS_MAX as u64,
        from_end: true,
        local_only: true,
        ..SearchRequest::default()
    };
    let mut held = Vec::new();
    let take = |leaf: Leaf| {
        // Events about an agent also include the SVIDs it received for workloads.
        if leaf.subject == id {
            held.push(leaf);
        }
        Ok(())
    };
    let gaps = search_leaves(audit_client(channel), query, connection.consistency, take).await?;
    Ok((held, gaps))
}

/// The names of the agents and operators on an identity's page.
struct Holders {
    agents: BTreeMap<String, wire::AgentSight>,
    operators: OperatorNames,
}

impl Holders {
    async fn look_up(
        registered: &[Match],
        held: &[Leaf],
        connection: &OperatorConnection,
        channel: &Channel,
    ) -> Self {
        let serving = registered.iter().filter_map(|one| one.agents.first());
        let all: BTreeSet<&String> = serving.chain(held.iter().map(holder)).collect();
        let (agents, others): (Vec<String>, Vec<String>) = all
            .into_iter()
            .cloned()
            .partition(|id| SpiffeId::parse(id).is_ok_and(|id| id.is_agent()));
        Self {
            agents: fetch_agent_presence(channel, agents).await,
            operators: if others.is_empty() {
                OperatorNames::new()
            } else {
                connection.operator_names(channel).await
            },
        }
    }

    fn cell(&self, holder: &str) -> Cell {
        let agent = self.agents.get(holder);
        agent.map_or_else(|| actor_cell(holder, &self.operators), agent_link)
    }

    fn entry_row(&self, found: &Match) -> Vec<Cell> {
        let entry = found.entry.clone().unwrap_or_default();
        let agents = match found.agents.as_slice() {
            [] => Cell::bad("no agent"),
            [agent] => self.cell(agent),
            [first, ..] => self.cell(first).with_note("and other agents"),
        };
        vec![
            Cell::code(&entry.id).with_link(entry_url(&entry.id)),
            selector_list(&entry.selectors),
            Cell::from(short_id(&entry.parent_id)).with_link(subject_url(&entry.parent_id)),
            agents,
            Cell::optional_time(entry.expires_at_seconds.saturating_mul(1_000)),
        ]
    }

    fn svid_row(&self, leaf: &Leaf) -> Vec<Cell> {
        let issuance = leaf.issuance.clone().unwrap_or_default();
        vec![
            self.cell(holder(leaf)),
            Cell::from(Timestamp::from_unix_millis(issuance.not_after_ms)),
            Cell::from(issuance.kind),
            Cell::from(leaf.index.to_string()).with_link(event_url(leaf.index)),
        ]
    }
}

/// Returns the agent if the SVID was issued for one of its workloads, and the requester otherwise.
fn holder(leaf: &Leaf) -> &String {
    let agent = leaf.issuance.as_ref().map(|issuance| &issuance.agent);
    let agent = agent.filter(|agent| !agent.is_empty());
    agent.unwrap_or(&leaf.actor)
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
