//! The overview, whose panels load and fail independently.
//!
//! A panel that times out is rendered as a link to a page containing only that panel. The page's script fetches the
//! link and inserts the result, so no background task is needed.

use std::time::Duration;

use futures_util::future::join_all;
use maud::{Markup, html};
use mintmark_client::failure::{Exit, Failure};
use mintmark_doctor::checks::agents::{expected_agents, loss_severity};
use mintmark_doctor::finding::Severity;
use mintmark_html::components::{Tile, Tone, panel, tiles};
use mintmark_html::relative_time::format_relative_time;
use mintmark_html::rotation::{authority_table, rotation_timeline};
use mintmark_html::servers::{health_tile, server_table};
use mintmark_html::table::Table;
use mintmark_html::text::{LengthLimit, format_number};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1::Status;
use tonic::transport::Channel;

use super::cluster::{approval_table, federation_table, fetch_authorities, fetch_status};
use super::document::render_failure;
use super::operator::{Operator, OperatorConnection};
use super::page_content::{PageContent, Query, page_url};
use super::{agents, expiring, findings, issuance};

/// How long the overview waits for its panels to load, chosen so that the page can still be served within 200 ms.
const PANEL_WAIT: Duration = Duration::from_millis(120);
/// Maximum number of table rows in a panel.
const ROWS_MAX: u32 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Panel {
    Issuance,
    Agents,
    Servers,
    Rotation,
    Findings,
    Approvals,
    Federations,
    Expiring,
}

const PANELS: [Panel; 8] = [
    Panel::Issuance,
    Panel::Agents,
    Panel::Servers,
    Panel::Rotation,
    Panel::Findings,
    Panel::Approvals,
    Panel::Federations,
    Panel::Expiring,
];

impl Panel {
    pub fn find(name: &str) -> Option<Self> {
        PANELS.into_iter().find(|panel| panel.describe().0 == name)
    }

    /// Returns the panel's name, heading and detail page URL.
    fn describe(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Issuance => ("issuance", "SVIDs issued", "changes?issued=yes"),
            Self::Agents => ("agents", "Agents", "agents"),
            Self::Servers => ("servers", "Servers", "servers"),
            Self::Rotation => ("rotation", "CA rotation", "authorities"),
            Self::Findings => ("findings", "Health checks", "doctor"),
            Self::Approvals => ("approvals", "Pending approvals", "approvals"),
            Self::Federations => ("federations", "Federations", "federations"),
            Self::Expiring => ("expiring", "Upcoming expirations", "expiring"),
        }
    }

    /// Returns true if viewing the panel requires the same permission as reading the cluster status.
    fn is_cluster_wide(self) -> bool {
        matches!(
            self,
            Self::Servers | Self::Rotation | Self::Findings | Self::Federations
        )
    }

    async fn load(
        self,
        connection: &OperatorConnection,
        channel: &Channel,
        query: &Query,
    ) -> Result<Markup, Failure> {
        let now = connection.now();
        Ok(match self {
            Self::Issuance => issuance::render_chart(channel, query, now).await?,
            Self::Agents => agents::render_summary(channel, now).await?,
            Self::Servers => render_servers(&fetch_status(channel).await?, now),
            Self::Rotation => rotation_timeline(&fetch_authorities(channel).await?, now),
            Self::Findings => findings::render_summary(connection, channel).await?,
            Self::Approvals => first_rows(approval_table(connection, channel, false).await?, now),
            Self::Federations => first_rows(federation_table(channel).await?, now),
            Self::Expiring => {
                let content = expiring::show_expiring(connection, channel, ROWS_MAX).await?;
                html! {
                    @for table in content.tables { (first_rows(table, now)) }
                    @if !content.summary.is_empty() { p.foot { (content.summary) } }
                }
            }
        })
    }

    /// Renders the panel with its content, its error, or a link if it is still loading.
    fn render(self, loaded: Option<Result<Markup, Failure>>, query: &Query) -> Markup {
        let (name, heading, details) = self.describe();
        let is_shown = matches!(loaded, Some(Ok(_)));
        let link = html! { @if is_shown { a href=(details) aria-label={ "Details: " (heading) } { "Details" } } };
        let body = match loaded {
            Some(Ok(body)) => body,
            Some(Err(failure)) if failure.exit() == Exit::Denied => {
                html! { p.none { "Your role does not allow you to see this." } }
            }
            Some(Err(failure)) => render_failure(&failure),
            None => {
                let href = page_url("panel", &[("name", name), ("range", query.get("range"))]);
                html! { p.none { a.deferred href=(href) { "Load this panel" } } }
            }
        };
        html! { div id=(name) { (panel(heading, link, body)) } }
    }
}

fn first_rows(mut table: Table, now: Timestamp) -> Markup {
    let total = table.rows.len();
    table.rows.truncate(ROWS_MAX as usize);
    html! {
        (table.render_rows(now, LengthLimit::Name))
        @if total > table.rows.len() { p.foot { "Showing " (table.rows.len()) " of " (total) "." } }
    }
}

fn render_servers(status: &Status, now: Timestamp) -> Markup {
    server_table(status).render_rows(now, LengthLimit::Name)
}

pub async fn show_overview(
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
    operator: &Operator,
) -> PageContent {
    let now = connection.now();
    // Each denied query would become an audit event.
    let visible = PANELS
        .into_iter()
        .filter(|panel| !(operator.is_scoped() && panel.is_cluster_wide()));
    let loads: Vec<_> = visible
        .map(|panel| async move {
            let loaded = match (panel, &operator.status) {
                (Panel::Servers, Some(status)) => Some(Ok(render_servers(status, now))),
                // The checks are expensive, so avoid starting a run that may be abandoned.
                (Panel::Findings, _) if connection.findings.recent().is_none() => None,
                _ => {
                    let load = Box::pin(load_or_reconnect(panel, connection, channel, query));
                    tokio::time::timeout(PANEL_WAIT, load).await.ok()
                }
            };
            panel.render(loaded, query)
        })
        .collect();
    let panels = join_all(loads).await;
    let scoped = "This overview is limited to your scopes. Servers, CA rotation, health checks and federations \
                  require a cluster-wide role.";
    PageContent {
        summary: if operator.is_scoped() { scoped } else { "" }.to_owned(),
        panels: html! {
            @if let Some(status) = &operator.status {
                (findings::render_compromise_banner(status))
                (tiles(&key_figures(status, now)))
            }
            div.overview { @for panel in panels { (panel) } }
        },
        ..PageContent::default()
    }
}

pub async fn show_panel(
    panel: Panel,
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
) -> PageContent {
    let loaded = load_or_reconnect(panel, connection, channel, query).await;
    PageContent {
        panels: panel.render(Some(loaded), query),
        ..PageContent::default()
    }
}

/// Loads a panel. If the server is unavailable, the next request reconnects, possibly to a different server.
async fn load_or_reconnect(
    panel: Panel,
    connection: &OperatorConnection,
    channel: &Channel,
    query: &Query,
) -> Result<Markup, Failure> {
    let loaded = Box::pin(panel.load(connection, channel, query)).await;
    if loaded
        .as_ref()
        .is_err_and(|failure| matches!(failure.exit(), Exit::Unavailable | Exit::Timeout))
    {
        connection.reset_channel().await;
    }
    loaded
}

fn key_figures(status: &Status, now: Timestamp) -> [Tile; 4] {
    let (connected, expected) = (status.connected_agents, expected_agents(status));
    let tone = if loss_severity(status) >= Severity::Warning {
        Tone::Warn
    } else {
        Tone::Neutral
    };
    let agents = format!("of {} expected", format_number(expected));
    let last_day = status
        .audit_log
        .as_ref()
        .map(|log| format_number(log.leaves_last_day));
    let last_day = last_day.map_or_else(String::new, |events| format!("{events} in the last 24 h"));
    let (backup, detail) = match status.backed_up_at_ms {
        0 => ("None".to_owned(), "No backup is recorded".to_owned()),
        at => {
            let at = Timestamp::from_unix_millis(at);
            (
                format_relative_time(at, now),
                at.floor_to_second().to_string(),
            )
        }
    };
    [
        health_tile(status),
        Tile::new("Agents connected", format_number(connected), agents).with_tone(tone),
        Tile::new("Audit events", format_number(status.audit_size), last_day),
        Tile::new("Last backup", backup, detail),
    ]
}

/// Returns the servers, authorities, federations, pending approvals, expirations and recent findings that match the
/// search terms in `text`. Lists that cannot be read are skipped.
pub async fn matching_tables(
    connection: &OperatorConnection,
    channel: &Channel,
    text: &str,
) -> Vec<Table> {
    let cluster_wide = async {
        if connection.is_scoped() {
            return Vec::new();
        }
        let (status, authorities, federations) = tokio::join!(
            fetch_status(channel),
            fetch_authorities(channel),
            federation_table(channel)
        );
        let authorities = authorities.map(|all| authority_table(&all, connection.now()));
        let mut tables = vec![
            status.map(|status| server_table(&status)),
            authorities,
            federations,
        ];
        tables.extend(connection.findings.table().map(Ok));
        tables
    };
    let (cluster_wide, approvals, expiring) = tokio::join!(
        Box::pin(cluster_wide),
        Box::pin(approval_table(connection, channel, true)),
        Box::pin(expiring::show_expiring(
            connection,
            channel,
            expiring::ITEMS_MAX
        )),
    );
    let mut tables: Vec<_> = cluster_wide
        .into_iter()
        .chain([approvals])
        .flatten()
        .collect();
    for table in expiring.map(|content| content.tables).unwrap_or_default() {
        tables.push(Table {
            heading: "Upcoming expirations",
            ..table
        });
    }
    tables.retain_mut(|table| {
        table.retain_matching(text);
        !table.rows.is_empty()
    });
    tables
}

#[cfg(test)]
mod tests {
    use mintmark_proto::code;

    use super::*;

    #[test]
    fn a_panel_without_content_gives_the_reason() {
        let render = |loaded| {
            Panel::Servers
                .render(loaded, &Query::default())
                .into_string()
        };
        let failed = |exit| {
            let failure = Failure::new(code::RPC_UNAVAILABLE, "cannot get the status");
            Some(Err(failure.with_exit(exit)))
        };
        assert!(render(failed(Exit::Denied)).contains("Your role does not allow"));
        assert!(render(failed(Exit::Unavailable)).contains("Cannot get the status"));
        assert!(render(None).contains("href=\"panel?name=servers"));
    }
}
