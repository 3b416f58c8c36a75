//! Warnings about created and updated entries, shared by real runs and dry runs.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::{federated_names, warn_about_unknown_domains};

use super::document::EntryDocument;
use super::parents::AgentsByParent;
use super::{advice, key_types, lifetimes, local_selectors, parents};

/// The agents and federation changes that would result from applying the changes in a dry run.
#[derive(Debug, Default)]
pub struct Outlook {
    pub agents: AgentsByParent,
    pub added_federations: Vec<String>,
    pub removed_federations: Vec<String>,
}

/// Warns about entries that were just created or updated.
pub async fn print_warnings(entries: &[EntryDocument], context: &Context) {
    if entries.is_empty() {
        return;
    }
    let outlook = Outlook {
        agents: Box::pin(parents::fetch_agents(entries, context)).await,
        ..Outlook::default()
    };
    Box::pin(print_warnings_with(entries, &outlook, context)).await;
}

pub async fn print_warnings_with(entries: &[EntryDocument], outlook: &Outlook, context: &Context) {
    advice::print_advice(entries);
    lifetimes::warn_about_shortened_ttls(entries, context).await;
    parents::warn_about_unknown_parents(entries, &outlook.agents, context).await;
    Box::pin(key_types::warn_about_key_types(
        entries,
        &outlook.agents,
        context,
    ))
    .await;
    local_selectors::warn_about_unmatched_selectors(entries, &outlook.agents, context).await;
    if entries.iter().any(|entry| !entry.federates_with.is_empty())
        && let Ok(channel) = context.args.connect_server(&context.host).await
        && let Some(mut known) = federated_names(channel).await
    {
        known.retain(|name| !outlook.removed_federations.contains(name));
        known.extend_from_slice(&outlook.added_federations);
        warn_about_unknown_domains(
            entries.iter().flat_map(|entry| &entry.federates_with),
            &known,
        );
    }
}
