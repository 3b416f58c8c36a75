//! The home page, with links to all pages and the next expirations.

use mintmark_cli_common::expiring::{ExpiringItem, ExpiringItems, list_expiring};
use mintmark_client::failure::Failure;
use mintmark_html::table::{Cell, Table};
use tonic::transport::Channel;

use super::operator::OperatorConnection;
use super::page_content::PageContent;

/// Number of expirations shown on the home page and on their own page.
const HOME_EXPIRING_LIMIT: u32 = 5;
const EXPIRING_PAGE_LIMIT: u32 = 200;

pub async fn home_page(
    connection: &OperatorConnection,
    channel: &Channel,
) -> Result<PageContent, Failure> {
    expiring(connection, channel, HOME_EXPIRING_LIMIT).await
}

pub async fn expiring_page(
    connection: &OperatorConnection,
    channel: &Channel,
) -> Result<PageContent, Failure> {
    expiring(connection, channel, EXPIRING_PAGE_LIMIT).await
}

async fn expiring(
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
    Ok(PageContent {
        summary: summary(&found),
        tables: vec![Table {
            heading: "",
            columns: vec!["Name", "Expires", "Kind", "Then"],
            rows: found.items.iter().map(row).collect(),
            empty_message: "Nothing that you would have to renew has an end.",
        }],
        links: Vec::new(),
        command: connection.command(&["expiring", "--limit", &limit]),
    })
}

fn summary(found: &ExpiringItems) -> String {
    match found.is_partial {
        true => "Your role does not show you authorities, grants and API keys.".to_owned(),
        false => String::new(),
    }
}
