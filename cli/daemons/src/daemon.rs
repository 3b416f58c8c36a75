//! `mintmark server run` and `mintmark agent run`: run a daemon in the foreground.
//!
//! Exit codes follow sysexits, because service managers interpret them.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::{DaemonRole, is_systemd_service};
use mintmark_client::LocalBoxFuture;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_proto::code;
use mintmark_runtime::daemon::{ParentProcess, log_format_from_file};
use mintmark_runtime::disk::{Disk, STALL_TIMEOUT};
use mintmark_runtime::telemetry::LogFormat;

use crate::daemon_state::DaemonState;
use crate::root_certificate::{self, RootCertificateArgs};

/// Subcommands of `mintmark server`.
#[derive(Debug, Subcommand)]
pub enum ServerCommand {
    /// Run a CA server in the foreground.
    #[command(after_help = "Example:\n  mintmark server run --config /etc/mintmark/server.toml")]
    Run(RunArgs),
    /// Create the root certificate for a key in a KMS or HSM, or a CSR for that key.
    #[command(after_help = "\
Run this once, on one server. It signs with the key configured in `upstream.key_service`, and writes the result to the
`certificate` path in that table. See `mintmark help guides/root-in-hsm`.

Examples:
  mintmark server root-certificate --config /etc/mintmark/server.toml
  mintmark server root-certificate --config /etc/mintmark/server.toml --csr root.csr")]
    RootCertificate(RootCertificateArgs),
}

/// Arguments for running a daemon.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// Configuration file, in TOML or YAML.
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Exit when standard input closes, which happens when the parent process exits.
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
}

impl RunArgs {
    pub fn new(config: PathBuf) -> Self {
        Self {
            config,
            exit_with_parent: false,
        }
    }

    fn parent(&self) -> Result<Option<ParentProcess>, Failure> {
        if !self.exit_with_parent {
            return Ok(None);
        }
        let problem = "standard input is not a pipe from the parent process";
        let parent = ParentProcess::from_stdin();
        parent
            .map(Some)
            .map_err(|error| Failure::new(code::STDIN_NOT_PIPE, problem).with_cause(&error))
    }

    /// Prints a fatal error in the daemon's log format. If root has run another user's daemon, for example to see its
    /// output, that user gets its files back.
    async fn finish(self, role: DaemonRole, error: Option<&impl Error>, context: &Context) {
        let failure = error.map(|error| Failure::from_daemon_error(code::DAEMON_FAILED, error));
        let host = context.host.clone();
        let work = move || {
            let disk = &*host.disk;
            if let Some(failure) =
                failure.map(|one| with_setup_advice(one, role, &self.config, disk))
            {
                match log_format_from_file(disk, &self.config) {
                    LogFormat::Text => print_note(&failure.to_string()),
                    LogFormat::Json => print_note(&failure.log_line(host.clock.now())),
                }
            }
            if nix::unistd::geteuid().is_root()
                && let Some(state) = DaemonState::locate(role, &self.config, &host)
            {
                state.restore_owner(disk);
            }
        };
        // A blocked standard error or configuration file must not keep the service manager from restarting the daemon.
        let _ = tokio::time::timeout(STALL_TIMEOUT, context.host.disk.run(work)).await;
    }
}

/// Replaces the advice to correct a unit's configuration if the file is missing or inaccessible.
fn with_setup_advice(
    failure: Failure,
    role: DaemonRole,
    config: &Path,
    disk: &dyn Disk,
) -> Failure {
    if !is_systemd_service(config) {
        return failure;
    }
    let next = match (disk.open_read(config).err().map(|error| error.kind()), role) {
        (Some(io::ErrorKind::NotFound), DaemonRole::Server) => {
            "set up the server with `mintmark init`"
        }
        (Some(io::ErrorKind::NotFound), DaemonRole::Agent) => {
            "run `mintmark token create` on a server, then run the command that it prints on this node"
        }
        (Some(io::ErrorKind::PermissionDenied), _) => {
            "run `mintmark doctor` as root, and apply its fix"
        }
        _ => return failure,
    };
    failure.with_next_step(next)
}

/// Runs `mintmark server …` and returns the exit code.
pub fn run(command: ServerCommand, context: &Context) -> LocalBoxFuture<'_, Result<u8, Failure>> {
    Box::pin(async move {
        let args = match command {
            ServerCommand::Run(args) => args,
            ServerCommand::RootCertificate(args) => {
                return root_certificate::run(&args, context).await.map(|()| 0);
            }
        };
        let (path, parent) = (args.config.clone(), args.parent()?);
        let ended = ca_server::run_with_config_file(context.host.clone(), path, parent).await;
        args.finish(DaemonRole::Server, ended.as_ref().err(), context)
            .await;
        Ok(ended.err().map_or(0, |error| error.exit_code()))
    })
}

/// Runs `mintmark agent run` and returns the exit code.
pub async fn run_agent(args: RunArgs, context: &Context) -> Result<u8, Failure> {
    let (path, parent) = (args.config.clone(), args.parent()?);
    let ended = node_agent::run_with_config_file(context.host.clone(), path, parent).await;
    args.finish(DaemonRole::Agent, ended.as_ref().err(), context)
        .await;
    Ok(ended.err().map_or(0, |error| error.exit_code()))
}
