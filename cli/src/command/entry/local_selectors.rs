//! Warns about selectors that no local process can match, such as nonexistent paths and users.
//!
//! The check is advisory, since a file may be installed later. It covers only entries served solely by the local agent,
//! because other nodes cannot be inspected from here.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::local_selectors::{join_reasons, no_local_match_reason};
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::notice::print_note;
use mintmark_proto::mintmark::agentadmin::v1::GetStatusRequest;
use mintmark_proto::mintmark::agentadmin::v1::agent_admin_client::AgentAdminClient;
use mintmark_proto::mintmark::cluster::v1::ExplainEntriesRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;

use super::document::EntryDocument;

/// Maximum number of entries to warn about. Larger batches are usually generated.
const ENTRIES_MAX: usize = 20;

/// Warns about entries for this node that no local process can match.
pub async fn warn_about_unmatched_selectors(entries: &[EntryDocument], context: &Context) {
    let disk = &*context.host.disk;
    let doubtful = entries.iter().filter_map(|entry| {
        let selectors = entry.selectors.iter().map(ToString::to_string);
        let doubts = selectors.filter_map(|selector| no_local_match_reason(&selector, disk));
        Some((entry, join_reasons(doubts)?))
    });
    let doubtful: Vec<_> = doubtful.take(ENTRIES_MAX).collect();
    if doubtful.is_empty() {
        return;
    }
    let Some(agent) = own_agent(context).await else {
        return;
    };
    for (entry, doubt) in doubtful {
        if is_served_only_by(&agent, entry, context).await {
            print_note(&format!("warning: {}: {doubt}", entry.spiffe_id));
        }
    }
}

/// Returns the SPIFFE ID of the local agent, if it is running and accessible to this user.
async fn own_agent(context: &Context) -> Option<String> {
    let channel = context.args.connect_agent(&context.host).await.ok()?;
    let mut client = AgentAdminClient::new(channel);
    let status = client.get_status(GetStatusRequest {}).await.ok()?;
    let agent = status.into_inner().agent_id;
    (!agent.is_empty()).then_some(agent)
}

async fn is_served_only_by(agent: &str, entry: &EntryDocument, context: &Context) -> bool {
    let Ok(channel) = context.args.connect_server(&context.host).await else {
        return false;
    };
    let mut client = ClusterClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let asked = ExplainEntriesRequest {
        spiffe_id: entry.spiffe_id.clone(),
        selectors: Vec::new(),
    };
    let Ok(answer) = client.explain_entries(asked).await else {
        return false;
    };
    let matches = answer.into_inner().matches.into_iter();
    let mut own = matches.filter(|one| one.entry.as_ref().is_some_and(|one| one.id == entry.id));
    own.any(|one| one.agents == [agent])
}
