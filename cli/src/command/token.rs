//! `mintmark token`: tokens that let nodes and servers join.

mod outstanding;

use std::io::IsTerminal as _;
use std::path::PathBuf;

use clap::Subcommand;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::Seconds;
use mintmark_cli_common::invitation::Invitation;
use mintmark_cli_common::join_token::token_id;
use mintmark_cli_common::record;
use mintmark_cli_common::spiffe_id::spiffe_id_to_wire;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1 as cluster;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::spire::agent as wire;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::types::JoinToken;
use serde::Serialize;
use tonic::transport::Channel;

/// Subcommands of `mintmark token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a join token for one agent, and print the command that sets it up.
    #[command(after_help = "\
Examples:
  mintmark token create --spiffe-id spiffe://example.org/node/a
  mintmark token create --ttl 5m --write /etc/mintmark/agent.token
  TOKEN=$(mintmark token create -o json | jq -r .token)")]
    #[command(name = "create", alias = "generate")]
    Generate {
        /// Node alias: a fixed ID for the node, which entries can use as their parent.
        #[arg(long)]
        spiffe_id: Option<String>,
        /// Token TTL.
        #[arg(long, default_value = "10m", value_name = "DURATION")]
        ttl: Seconds,
        /// Write the token to this file, readable only by you, instead of printing it.
        #[arg(long, value_name = "FILE")]
        write: Option<PathBuf>,
    },
    /// Create a join token for an additional server, and print the command that sets it up.
    #[command(
        after_help = "Examples:\n  mintmark token server --ttl 10m\n  mintmark token server --non-voter"
    )]
    Server {
        /// Token TTL.
        #[arg(long, default_value = "10m", value_name = "DURATION")]
        ttl: Seconds,
        /// Add a non-voting server, which serves agents and signs but does not affect the quorum.
        #[arg(long)]
        non_voter: bool,
    },
    /// List unexpired agent and server join tokens. Token values are never shown.
    #[command(after_help = "Examples:\n  mintmark token list\n  mintmark token list -o json")]
    List,
    /// Revoke unused join tokens.
    #[command(
        name = "delete",
        alias = "revoke",
        after_help = "\
Examples:
  mintmark token delete 5f0c41d2
  mintmark token delete 5f0c41d2 9be07a13"
    )]
    Revoke {
        /// ID from `mintmark token list`, its last digits, the node alias, or the token itself.
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
    /// Show a join token, without its value.
    #[command(after_help = "Example:\n  mintmark token show 5f0c41d2")]
    Show {
        /// ID from `mintmark token list`, its last digits, or the token's node alias.
        #[arg(value_name = "ID")]
        id: String,
    },
}

/// The agent configuration settings required to join the cluster.
#[derive(Serialize)]
struct AgentJoinConfig {
    trust_domain: String,
    server_addresses: Vec<String>,
    trust_domain_key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    join_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    join_token_file: Option<PathBuf>,
}

impl AgentJoinConfig {
    fn of(invitation: Invitation) -> Self {
        Self {
            trust_domain: invitation.trust_domain,
            server_addresses: invitation.servers,
            trust_domain_key: invitation.pin,
            join_token: None,
            join_token_file: None,
        }
    }

    /// Returns true unless printing would leak the token into a script's log.
    fn is_safe_to_print(&self) -> bool {
        self.join_token.is_none() || std::io::stdout().is_terminal()
    }

    /// Prints the configuration as a note. Scripts can read the same values from the structured output.
    fn print(&self) {
        if let Ok(lines) = toml::to_string(self) {
            print_note(&format!("\nFor the agent's configuration:\n\n{lines}"));
        }
    }
}

/// Fetches the connection details that accompany a token, or `None` if the caller may not read the cluster's status.
async fn invitation(channel: Channel) -> Option<Invitation> {
    let mut client = ClusterClient::new(channel);
    let asked = client.get_status(cluster::GetStatusRequest {});
    Some(Invitation::from_status(&asked.await.ok()?.into_inner()))
}

/// Writes or prints an agent's token, and prints the rest of its join configuration.
fn output_token(
    made: JoinToken,
    write: Option<PathBuf>,
    invitation: Option<Invitation>,
    context: &Context,
) -> Result<(), Failure> {
    let join = invitation.as_ref().map(|to| to.for_agent(&made.value));
    let mut lines = invitation.map(AgentJoinConfig::of);
    let expires = Timestamp::from_unix_secs(made.expires_at).to_string();
    if let Some(path) = write {
        context.write(&path, &made.value, 0o600)?;
        context.output.print_record(&record! {
            "file": path.display().to_string() => label("token in");
            "expires_at": made.expires_at => label("expires"), text(expires);
        })?;
        let path = std::path::absolute(&path).unwrap_or(path);
        // `mintmark dev` restarts its agent automatically.
        #[cfg(feature = "daemons")]
        lines.take_if(|_| is_of_dev_agent(&path, context));
        if let Some(lines) = &mut lines {
            lines.join_token_file = Some(path);
        }
    } else {
        context.output.print_record(&record! {
            "id": token_id(&made.value);
            "token": made.value => label("token");
            "expires_at": made.expires_at => label("expires"), text(expires);
            "command": join.as_ref().map(|join| &join.command) => optional;
            "pin": lines.as_ref().map(|lines| &lines.trust_domain_key) => optional;
            "server_addresses": lines.as_ref().map(|lines| &lines.server_addresses) => omit_empty;
            _: join.map(|join| join.text_to_paste()) => optional_label("on its machine");
        })?;
        if let Some(lines) = &mut lines {
            lines.join_token = Some(made.value);
        }
    }
    let is_for_person = !context.output.is_machine_readable();
    if let Some(lines) = lines.filter(|lines| is_for_person && lines.is_safe_to_print()) {
        lines.print();
    }
    Ok(())
}

/// Returns true if `path` is the token file of a development cluster's agent.
#[cfg(feature = "daemons")]
fn is_of_dev_agent(path: &std::path::Path, context: &Context) -> bool {
    use mintmark_daemon_commands::dev_cluster::existing_cluster::ExistingDevCluster;
    use mintmark_daemon_commands::dev_cluster::layout::AGENT_NAME;

    let directory = context.args.directory.as_ref();
    let site = directory.and_then(|directory| ExistingDevCluster::find(directory, &context.host));
    site.is_some_and(|site| site.layout.join_token_path(AGENT_NAME) == path)
}

/// Older servers ignore the flag and return a token that would admit a voter, so the token is discarded.
fn non_voters_unsupported() -> Failure {
    let why = format!(
        "{}: this server's release does not support non-voting servers",
        mintmark_proto::code::FORMAT
    );
    Failure::from_status(
        "create a server token",
        &tonic::Status::failed_precondition(why),
    )
}

/// Runs `mintmark token …`.
pub async fn run(command: TokenCommand, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    match command {
        TokenCommand::List => outstanding::list(channel, context).await,
        TokenCommand::Show { id } => outstanding::show(channel, &id, context).await,
        TokenCommand::Revoke { ids } => outstanding::revoke(channel, &ids, context).await,
        TokenCommand::Generate {
            spiffe_id: alias,
            ttl,
            write,
        } => {
            let agent_id = alias
                .as_deref()
                .map(|id| spiffe_id_to_wire("--spiffe-id", id))
                .transpose()?;
            let asked = wire::CreateJoinTokenRequest {
                ttl: i32::try_from(ttl.0).unwrap_or(i32::MAX),
                agent_id,
                ..Default::default()
            };
            let mut client = AgentClient::new(channel.clone());
            let call = async |asked| client.create_join_token(asked).await;
            let made = send_with_approval(context, "create a token", asked, call).await?;
            output_token(made, write, invitation(channel).await, context)
        }
        TokenCommand::Server { ttl, non_voter } => {
            let asked = cluster::CreateServerTokenRequest {
                ttl_seconds: u64::from(ttl.0),
                non_voter,
            };
            let mut client = ClusterClient::new(channel.clone());
            let call = async |asked| client.create_server_token(asked).await;
            let made = send_with_approval(context, "create a server token", asked, call).await?;
            if non_voter && !made.non_voter {
                return Err(non_voters_unsupported());
            }
            let expires = Timestamp::from_unix_millis(made.expires_at_ms);
            let join = invitation(channel).await;
            let join = join.map(|to| to.for_server(&made.token));
            context.output.print_record(&record! {
                "id": token_id(&made.token);
                "token": made.token => label("token");
                "expires_at": expires.unix_secs();
                "command": join.as_ref().map(|join| &join.command) => optional;
                "pin": hex::encode(&made.pin) => label("pin");
                _: expires => label("expires");
                "non_voter": non_voter => omit_empty;
                _: non_voter.then_some("non-voter") => optional_label("role");
                _: join.map(|join| join.text_to_paste()) => optional_label("on its machine");
            })
        }
    }
}
