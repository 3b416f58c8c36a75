//! `mintmark agent list`.

use std::collections::BTreeSet;

use clap::Args;
use mintmark_cli_common::agent_presence::DuplicateNodeName;
use mintmark_cli_common::agent_status::AgentStatus;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::short_ids::to_search_words;
use mintmark_cli_common::summary::summarize;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::{Consistency, ConsistencyArgs};
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::pagination::fetch_all;
use mintmark_proto::mintmark::cluster::v1::FindAgentsRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use tonic::transport::Channel;

use super::attested::{AttestedAgent, list, with_sights};

/// Arguments of `mintmark agent list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Filter by state. Repeat to include several.
    #[arg(
        long = "state",
        value_name = "STATE",
        value_delimiter = ',',
        ignore_case = true
    )]
    states: Vec<AgentStatus>,
    /// Filter by words in the node name, host, ID, selectors, attestation type or version. All words must occur.
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
    #[command(flatten)]
    freshness: ConsistencyArgs,
}

pub async fn run(channel: &Channel, args: &ListArgs, context: &Context) -> Result<(), Failure> {
    let (consistency, now) = (args.freshness.consistency, context.now());
    let mut client =
        AgentClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let mut agents = list(&mut client, consistency, None).await?;
    if let Some(text) = &args.filter {
        let ids = search(channel, text, consistency).await?;
        agents.retain(|agent| ids.contains(&agent.id));
    }
    let mut agents = with_sights(agents, channel).await;
    agents.retain(|agent| args.states.is_empty() || args.states.contains(&agent.status(now)));
    agents.sort_by_cached_key(|agent| agent.sight.names.first().unwrap_or(&agent.id).clone());
    let records = agents.iter().map(|agent| agent.describe(now));
    context.output.print_records(records, "agents")?;
    warn_about_duplicate_names(&agents);
    Ok(())
}

/// Returns the IDs of the matching agents. The server does the matching, as it does for the console.
async fn search(
    channel: &Channel,
    text: &str,
    consistency: Consistency,
) -> Result<BTreeSet<String>, Failure> {
    let mut client =
        ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let found = fetch_all(async |page_token| {
        let request = FindAgentsRequest {
            text: to_search_words(text),
            page_token,
            ..FindAgentsRequest::default()
        };
        let page = consistency
            .send_request("find agents", request, |request| {
                client.find_agents(request)
            })
            .await?;
        Ok((page.agents, page.next_page_token))
    })
    .await?;
    let nodes = found.into_iter().filter_map(|agent| agent.node);
    Ok(nodes.map(|node| node.agent_id).collect())
}

/// Warns about nodes that joined with the same name. Banned agents are ignored, since they receive no SVIDs.
fn warn_about_duplicate_names(agents: &[AttestedAgent]) {
    let admitted = agents.iter().filter(|agent| !agent.wire.banned);
    let duplicates = DuplicateNodeName::find_among(admitted.map(|agent| &agent.sight));
    let warnings = Vec::from_iter(duplicates.iter().map(|shared| {
        let (what, fix) = (shared.problem_description(), shared.fix());
        format!("\nwarning: {what}, and all of them get the identities of entries with this parent\nnext: {fix}")
    }));
    if !warnings.is_empty() {
        print_note(&summarize(&warnings, "\n"));
    }
}
