//! `mintmark agent prune`: removes the records of agents whose SVIDs expired long ago.
//!
//! Each agent is rechecked immediately before removal, and is kept if it has since been banned or has reconnected. The
//! command is safe to rerun, and runs only if the server reports a healthy clock.

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::Seconds;
use mintmark_cli_common::planned_change::command;
use mintmark_cli_common::spiffe_id::spiffe_id_to_wire;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::cluster::v1::GetStatusRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::raft::v1::{EvictAgent, command::Body};
use mintmark_proto::spire::agent as wire;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::agent::list_agents_request::Filter;
use tonic::transport::Channel;

use super::attested::{AttestedAgent, list, with_sights};
use crate::command::entry::dry_run::check_others;

/// Maximum number of agents per dry-run request, chosen to stay under the message size limit.
const CHECKED_MAX: usize = 1000;

/// Clock state of a server that is in sync with its peers.
const CLOCK_STATE_GOOD: &str = "good";

/// Arguments of `mintmark agent prune`.
#[derive(Debug, Args)]
pub struct PruneArgs {
    /// Delete agents whose SVID has been expired for longer than this.
    #[arg(long, value_name = "DURATION")]
    expired_for: Seconds,
    /// Show which agents would be deleted, without deleting them.
    #[arg(long)]
    dry_run: bool,
}

pub async fn run(channel: &Channel, args: &PruneArgs, context: &Context) -> Result<(), Failure> {
    let client =
        &mut AgentClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let before = now(context)
        .await?
        .saturating_sub(args.expired_for.duration());
    let filter = Filter {
        by_banned: Some(false),
        by_expires_before: before.to_string(),
        ..Filter::default()
    };
    let found = list(client, Consistency::Linearizable, Some(filter)).await?;
    let found = with_sights(found, channel).await;
    let gone = found.into_iter().filter(|agent| agent.is_gone(before));
    if args.dry_run {
        let mut gone: Vec<AttestedAgent> = gone.collect();
        let refused = first_refusal(&gone, context).await?;
        gone.truncate(refused.as_ref().map_or(usize::MAX, |(place, _)| *place));
        if refused.is_none() || !gone.is_empty() {
            show(&gone, "would be removed", context)?;
        }
        return refused.map_or(Ok(()), |(_, failure)| Err(failure));
    }
    let (mut removed, mut outcome) = (Vec::new(), Ok(()));
    for agent in gone {
        match remove(client, &agent, before).await {
            Ok(true) => removed.push(agent),
            Ok(false) => {}
            Err(failure) => {
                outcome = Err(failure);
                break;
            }
        }
    }
    // Report the removals even if an error ended the loop early.
    if outcome.is_ok() || !removed.is_empty() {
        show(&removed, "removed", context)?;
    }
    outcome
}

/// Returns the index of the first agent for which a real run would fail, along with the error.
async fn first_refusal(
    agents: &[AttestedAgent],
    context: &Context,
) -> Result<Option<(usize, Failure)>, Failure> {
    let mut refusals = Vec::new();
    for batch in agents.chunks(CHECKED_MAX) {
        let evict = |agent: &AttestedAgent| EvictAgent {
            agent_id: agent.id.clone(),
        };
        let changes = batch
            .iter()
            .map(|agent| command(Body::EvictAgent(evict(agent))));
        refusals.extend(check_others(Vec::from_iter(changes), context).await?);
    }
    let mut refusals = refusals.into_iter().enumerate();
    Ok(refusals.find_map(|(place, status)| {
        Some((place, Failure::from_status("remove an agent", &status?)))
    }))
}

fn show(agents: &[AttestedAgent], what: &str, context: &Context) -> Result<(), Failure> {
    let records = agents.iter().map(|agent| agent.describe(context.now()));
    context.output.print_records(records, "agents to remove")?;
    if !agents.is_empty() && !context.output.is_machine_readable() {
        print_note(&format!("{what}: {}", agents.len()));
    }
    Ok(())
}

/// Returns the current time if the server's clock is in sync. A clock that runs ahead would make healthy agents look
/// expired.
async fn now(context: &Context) -> Result<Timestamp, Failure> {
    let mut cluster = ClusterClient::new(context.args.connect_server(&context.host).await?);
    let asked = cluster.get_status(GetStatusRequest {});
    let status = send_request("compare the clocks", asked).await?;
    if status.clock == CLOCK_STATE_GOOD {
        return Ok(context.now());
    }
    let what = "cannot determine which agents have expired";
    let why = format!("the server's clock is {}", status.clock);
    Err(Failure::new(code::CLOCK_SKEW, what)
        .with_exit(Exit::Unavailable)
        .with_reason(why))
}

/// Removes an agent, unless it has been banned, has reconnected or has already been removed since it was listed.
async fn remove(
    client: &mut AgentClient<Channel>,
    agent: &AttestedAgent,
    before: Timestamp,
) -> Result<bool, Failure> {
    let id = Some(spiffe_id_to_wire("the agent", &agent.id)?);
    let asked = wire::GetAgentRequest {
        id: id.clone(),
        output_mask: None,
    };
    let present = Consistency::Linearizable
        .send_request("show an agent", asked, |asked| client.get_agent(asked))
        .await;
    let present = match unless_missing(present)? {
        Some(present) => AttestedAgent::new(present),
        None => return Ok(false),
    };
    if !present.is_gone(before) {
        return Ok(false);
    }
    let asked = client.delete_agent(wire::DeleteAgentRequest { id });
    let removed = send_request("remove an agent", asked).await;
    Ok(unless_missing(removed)?.is_some())
}

fn unless_missing<T>(answer: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match answer {
        Ok(found) => Ok(Some(found)),
        Err(failure) if failure.exit() == Exit::NotFound => Ok(None),
        Err(failure) => Err(failure),
    }
}
