//! `mintmark init`: installs and starts a server, then prints the next steps.
//!
//! An existing configuration is reused, and answers that contradict it are rejected, so the command can safely be
//! repeated after a failure.

pub mod answers;
mod machine_name;
mod report;
pub mod server_config_file;

use std::path::PathBuf;

use clap::Args;

use self::answers::InitAnswers;
use self::report::InitReport;
use super::daemon::{self, RunArgs, ServerCommand};
use crate::context::Context;
use crate::duration::Seconds;
use crate::failure::{Exit, Failure};
use crate::installation::{DaemonPaths, Installation};
use crate::join_token;
use crate::output::{print_error, print_note};
use crate::service::{DaemonRole, RunMode, SetupArgs, StartingDaemon, print_start_instructions};

/// Set up a server on this machine, to create a new cluster or join an existing one.
#[derive(Debug, Args)]
#[command(after_help = "\
In a terminal, the command asks for what is missing. It writes the configuration, starts the server (with systemd where
that runs), and prints the lines that add further servers and agents. Running it again changes nothing, and prints new
lines for those that are missing.

Examples:
  mintmark init
  mintmark init --trust-domain example.org --address ca1.example.org
  mintmark init --trust-domain example.org --address 127.0.0.1 --dir ./server-1
  mintmark init --join ca1.example.org:8081 --trust-domain example.org --pin 5f0c… --token-file -")]
pub struct InitArgs {
    /// Trust domain name, such as example.org.
    #[arg(long, value_name = "NAME")]
    trust_domain: Option<String>,
    /// Host name or IP address at which other machines reach this server. The port defaults to 8081.
    #[arg(long, value_name = "HOST[:PORT]")]
    address: Option<String>,
    /// Address at which other servers reach this server. The port defaults to the one after that of --address.
    #[arg(long, value_name = "HOST[:PORT]")]
    peer_address: Option<String>,
    /// Display name of the server (default: the host name).
    #[arg(long)]
    name: Option<String>,
    /// Join the cluster of this server instead of creating one. `mintmark token server` prints the full command.
    #[arg(long, value_name = "HOST:PORT", requires_all = ["pin", "trust_domain"])]
    join: Option<String>,
    /// Read the join token from a file, or - for standard input.
    #[arg(long, value_name = "FILE", requires = "join", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Join token, for scripts. It is visible to other local users while the command runs.
    #[arg(long, requires = "join")]
    token: Option<String>,
    /// Hash of the trust domain key, used to authenticate the cluster.
    #[arg(long, requires = "join")]
    pin: Option<String>,
    /// Planned number of servers. A join command is printed for each missing server.
    #[arg(long, default_value_t = 3, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(1..=9))]
    servers: u8,
    /// Name of a node to print an agent join command for. Can be repeated.
    #[arg(long = "agent", value_name = "NAME", default_value = "agent-1")]
    agents: Vec<String>,
    /// TTL of the join tokens in the printed commands.
    #[arg(long, default_value = "1h", value_name = "DURATION")]
    token_ttl: Seconds,
    #[command(flatten)]
    setup: SetupArgs,
}

/// Runs `mintmark init` and returns the exit code.
pub async fn run(args: InitArgs, context: &Context) -> Result<u8, Failure> {
    args.setup.check_root_privileges()?;
    let manner = args.setup.run_mode();
    let installation = Installation::new(args.setup.dir.as_deref());
    let places = installation.server_paths();
    let is_there = context.host.disk.exists(&places.config).unwrap_or(false);
    let token = token(&args, !is_there, context)?;
    if is_there {
        let stays = match answers::reconcile_existing_config(&args, &places, context)? {
            true => "only whom the server joins has changed in it",
            false => "stays as it is",
        };
        let file = places.config.display();
        print_note(&format!("{file} is there already: {stays}"));
    } else {
        let answers = InitAnswers::collect(&args, context).await?;
        server_config_file::write_server_config(&answers, &places, manner, context)?;
    }
    // The token can be replaced until the server has joined, and is not read after that.
    if let Some(token) = token {
        context.write_secret(&places.state_dir, &places.join_token_file(), &token)?;
    }
    let report = InitReport {
        args: &args,
        installation: &installation,
        context,
    };
    match manner {
        RunMode::WriteFilesOnly => {
            print_start_instructions(DaemonRole::Server, &places.config, context).map(|()| 0)
        }
        RunMode::Foreground => in_foreground(&report, &places).await,
        RunMode::Systemd | RunMode::Background => {
            let mut service =
                StartingDaemon::start(DaemonRole::Server, manner, &places, context).await?;
            service.wait_until_ready(args.setup.wait).await?;
            report.print_ready(service.pid()).await.map(|()| 0)
        }
    }
}

/// Reads the join token. It is optional if a configuration exists, since the server may already have joined.
fn token(args: &InitArgs, is_new: bool, context: &Context) -> Result<Option<String>, Failure> {
    if args.token.is_some() {
        print_note(
            "warning: other users of this machine can read --token while the command runs, and a server that joins with it gets \
             all keys of the cluster: use --token-file instead",
        );
    }
    let is_needed = is_new && args.join.is_some();
    join_token::read_join_token(
        args.token.as_ref(),
        args.token_file.as_deref(),
        is_needed,
        context,
    )
}

async fn in_foreground(report: &InitReport<'_>, paths: &DaemonPaths) -> Result<u8, Failure> {
    let context = report.context;
    let socket = &paths.admin_socket;
    if context.host.network.connect_unix(socket).await.is_ok() {
        let what = format!("the server runs already, at {}", socket.display());
        return Err(Failure::new("MM-3514", Exit::Conflict, what)
            .with_next_step("stop it first, or omit --foreground"));
    }
    let run = ServerCommand::Run(RunArgs::new(paths.config.clone()));
    let mut serving = Box::pin(daemon::run(run, context));
    let telling = async {
        let manner = RunMode::Foreground;
        let mut service = StartingDaemon::start(DaemonRole::Server, manner, paths, context).await?;
        service.wait_until_ready(report.args.setup.wait).await?;
        report.print_ready(None).await
    };
    tokio::select! {
        ended = &mut serving => return ended,
        told = Box::pin(telling) => if let Err(failure) = told {
            print_error(&failure.to_string());
        }
    }
    serving.await
}
