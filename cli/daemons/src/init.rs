//! `mintmark init`: installs and starts a server, then prints the next steps.
//!
//! The command reuses an existing configuration and rejects settings that conflict with it, so it is safe to rerun
//! after a failure.

mod answers;
mod args;
mod existing_config;
mod machine_name;
mod report;
pub(crate) mod server_config_file;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_cli_common::join_token;
use mintmark_cli_common::output::print_error;
use mintmark_client::LocalBoxFuture;
use mintmark_client::failure::Failure;
use mintmark_client::installation::{DaemonPaths, Installation};
use mintmark_client::notice::print_note;
use mintmark_proto::code;

use self::answers::InitAnswers;
use self::report::InitReport;
use crate::daemon::{self, RunArgs, ServerCommand};
use crate::service::{RunMode, StartingDaemon, prepare_manual_start};

pub use self::args::InitArgs;

/// Runs `mintmark init` and returns the exit code.
pub fn run(args: InitArgs, context: &Context) -> LocalBoxFuture<'_, Result<u8, Failure>> {
    Box::pin(async move {
        args.setup.check_root_privileges()?;
        let run_mode = args.setup.run_mode();
        let installation = Installation::new(args.setup.dir.as_deref());
        let paths = installation.server_paths();
        let is_there = context.host.disk.exists(&paths.config).unwrap_or(false);
        let token = token(&args, !is_there, context)?;
        recreate_linked_state_dir(&paths.state_dir, context)?;
        if is_there {
            let stays = if existing_config::reconcile_existing_config(&args, &paths, context)? {
                "only its join target was updated"
            } else {
                "it is unchanged"
            };
            let file = paths.config.display();
            print_note(&format!("{file} already exists: {stays}"));
        } else {
            let answers = InitAnswers::collect(&args, context).await?;
            server_config_file::write_server_config(&answers, &paths, run_mode, context)?;
        }
        // The token can be replaced until the server has joined, and is not read after that.
        if let Some(token) = token {
            context.make_directory(&paths.state_dir, 0o700)?;
            context.write_secret(&paths.state_dir, &paths.join_token_file(), &token)?;
        }
        // A restore starts with --only-write.
        if run_mode != RunMode::WriteFilesOnly {
            existing_config::check_not_founded(&paths, context)?;
        }
        let report = InitReport {
            args: &args,
            installation: &installation,
            context,
        };
        match run_mode {
            RunMode::WriteFilesOnly => {
                prepare_manual_start(DaemonRole::Server, &paths.config, context).map(|()| 0)
            }
            RunMode::Foreground => in_foreground(&report, &paths).await,
            RunMode::Systemd | RunMode::Background => {
                let mut service =
                    StartingDaemon::start(DaemonRole::Server, run_mode, &paths, context).await?;
                service.wait_until_ready(args.setup.wait).await?;
                existing_config::mark_founded(&paths, context);
                report.print_ready(service.pid()).await.map(|()| 0)
            }
        }
    })
}

/// systemd links the state directory into `/var/lib/private`, and the link can outlive a lost disk.
fn recreate_linked_state_dir(link: &std::path::Path, context: &Context) -> Result<(), Failure> {
    let disk = &*context.host.disk;
    match (disk.exists(link), disk.link_target(link)) {
        (Ok(false), Ok(Some(target))) if target.starts_with("private") => {
            context.make_directory(&link.with_file_name("private"), 0o700)?;
            context.make_directory(&link.with_file_name(target), 0o700)
        }
        _ => Ok(()),
    }
}

/// Reads the join token. It is optional if a configuration exists, since the server may already have joined.
fn token(args: &InitArgs, is_new: bool, context: &Context) -> Result<Option<String>, Failure> {
    if args.token.is_some() {
        print_note(
            "warning: other users on this machine can read --token while the command runs, and a server that \
             joins with it receives all of the cluster's keys: use --token-file instead",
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
        let what = format!("the server is already running at {}", socket.display());
        return Err(Failure::new(code::ALREADY_CONFIGURED, what)
            .with_next_step("stop it first, or omit --foreground"));
    }
    let run = ServerCommand::Run(RunArgs::new(paths.config.clone()));
    let mut serving = Box::pin(daemon::run(run, context));
    let reporting = async {
        let run_mode = RunMode::Foreground;
        let mut service =
            StartingDaemon::start(DaemonRole::Server, run_mode, paths, context).await?;
        service.wait_until_ready(report.args.setup.wait).await?;
        existing_config::mark_founded(paths, context);
        report.print_ready(None).await
    };
    tokio::select! {
        ended = &mut serving => return ended,
        reported = Box::pin(reporting) => if let Err(failure) = reported {
            print_error(&failure.to_string());
        }
    }
    serving.await
}
