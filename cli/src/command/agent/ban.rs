//! `agent ban`: bans an agent, and reports how long its node keeps access.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_cli_common::spiffe_id::spiffe_id_from_wire;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::header::BAN_NOTE_HEADER;
use mintmark_proto::mintmark::state::v1::Authority;
use mintmark_proto::spire::agent::BanAgentRequest;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use tonic::transport::Channel;

use super::find_agent;
use crate::command::withdrawal::{Withdrawn, describe_delays, readable_authorities};

const END_ACCESS_COMMAND: &str = "mintmark authority rotate --wait";

pub(super) async fn run(channel: Channel, id: &str, context: &Context) -> Result<(), Failure> {
    let agent = find_agent(&channel, id).await?;
    let id = spiffe_id_from_wire(&agent);
    let request = BanAgentRequest { id: Some(agent) };
    let mut client = AgentClient::new(channel.clone());
    // `send_request` unwraps one response, and the notes are in the metadata.
    let call = async { client.ban_agent(request).await.map(tonic::Response::new) };
    let response = send_request("ban the agent", call).await?;
    // This is read after the ban, so it covers every SVID of the node.
    let authorities = readable_authorities(channel).await;
    let expiry = authorities.as_deref().and_then(last_svid_expiry);
    let shown = expiry.map_or_else(
        || "unknown: repeat this command".to_owned(),
        |at| format!("{at} at the latest"),
    );
    context.output.print_record(&record! {
        "banned": id => label("banned");
        "svids_expire_by_unix": expiry.map(Timestamp::unix_secs) => label("last svid expires"), text(shown);
        "end_access_command": END_ACCESS_COMMAND => label("end access sooner");
    })?;
    for note in response.metadata().get_all(BAN_NOTE_HEADER) {
        print_note(note.to_str().unwrap_or_default());
    }
    if !context.output.is_machine_readable() {
        print_note(
            "Open connections, JWT-SVIDs and SVIDs under an upstream CA can outlast a rotation. It also waits for \
             SPIRE agents, Pod Certificates, Istio proxies and federation partners: see `mintmark help runbooks/revoke`.",
        );
        if let Some(note) = describe_delays(Withdrawn::Agent, authorities.as_deref(), context.now())
        {
            print_note(&note);
        }
    }
    Ok(())
}

/// Returns the latest expiry of any SVID issued so far. The TTLs of the node's entries would not give a bound, because
/// entries may have been shortened or deleted.
fn last_svid_expiry(authorities: &[Authority]) -> Option<Timestamp> {
    let expiries = authorities.iter().map(|one| one.last_svid_not_after_ms);
    expiries.max().map(Timestamp::from_unix_millis)
}
