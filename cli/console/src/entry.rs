//! The registration entry detail page and entry tables.

use std::time::Duration;

use maud::{Markup, html};
use mintmark_cli_common::agent_presence::fetch_agent_presence;
use mintmark_cli_common::entries::document::EntryDocument;
use mintmark_cli_common::spiffe_id::spiffe_id_from_wire;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_html::components::Tone;
use mintmark_html::relative_time::format_duration;
use mintmark_html::table::{Cell, Table};
use mintmark_html::text::{LengthLimit, format_number};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::ExplainEntriesRequest;
use mintmark_proto::mintmark::state::v1::{Entry, Selector};
use mintmark_proto::spire::entry::GetEntryRequest;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::types;
use tonic::transport::Channel;

use super::agents::{agent_link, last_seen};
use super::changes::recent_events;
use super::cluster::cluster_client;
use super::document::render_failure;
use super::operator::OperatorConnection;
use super::page_content::{
    PageContent, Query, entry_url, identity_url, page_url, short_id, subject_url,
};

/// Number of audit events shown on an entry or agent detail page.
pub const RECENT_EVENTS_MAX: usize = 10;
/// Maximum number of agents listed for an entry.
const AGENTS_MAX: usize = 20;

pub fn entry_table(heading: &'static str, entries: &[Entry], empty_message: &'static str) -> Table {
    let row = |entry: &Entry| {
        vec![
            Cell::from(short_id(&entry.spiffe_id))
                .with_link(entry_url(&entry.id))
                .with_note(&entry.hint),
            selector_list(&entry.selectors),
            Cell::from(short_id(&entry.parent_id)).with_link(subject_url(&entry.parent_id)),
            optional_seconds(entry.expires_at_seconds),
        ]
    };
    Table {
        heading,
        columns: vec!["SPIFFE ID", "Selectors", "Parent", "Expires"],
        rows: entries.iter().map(row).collect(),
        empty_message,
    }
}

pub fn selector_list(selectors: &[Selector]) -> Cell {
    Cell::list(
        selectors
            .iter()
            .map(|one| format!("{}:{}", one.kind, one.value))
            .collect(),
    )
}

fn optional_seconds(unix_seconds: i64) -> Cell {
    Cell::optional_time(unix_seconds.saturating_mul(1_000))
}

/// Renders a page's secondary tables. If a table fails to load, the others are still shown.
pub fn related_tables(tables: [Result<Table, Failure>; 2], now: Timestamp) -> Markup {
    html! {
        @for table in &tables {
            @match table {
                Ok(table) => (table.render(now, LengthLimit::Sentence)),
                Err(failure) => (render_failure(failure)),
            }
        }
    }
}

pub async fn show_entry(
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
) -> Result<PageContent, Failure> {
    let id = query.get("id").trim();
    let mut client = EntryClient::new(channel.clone());
    let request = GetEntryRequest {
        id: id.to_owned(),
        output_mask: None,
    };
    let entry = connection
        .consistency
        .send_request("get the entry", request, |request| {
            client.get_entry(request)
        })
        .await?;
    let text =
        |id: &Option<types::Spiffeid>| id.as_ref().map(spiffe_id_from_wire).unwrap_or_default();
    let (spiffe_id, parent) = (text(&entry.spiffe_id), text(&entry.parent_id));
    let (agents, events) = tokio::join!(
        Box::pin(serving_agents(channel, id, &spiffe_id)),
        Box::pin(recent_events(connection, channel, id, RECENT_EVENTS_MAX)),
    );
    let now = connection.now();
    let document = EntryDocument::from_wire(&entry);
    let flags = [
        (entry.admin, "admin"),
        (entry.downstream, "downstream"),
        (entry.store_svid, "store SVID"),
        (entry.require_post_quantum, "require post-quantum"),
    ];
    let flags = flags
        .into_iter()
        .filter(|(is_set, _)| *is_set)
        .map(|(_, name)| name.to_owned());
    let selectors = entry
        .selectors
        .iter()
        .map(|one| format!("{}:{}", one.r#type, one.value));
    let is_expired = entry.expires_at != 0 && entry.expires_at <= now.unix_secs();
    Ok(PageContent {
        title: short_id(&spiffe_id),
        badge: Some(if is_expired {
            Cell::bad("expired entry")
        } else {
            Cell::badge("entry", Tone::Neutral)
        }),
        facts: vec![
            ("Entry ID", Cell::code(id)),
            (
                "SPIFFE ID",
                Cell::code(&spiffe_id).with_link(identity_url(&spiffe_id)),
            ),
            (
                "Parent",
                Cell::code(&parent).with_link(subject_url(&parent)),
            ),
            ("Selectors", Cell::list(selectors.collect())),
            ("DNS names", Cell::list(entry.dns_names)),
            ("Federates with", Cell::list(entry.federates_with)),
            ("Flags", Cell::list(flags.collect())),
            ("Hint", entry.hint.into()),
            ("Key type", document.key_type_name().to_owned().into()),
            ("Subject", document.subject.to_string().into()),
            ("JWT claims", Cell::list(document.jwt_claims.to_lines())),
            ("X.509-SVID TTL", ttl_cell(entry.x509_svid_ttl)),
            ("JWT-SVID TTL", ttl_cell(entry.jwt_svid_ttl)),
            ("Created", optional_seconds(entry.created_at)),
            ("Expires", optional_seconds(entry.expires_at)),
            ("Revision", entry.revision_number.to_string().into()),
        ],
        panels: related_tables([agents, events], now),
        links: vec![
            ("Current holders", identity_url(&spiffe_id)),
            ("All audit events", page_url("changes", &[("about", id)])),
        ],
        command: connection.command(&["entry", "show", id]),
        ..PageContent::default()
    })
}

fn ttl_cell(seconds: i32) -> Cell {
    match u64::try_from(seconds) {
        Ok(seconds @ 1..) => Cell::from(format_duration(Duration::from_secs(seconds))),
        _ => "cluster default".into(),
    }
}

async fn serving_agents(
    channel: &Channel,
    entry_id: &str,
    spiffe_id: &str,
) -> Result<Table, Failure> {
    let mut client = cluster_client(channel);
    let request = ExplainEntriesRequest {
        spiffe_id: spiffe_id.to_owned(),
        ..ExplainEntriesRequest::default()
    };
    let found = send_request("find the entry's agents", client.explain_entries(request)).await?;
    let mut matches = found.matches.into_iter();
    let own = matches.find(|one| one.entry.as_ref().is_some_and(|entry| entry.id == entry_id));
    let mut agents = own.map(|one| one.agents).unwrap_or_default();
    let more = agents.len().saturating_sub(AGENTS_MAX);
    agents.truncate(AGENTS_MAX);
    let mut sights = fetch_agent_presence(channel, agents.clone()).await;
    let row = |agent: String| {
        let mut sight = sights.remove(&agent).unwrap_or_default();
        sight.agent_id = agent;
        vec![agent_link(&sight), last_seen(&sight)]
    };
    let mut rows: Vec<_> = agents.into_iter().map(row).collect();
    if more > 0 {
        rows.push(vec![
            format!("and at least {} more", format_number(more as u64)).into(),
            "".into(),
        ]);
    }
    Ok(Table {
        heading: "Served by",
        columns: vec!["Agent", "Last seen"],
        rows,
        empty_message: "No attested agent visible to you serves this entry.",
    })
}
