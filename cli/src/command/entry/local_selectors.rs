//! Warns about selectors that no local process can match, such as nonexistent paths and users.
//!
//! The check is advisory, since a file may be installed later. It covers only entries served solely by the local agent,
//! because other nodes cannot be inspected from here.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::local_selectors::{join_reasons, no_local_match_reason};
use mintmark_client::notice::print_note;
use mintmark_proto::mintmark::agentadmin::v1::GetStatusRequest;
use mintmark_proto::mintmark::agentadmin::v1::agent_admin_client::AgentAdminClient;

use super::document::EntryDocument;
use super::parents::AgentsByParent;

/// Maximum number of entries to warn about. Larger batches are usually generated.
const ENTRIES_MAX: usize = 20;

/// Warns about entries for this node that no local process can match.
pub async fn warn_about_unmatched_selectors(
    entries: &[EntryDocument],
    agents: &AgentsByParent,
    context: &Context,
) {
    let disk = &*context.host.disk;
    let unmatched = entries.iter().filter_map(|entry| {
        let [only_agent] = agents.get(&entry.parent_id)?.as_slice() else {
            return None;
        };
        let selectors = entry.selectors.iter().map(ToString::to_string);
        let reasons = selectors.filter_map(|selector| no_local_match_reason(&selector, disk));
        Some((entry, only_agent, join_reasons(reasons)?))
    });
    let unmatched: Vec<_> = unmatched.collect();
    if unmatched.is_empty() {
        return;
    }
    let Some(agent) = own_agent(context).await else {
        return;
    };
    let mut local = unmatched
        .iter()
        .filter(|(_, only_agent, _)| **only_agent == agent);
    for (entry, _, reason) in local.by_ref().take(ENTRIES_MAX) {
        print_note(&format!("warning: {}: {reason}", entry.spiffe_id));
    }
    if let more @ 1.. = local.count() {
        print_note(&format!(
            "warning: {more} more entries have selectors that no local process can match"
        ));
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
