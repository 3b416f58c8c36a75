//! The implementation of the `mintmark` binary.
//!
//! [`main`] converts a command's result into output and an exit code. Each command is implemented in `command/` or in
//! one of the crates under `cli/`. Without the `daemons` feature, only the client is built.
//!
//! This crate is a library so that Cargo can compile it in parallel with the server crates. A binary crate would have
//! to wait for them.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod args;
mod command;
mod kubectl;
mod manual;
#[cfg(any(test, not(feature = "daemons")))]
mod without_daemons;

use std::any::TypeId;
use std::ffi::OsString;
use std::pin::Pin;
use std::process::ExitCode;
use std::time::Duration;

use args::{Cli, Color, Command};
use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _, Parser as _};
use command::context::ContextCommand;
use command::report::ReportCommand;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::{Output, OutputFormat, print_error};
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_styled_note;
#[cfg(feature = "daemons")]
use mintmark_daemon_commands as daemons;
use mintmark_proto::code::{self, Code};
use mintmark_runtime::disk::BLOCKING_THREADS_MAX;
use mintmark_runtime::host::Host;
use mintmark_runtime::telemetry::flush_log;
use mintmark_svid_files as svid_files;
use tokio::runtime::Builder;

const WORKER_THREADS_MAX: usize = 2;

/// Parses the command line. Directory flags override socket variables, which may refer to another cluster. A selected
/// local cluster overrides a remote cluster that is set only in the environment.
fn parse(line: &[OsString]) -> Result<Cli, clap::Error> {
    let mut command = with_lenient_variables(args::command_for(line));
    let matches = command.try_get_matches_from_mut(line);
    let matches = matches.map_err(|mut error| {
        args::hints::add_suggestions(&mut error, line);
        error
    })?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    let is_from = |argument, source| matches.value_source(argument) == Some(source);
    if is_from("directory", ValueSource::CommandLine) {
        let connect = &mut cli.global.args;
        let is_inherited = |argument| is_from(argument, ValueSource::EnvVariable);
        connect
            .server_socket
            .take_if(|_| is_inherited("server_socket"));
        connect
            .agent_socket
            .take_if(|_| is_inherited("agent_socket"));
        connect
            .workload_socket
            .take_if(|_| is_inherited("workload_socket"));
    }
    let mut formats = matches.get_raw("output").into_iter().flatten();
    if let Some(format) = formats.find(|format| *format == "html" || *format == "cyclonedx") {
        let is_written =
            |report: &ReportCommand| format.to_str().is_some_and(|it| report.supports_format(it));
        if !matches!(&cli.command, Command::Report(report) if is_written(report)) {
            let what = "html output is supported only by reports such as `mintmark report soc2`, and cyclonedx \
                 only by `mintmark report crypto`";
            return Err(command.error(ErrorKind::InvalidValue, what));
        }
        cli.global.html = format == "html";
    }
    let is_asked_for = |argument| is_from(argument, ValueSource::CommandLine);
    #[cfg(feature = "daemons")]
    if matches!(cli.command, Command::Dev(_)) && is_asked_for("server") {
        let what = "`mintmark dev` does not connect to a server; --servers sets how many it starts";
        return Err(command.error(ErrorKind::UnknownArgument, what));
    }
    let connect = &mut cli.global.args;
    connect.is_identity_from_flag = is_asked_for("identity");
    // Variables select the target of a command. They must not be saved as if they were the fields to update.
    if matches!(cli.command, Command::Context(ContextCommand::Update { .. })) {
        connect.identity.take_if(|_| !is_asked_for("identity"));
        connect.servers.retain(|_| is_asked_for("server"));
    }
    if connect.targets_local_cluster() && !is_asked_for("server") && !is_asked_for("context") {
        connect.servers.clear();
        connect.context = None;
    }
    Ok(cli)
}

/// Prevents inherited variables from breaking commands that do not use them. Empty variables are treated as unset, and
/// non-UTF-8 values are rejected only when they are used.
#[expect(
    clippy::disallowed_methods,
    reason = "the command line reads its environment here"
)]
fn with_lenient_variables(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| {
        let is_text = arg.get_value_parser().type_id() == TypeId::of::<String>();
        match arg.get_env().and_then(std::env::var_os) {
            Some(value) if value.is_empty() => arg.env(None),
            Some(value) if is_text && value.to_str().is_none() => {
                let lossy = |value: OsString| value.to_string_lossy().into_owned();
                arg.value_parser(OsStringValueParser::new().map(lossy))
            }
            _ => arg,
        }
    });
    command.mut_subcommands(with_lenient_variables)
}

/// Handles `mintmark help MM-1234`, which explains an error code offline, and the pages of the manual.
fn requested_help_topic() -> Option<String> {
    let words: Vec<_> = std::env::args_os().skip(1).collect();
    match words.as_slice() {
        [help, topic] if help == "help" => {
            let topic = topic.to_str()?;
            match Code::parse(&topic.to_ascii_uppercase()).and_then(Code::definition) {
                Some(row) => Some(format!(
                    "{}: {}\nnext: {}",
                    row.code,
                    row.describe(),
                    row.advice
                )),
                None => manual::find_page(topic),
            }
        }
        _ => None,
    }
}

/// Runs the command specified on the command line.
#[must_use]
pub fn main() -> ExitCode {
    let is_plugin = kubectl::is_plugin(std::env::args_os().next().as_deref());
    #[cfg(feature = "daemons")]
    if !is_plugin {
        let arguments: Vec<_> = std::env::args_os().skip(1).collect();
        if let Some(args) = daemons::agent_startup::parse(&arguments) {
            return execute_on(small_runtime(), daemons::agent_startup::run(args));
        }
    }
    parse_and_execute(is_plugin)
}

/// Only the server can use a thread for each core. On a large node, the others would waste memory, and exceed the task
/// limit of a container.
fn small_runtime() -> Builder {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut runtime = Builder::new_multi_thread();
    runtime.worker_threads(cores.min(WORKER_THREADS_MAX));
    runtime
}

// Inlining this function would make the agent touch its large stack frame too.
#[inline(never)]
fn parse_and_execute(is_plugin: bool) -> ExitCode {
    if let Some(text) = requested_help_topic() {
        return match Output::new(OutputFormat::Table).print_raw(&text) {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => ExitCode::from(failure.exit() as u8),
        };
    }
    if is_plugin {
        return match kubectl::PluginCli::try_parse() {
            Ok(cli) => execute(small_runtime(), cli.options.color, kubectl::run(cli)),
            Err(error) => report_usage(&error),
        };
    }
    match parse(&std::env::args_os().collect::<Vec<_>>()) {
        Ok(cli) if std::process::id() == 1 && needs_init(&cli.command) => {
            let disk = Host::os().disk;
            execute_on(
                Builder::new_current_thread(),
                svid_files::child::supervise_self(&*disk),
            )
        }
        Ok(cli) => {
            let runtime = match cli.command {
                #[cfg(feature = "daemons")]
                Command::Server(_) => Builder::new_multi_thread(),
                _ => small_runtime(),
            };
            execute(runtime, cli.global.color, async {
                run(cli, Host::os()).await
            })
        }
        Err(error) => report_usage(&error),
    }
}

/// Returns true for commands that can run indefinitely in a sidecar, and rely on the default actions of signals.
fn needs_init(command: &Command) -> bool {
    matches!(
        command,
        Command::Export(_) | Command::X509(_) | Command::Jwt(_) | Command::Audit(_)
    )
}

/// Prints help or a usage error.
fn report_usage(error: &clap::Error) -> ExitCode {
    if error.use_stderr() && !is_help(error) {
        print_styled_note(&wrong_usage(error));
        return ExitCode::from(Exit::Usage as u8);
    }
    // Help and version requests are not errors, so let clap choose the output stream and exit code.
    let _ = error.print();
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(Exit::Usage as u8))
}

/// Runs a command to completion and reports its outcome.
fn execute(
    runtime: Builder,
    color: Color,
    command: impl Future<Output = Result<u8, Failure>>,
) -> ExitCode {
    match color {
        Color::Auto => {}
        Color::Always => anstream::ColorChoice::Always.write_global(),
        Color::Never => anstream::ColorChoice::Never.write_global(),
    }
    execute_on(runtime, command)
}

fn execute_on(
    mut runtime: Builder,
    command: impl Future<Output = Result<u8, Failure>>,
) -> ExitCode {
    let outcome = runtime
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .enable_all()
        .build()
        .map_err(|e| Failure::new(code::SETUP_FAILED, "cannot start").with_cause(&e))
        .and_then(|runtime| {
            let outcome = runtime.block_on(command);
            // Dropping the runtime would wait forever for a read from a hung network mount.
            runtime.shutdown_timeout(Duration::from_secs(10));
            flush_log();
            outcome
        });
    match outcome {
        Ok(code) => ExitCode::from(code),
        Err(failure) if failure.is_output_closed() => ExitCode::SUCCESS,
        Err(failure) => {
            print_error(&failure.to_string());
            ExitCode::from(failure.exit() as u8)
        }
    }
}

fn is_help(error: &clap::Error) -> bool {
    error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
}

/// Formats clap's usage error with our error code.
fn wrong_usage(error: &clap::Error) -> String {
    let text = error.render().ansi().to_string();
    let code = format!("error[{}]:", code::USAGE);
    text.replacen("error:", &code, 1).trim_end().to_owned()
}

/// Runs a command line on this host, and returns its exit status.
///
/// # Errors
/// Returns the failure that [`main`] would print.
pub fn run_on(
    host: Host,
    line: Vec<OsString>,
) -> Pin<Box<dyn Future<Output = Result<u8, Failure>>>> {
    Box::pin(async move {
        let cli = parse(&line).map_err(|error| Failure::new(code::USAGE, error.to_string()))?;
        run(cli, host).await
    })
}

async fn run(cli: Cli, host: Host) -> Result<u8, Failure> {
    let output = Output::new(cli.global.output)
        .with_headers(!cli.global.no_headers)
        .with_html(cli.global.html);
    let context = &Context::new(host, output, cli.global.args);
    match cli.command {
        #[cfg(feature = "daemons")]
        Command::Init(args) => return daemons::init::run(args, context).await,
        #[cfg(feature = "daemons")]
        Command::Dev(args) => return daemons::dev::run(args, context).await,
        #[cfg(feature = "daemons")]
        Command::Server(args) => return daemons::daemon::run(args, context).await,
        Command::Agent(args) => return command::agent::run(args, context).await,
        Command::Exchange(args) => return svid_files::exchange::run(args, context).await,
        Command::Run(args) => return svid_files::run::run(args, context).await,
        Command::Secret(args) => command::secret::run(args, context).await,
        Command::Entry(args) => command::entry::run(args, context).await,
        Command::Apply(args) => Box::pin(command::apply::apply(args, context)).await,
        Command::Diff(args) => Box::pin(command::apply::diff(args, context)).await,
        Command::Dump(args) => Box::pin(command::apply::dump::run(args, context)).await,
        Command::Token(args) => command::token::run(args, context).await,
        Command::Tpm(args) => Box::pin(command::tpm::run(args, context)).await,
        Command::Kubernetes(args) => Box::pin(command::kubernetes::run(args, context)).await,
        Command::Bundle(args) => command::bundle::run(args, context).await,
        Command::X509(args) => command::x509::run(args, context).await,
        Command::Export(args) => svid_files::export::run(args, context).await,
        Command::Jwt(args) => command::jwt::run(args, context).await,
        Command::Issuer(args) => command::issuer::run(args, context).await,
        Command::Delegation(args) => command::delegation::run(args, context).await,
        Command::Oidc(args) => command::oidc::run(args, context).await,
        Command::Authority(args) => command::authority::run(args, context).await,
        Command::Cluster(args) => command::cluster::run(args, context).await,
        #[cfg(feature = "daemons")]
        Command::Backup(args) => Box::pin(command::backup::run(args, context)).await,
        Command::Federation(args) => command::federation::run(args, context).await,
        Command::Import(args) => Box::pin(command::import::run(args, context)).await,
        Command::Governance(args) => command::governance::run(args, context).await,
        Command::Grant(args) => command::grant::run(args, context).await,
        Command::Operator(args) => command::operator::run(args, context).await,
        Command::Request(args) => Box::pin(command::request::run(args, context)).await,
        Command::Authenticator(args) => Box::pin(command::authenticator::run(args, context)).await,
        Command::Policy(args) => command::policy::run(args, context).await,
        Command::Access(args) => command::access::run(args, context).await,
        Command::Audit(args) => command::audit::run(args, context).await,
        Command::Report(args) => command::report::run(args, context).await,
        Command::Incident(args) => command::incident::run(args, context).await,
        Command::Witness(command) => command::witness::run(command, context).await,
        Command::Explain(args) => command::explain::run(args, context).await,
        #[cfg(feature = "daemons")]
        Command::Doctor(args) => daemons::doctor::run(args, context).await,
        #[cfg(not(feature = "daemons"))]
        Command::Doctor(args) => mintmark_doctor::command::run(args, context).await,
        #[cfg(not(feature = "daemons"))]
        Command::Unavailable(command) => Err(command.refuse()),
        Command::Expiring(args) => command::expiring::run(args, context).await,
        Command::Ui(args) => command::ui::run(args, context).await,
        #[cfg(feature = "daemons")]
        Command::Config(args) => daemons::config::run(args, context).await,
        Command::Login(args) => Box::pin(command::login::login(args, context)).await,
        Command::Logout => command::login::logout(context).await,
        Command::Whoami => command::login::whoami(context).await,
        Command::Key(args) => command::key::run(args, context).await,
        Command::Context(args) => command::context::run(args, context).await,
        Command::Relay(args) => command::relay::run(args, context).await,
        Command::Version => command::version::run(context),
        Command::Completions(args) => command::completions::run(&args, &Cli::command(), context),
        Command::Man(args) => command::man::run(&args, args::command(), context),
    }
    .map(|()| 0)
}
