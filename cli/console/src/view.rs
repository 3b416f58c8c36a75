//! The console's pages: their URLs, titles, forms and queries.

use mintmark_client::failure::Failure;
use tonic::transport::Channel;

use super::operator::{Operator, OperatorConnection};
use super::overview::Panel;
use super::page_content::{Field, PageContent, Query};
use super::{
    agents, changes, cluster, entry, expiring, findings, identities, leaf, overview, reasons,
    search,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum View {
    Overview,
    /// One panel of the overview, without its time limit.
    Panel(Panel),
    Search,
    Agents,
    Agent,
    Entries,
    Entry,
    Identity,
    Explain,
    Expiring,
    Servers,
    Authorities,
    Federations,
    Doctor,
    Approvals,
    Events,
    Event,
}

/// The parts of a page that do not depend on the servers' response.
pub struct Layout {
    pub title: &'static str,
    /// Path of the menu item that the page belongs to, which is also the target of the page's form.
    pub section: &'static str,
    pub fields: &'static [Field],
}

impl View {
    /// Looks up a page by its path. Paths are stable across releases.
    pub fn find(path: &str, query: &Query) -> Option<Self> {
        Some(match path {
            "panel" => Self::Panel(Panel::find(query.get("name"))?),
            "search" => Self::Search,
            "agents" => Self::Agents,
            "agent" => Self::Agent,
            "identities" => Self::Entries,
            "entry" => Self::Entry,
            "identity" => Self::Identity,
            "why" => Self::Explain,
            "expiring" => Self::Expiring,
            "servers" => Self::Servers,
            "authorities" => Self::Authorities,
            "federations" => Self::Federations,
            "doctor" => Self::Doctor,
            "approvals" => Self::Approvals,
            "changes" => Self::Events,
            "leaf" => Self::Event,
            _ => return None,
        })
    }

    pub fn layout(self) -> Layout {
        let (title, section, fields): (_, _, &[Field]) = match self {
            Self::Overview | Self::Panel(_) => ("Overview", "./", &[]),
            Self::Search => ("Search", "search", &[]),
            Self::Agents => ("Agents", "agents", agents::FIELDS),
            Self::Agent => ("Agent", "agents", &[]),
            Self::Entries => ("Entries", "identities", identities::FIELDS),
            Self::Entry => ("Entry", "identities", &[]),
            Self::Identity => ("Identity", "identities", &[]),
            Self::Explain => ("Explain a workload's identity", "why", reasons::FIELDS),
            Self::Expiring => ("Upcoming expirations", "expiring", &[]),
            Self::Servers => ("Servers", "servers", &[]),
            Self::Authorities => ("Authorities", "authorities", &[]),
            Self::Federations => ("Federations", "federations", &[]),
            Self::Doctor => ("Health checks", "doctor", &[]),
            Self::Approvals => ("Pending approvals", "approvals", &[]),
            Self::Events => ("Audit log", "changes", changes::FIELDS),
            Self::Event => ("Audit event", "changes", &[]),
        };
        Layout {
            title,
            section,
            fields,
        }
    }

    pub async fn answer(
        self,
        connection: &OperatorConnection,
        channel: &Channel,
        query: &Query,
        operator: &Operator,
    ) -> Result<PageContent, Failure> {
        match self {
            Self::Overview => Ok(Box::pin(overview::show_overview(
                connection, channel, query, operator,
            ))
            .await),
            Self::Panel(panel) => {
                Ok(Box::pin(overview::show_panel(panel, connection, channel, query)).await)
            }
            Self::Search => Box::pin(search::search(connection, channel, query)).await,
            Self::Agents => agents::list_agents(connection, channel, query).await,
            Self::Agent => Box::pin(agents::show_agent(connection, channel, query)).await,
            Self::Entries => identities::find_identities(connection, channel, query).await,
            Self::Entry => Box::pin(entry::show_entry(connection, channel, query)).await,
            Self::Identity => Box::pin(identities::show_identity(connection, channel, query)).await,
            Self::Explain => Box::pin(reasons::explain_subject(connection, channel, query)).await,
            Self::Expiring => {
                expiring::show_expiring(connection, channel, expiring::ITEMS_MAX).await
            }
            Self::Servers => cluster::show_servers(connection, channel).await,
            Self::Authorities => cluster::show_authorities(connection, channel).await,
            Self::Federations => cluster::show_federations(connection, channel).await,
            Self::Doctor => findings::show_findings(connection, channel).await,
            Self::Approvals => cluster::show_approvals(connection, channel).await,
            Self::Events => Box::pin(changes::list_changes(connection, channel, query)).await,
            Self::Event => Box::pin(leaf::show_leaf(connection, channel, query)).await,
        }
    }
}
