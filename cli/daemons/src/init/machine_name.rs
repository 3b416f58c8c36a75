//! Checks whether a node name is taken, since a second node with that name would receive the same identities.
//!
//! The name of an offline agent remains reserved, because the agent can reconnect without a new token.

use mintmark_cli_common::join_token::is_join_token_alias;
use mintmark_cli_common::spiffe_id::{spiffe_id_from_wire, spiffe_id_to_wire};
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::failure::Failure;
use mintmark_proto::spire::agent::GetAgentRequest;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::entry::ListEntriesRequest;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::list_entries_request::Filter;
use tonic::Code;
use tonic::transport::Channel;

/// Returns the agent that joined with this name, unless it was banned or evicted.
pub async fn find_active_agent_by_name(
    name: &str,
    channel: &Channel,
) -> Result<Option<String>, Failure> {
    let mut entries =
        EntryClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let asked = entries.list_entries(ListEntriesRequest {
        filter: Some(Filter {
            by_spiffe_id: Some(spiffe_id_to_wire("--agent", name)?),
            ..Filter::default()
        }),
        ..ListEntriesRequest::default()
    });
    let found = send_request("find agents with this name", asked).await?;
    let mut agents = AgentClient::new(channel.clone());
    for entry in found
        .entries
        .into_iter()
        .filter(|entry| is_join_token_alias(&entry.id))
    {
        let Some(parent) = entry.parent_id else {
            continue;
        };
        let agent_id = spiffe_id_from_wire(&parent);
        let asked = GetAgentRequest {
            id: Some(parent),
            output_mask: None,
        };
        match agents.get_agent(asked).await {
            Ok(agent) if !agent.get_ref().banned => return Ok(Some(agent_id)),
            Ok(_) => {}
            Err(status) if status.code() == Code::NotFound => {}
            Err(status) => return Err(Failure::from_status("get an agent", &status)),
        }
    }
    Ok(None)
}
