//! Lists the next expirations, on the home page and on a page of their own.

use mintmark_cli_common::expiring::{ExpiringItem, list_expiring};
use mintmark_client::failure::Failure;
use mintmark_html::table::{Cell, Table};
use tonic::transport::Channel;

use super::operator::OperatorConnection;
use super::page_content::PageContent;

/// Number of expirations shown on the home page and on their own page.
pub const HOME_EXPIRING_LIMIT: u32 = 5;
pub const EXPIRING_PAGE_LIMIT: u32 = 200;

pub async fn show_expiring(
    connection: &OperatorConnection,
    channel: &Channel,
    limit: u32,
) -> Result<PageContent, Failure> {
    let now = connection.now();
    let found = list_expiring(channel, limit, connection.consistency, now).await?;
    let limit = limit.to_string();
    let row = |one: &ExpiringItem| {
        vec![
            Cell::from(one.name.clone()),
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
            columns: vec!["Name", "Expires", "Kind", "Then"],
            rows: found.items.iter().map(row).collect(),
            empty_message: "Nothing that needs manual renewal has an expiry.",
        }],
        links: Vec::new(),
        command: connection.command(&["expiring", "--limit", &limit]),
    })
}
