//! The arguments of `mintmark init`.

use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::duration::Seconds;

use crate::service::SetupArgs;

/// Set up a server on this machine, to create a new cluster or join an existing one.
#[derive(Debug, Args)]
#[command(after_help = "\
The command writes the configuration, starts the server (under systemd if available), and prints join commands for more
servers and agents. In a terminal, it prompts for missing values. Running it again leaves the server unchanged, and prints
new join commands for the servers and agents that have not joined.

Examples:
  mintmark init
  mintmark init --trust-domain example.org --address ca1.example.org
  mintmark init --trust-domain example.org --address 127.0.0.1 --dir ./server-1
  mintmark init --join ca1.example.org:8081 --trust-domain example.org --pin 5f0c… --token-file -")]
pub struct InitArgs {
    /// Trust domain name, such as example.org.
    #[arg(long, value_name = "NAME")]
    pub(super) trust_domain: Option<String>,
    /// Host name or IP address at which other machines reach this server. The port defaults to 8081.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(super) address: Option<String>,
    /// Address at which other servers reach this server. The port defaults to the --address port plus one.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(super) peer_address: Option<String>,
    /// Display name of the server (default: the host name).
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Join the cluster of this server instead of creating one. `mintmark token server` prints the full command.
    #[arg(long, value_name = "HOST:PORT", requires_all = ["pin", "trust_domain"])]
    pub(super) join: Option<String>,
    /// Read the join token from a file, or - for standard input.
    #[arg(long, value_name = "FILE", requires = "join", conflicts_with = "token")]
    pub(super) token_file: Option<PathBuf>,
    /// Join token, for scripts. It is visible to other local users while the command runs.
    #[arg(long, requires = "join")]
    pub(super) token: Option<String>,
    /// Hash of the trust domain key, used to authenticate the cluster.
    #[arg(long, requires = "join")]
    pub(super) pin: Option<String>,
    /// Planned number of servers. A join command is printed for each missing server.
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=9))]
    pub(super) servers: u8,
    /// Print an agent join command for the node with this name. Can be repeated.
    #[arg(long = "agent", value_name = "NAME", default_value = "agent-1")]
    pub(super) agents: Vec<String>,
    /// TTL of the join tokens in the printed commands.
    #[arg(long, default_value = "1h", value_name = "DURATION")]
    pub(super) token_ttl: Seconds,
    #[command(flatten)]
    pub(super) setup: SetupArgs,
}
