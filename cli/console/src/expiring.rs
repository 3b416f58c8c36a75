//! Lists upcoming expirations on the overview and on a dedicated page.

use mintmark_cli_common::expiring::{ExpiringItem, list_expiring, list_expiring_in_scope};
use mintmark_client::failure::Failure;
use mintmark_html::table::{Cell, Table};
use tonic::transport::Channel;

use super::operator::OperatorConnection;
use super::page_content::{PageContent, agent_url, entry_url, short_id};

/// Maximum number of items on the expirations page.
pub const ITEMS_MAX: u32 = 200;

pub async fn show_expiring(
    connection: &OperatorConnection,
    channel: &Channel,
    limit: u32,
) -> Result<PageContent, Failure> {
    let now = connection.now();
    let found = match connection.is_scoped() {
        true => list_expiring_in_scope(channel, limit, connection.consistency, now).await?,
        false => list_expiring(channel, limit, connection.consistency, now).await?,
    };
    let limit = limit.to_string();
    let row = |one: &ExpiringItem| {
        let name = Cell::from(short_id(&one.name));
        vec![
            match one.kind {
                "entry" => name.with_link(entry_url(&one.id)),
                "agent" => name.with_link(agent_url(&one.id)),
                _ => name,
            },
            Cell::from(one.end).needs_attention_if(one.end <= now),
            Cell::from(one.kind),
            Cell::from(one.then),
        ]
    };
    let hidden =
        "Authorities, grants and API keys are not listed, because your role cannot read them.";
    Ok(PageContent {
        summary: if found.is_partial { hidden } else { "" }.to_owned(),
        tables: vec![Table {
            heading: "",
            columns: vec!["Name", "Expires", "Kind", "Impact"],
            rows: found.items.iter().map(row).collect(),
            empty_message: "No upcoming expiration is visible to you.",
        }],
        command: connection.command(&["expiring", "--limit", &limit]),
        ..PageContent::default()
    })
}
