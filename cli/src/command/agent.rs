//! `mintmark agent`: runs an agent and manages attested nodes.

mod attested;
mod ban;
mod listing;
mod lookup;
mod prune;

use clap::Subcommand;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_cli_common::spiffe_id::spiffe_id_from_wire;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::Failure;
#[cfg(feature = "daemons")]
use mintmark_daemon_commands::{agent_init, daemon};
use mintmark_proto::mintmark::node::v1::{ReadmitInstanceRequest, nodes_client::NodesClient};
use mintmark_proto::spire::agent as wire;
use mintmark_proto::spire::agent::agent_client::AgentClient;

use self::attested::{AttestedAgent, with_sights};
pub use self::lookup::find_agent;
use self::prune::PruneArgs;

/// Subcommands of `mintmark agent`.
#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Run a node agent in the foreground.
    #[command(after_help = "Example:\n  mintmark agent run --config /etc/mintmark/agent.toml")]
    #[cfg(feature = "daemons")]
    Run(daemon::RunArgs),
    /// Run a node agent in the foreground.
    #[cfg(not(feature = "daemons"))]
    Run(crate::without_daemons::DaemonCommand),
    /// Set up an agent on this machine.
    #[command(after_help = "\
`mintmark token create` and `mintmark init` print this command with all its flags. It writes the configuration and starts
the agent, under systemd if available.

Example:
  mintmark agent init --server ca1.example.org:8081 --trust-domain example.org --pin 5f0c… --token-file -")]
    #[cfg(feature = "daemons")]
    Init(agent_init::InitArgs),
    /// Set up an agent on this machine.
    #[cfg(not(feature = "daemons"))]
    Init(crate::without_daemons::DaemonCommand),
    /// List attested nodes, sorted by name.
    #[command(after_help = "\
An agent is offline if its SVID is valid but it is connected to no server. SPIRE agents poll the servers, so they are listed
as active until their SVID expires.

Examples:
  mintmark agent list
  mintmark agent list --state offline
  mintmark agent list --filter web -o wide")]
    List(listing::ListArgs),
    /// Show an attested node.
    #[command(
        after_help = "Example:\n  mintmark agent show spiffe://example.org/spire/agent/join_token/…"
    )]
    Show {
        /// Agent to show: its SPIFFE ID, the last characters of the ID, or its node name.
        id: String,
        #[command(flatten)]
        freshness: ConsistencyArgs,
    },
    /// Ban an agent from receiving SVIDs or attesting again, until it is deleted.
    #[command(
        after_help = "Examples:\n  mintmark agent ban node/web-1\n  mintmark agent ban spiffe://example.org/spire/agent/join_token/…"
    )]
    Ban {
        /// Agent to ban: its SPIFFE ID, the last characters of the ID, or its node name.
        id: String,
    },
    /// Evict an agent and lift any ban. To rejoin, the node must attest again or use a new join token.
    #[command(
        after_help = "Example:\n  mintmark agent delete spiffe://example.org/spire/agent/join_token/…"
    )]
    #[command(name = "delete", alias = "evict")]
    Evict {
        /// Agent to evict: its SPIFFE ID, the last characters of the ID, or its node name.
        id: String,
    },
    /// Allow a cloud VM to attest again with its identity document.
    #[command(after_help = "\
SPIRE agents present a document that can be replayed, so it is accepted only once per VM. Readmit the VM if its agent lost
its data or was evicted. This evicts the agent that attested with the document. Agents that present fresh evidence never
need to be readmitted.

Example:
  mintmark agent readmit aws_iid:123456789012/eu-west-1/i-0123456789abcdef0")]
    Readmit {
        /// VM to readmit, as shown in the attestation error in the agent's log.
        instance: String,
    },
    /// Delete agents whose SVIDs expired long ago.
    #[command(after_help = "\
An agent that was offline for up to 30 days rejoins automatically. After it is pruned, it needs a new join token. Banned
agents are never pruned.

Examples:
  mintmark agent prune --expired-for 30d --dry-run
  mintmark agent prune --expired-for 30d")]
    Prune(PruneArgs),
}

pub async fn run(command: AgentCommand, context: &Context) -> Result<u8, Failure> {
    match command {
        #[cfg(feature = "daemons")]
        AgentCommand::Run(args) => daemon::run_agent(args, context).await,
        #[cfg(feature = "daemons")]
        AgentCommand::Init(args) => agent_init::run(args, context).await,
        #[cfg(not(feature = "daemons"))]
        AgentCommand::Run(args) => Err(args.refuse("agent run")),
        #[cfg(not(feature = "daemons"))]
        AgentCommand::Init(args) => Err(args.refuse("agent init")),
        command => administer(command, context).await.map(|()| 0),
    }
}

async fn administer(command: AgentCommand, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let mut client =
        AgentClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    match command {
        AgentCommand::Run(_) | AgentCommand::Init(_) => Ok(()),
        AgentCommand::List(args) => listing::run(&channel, &args, context).await,
        AgentCommand::Show { id, freshness } => {
            let asked = wire::GetAgentRequest {
                id: Some(find_agent(&channel, &id).await?),
                output_mask: None,
            };
            let agent = freshness
                .consistency
                .send_request("show the agent", asked, |asked| client.get_agent(asked))
                .await?;
            let agent = vec![AttestedAgent::new(agent)];
            let Some(agent) = with_sights(agent, &channel).await.pop() else {
                return Ok(());
            };
            context.output.print_record(&agent.describe(context.now()))
        }
        AgentCommand::Ban { id } => ban::run(channel, &id, context).await,
        AgentCommand::Evict { id } => {
            let whole = find_agent(&channel, &id).await?;
            let id = spiffe_id_from_wire(&whole);
            let asked = wire::DeleteAgentRequest { id: Some(whole) };
            let call = async |asked| client.delete_agent(asked).await;
            send_with_approval(context, "evict the agent", asked, call).await?;
            context
                .output
                .print_record(&record! { "evicted": id => label("evicted") })
        }
        AgentCommand::Readmit { instance } => {
            let asked = ReadmitInstanceRequest {
                instance: instance.clone(),
            };
            let mut nodes = NodesClient::new(channel);
            let call = async |asked| nodes.readmit_instance(asked).await;
            send_with_approval(context, "readmit the instance", asked, call).await?;
            context
                .output
                .print_record(&record! { "readmitted": instance => label("readmitted") })
        }
        AgentCommand::Prune(args) => prune::run(&channel, &args, context).await,
    }
}
