//! The command line: every command, its flags and its examples. Nothing is done here.

use clap::{Arg, Args, CommandFactory as _, Parser, Subcommand};

use crate::command;
use crate::connect::ConnectArgs;
use crate::output::OutputFormat;

/// Short-lived SPIFFE identities for programs, and a log of who got which.
#[derive(Debug, Parser)]
#[command(
    name = "mintmark",
    version,
    propagate_version = true,
    arg_required_else_help = true,
    after_help = "\
Examples:
  mintmark dev                                     try a cluster; Ctrl-C ends it
  mintmark dev --exec -- ./run-tests.sh            run a command with an identity
  mintmark init                                    set up the first server of a real cluster
  mintmark entry create --parent-id spiffe://example.org/node/a \\
      --spiffe-id spiffe://example.org/web --selector unix:user:www-data
  mintmark x509 fetch --write /run/web/tls         write certificate, key and bundle
  mintmark export --dir /etc/nginx/tls --reload nginx
                                                   keep the certificate of a server current
  mintmark explain --pid 4711                      why this process has an identity or not
  mintmark audit verify                            verify the whole audit log
  mintmark doctor                                  find out what is wrong or not yet safe
  mintmark ui                                      find answers in the browser

Exit codes:
  0 done   1 failed   2 wrong usage or input   3 not found   4 denied   5 no answer, no quorum
  6 conflict   7 timed out, outcome unknown   8 a check found a problem

Every error has a code. `mintmark help MM-1203` explains it."
)]
pub struct Cli {
    /// Flags that every command takes.
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
}

/// Where the help of a command says that it takes more flags than it lists.
const GLOBAL_FLAGS: &str = "Every command also takes -o and the other flags of `mintmark --help`.";

/// The command line. Every command takes the global flags, but only `mintmark --help` lists them: elsewhere they would
/// bury the command's own.
pub fn command() -> clap::Command {
    let command = Cli::command();
    let global = command.get_arguments().filter(|one| one.is_global_set());
    let global: Vec<Arg> = global.map(|one| one.clone().hide(true)).collect();
    command.mut_subcommands(|inner| with_hidden(inner, &global))
}

fn with_hidden(command: clap::Command, global: &[Arg]) -> clap::Command {
    let own = command.get_after_help().map(ToString::to_string);
    let examples = own.map(|help| format!("{}\n\n", with_whole_paragraphs(&help)));
    let help = examples.unwrap_or_default() + GLOBAL_FLAGS;
    let ids: Vec<clap::Id> = command
        .get_arguments()
        .map(|own| own.get_id().clone())
        .collect();
    // A command may have a flag of its own in the place of a global one.
    let others = global.iter().filter(|one| !ids.contains(one.get_id()));
    let command = command.args(others.cloned()).after_help(help);
    command.mut_subcommands(|inner| with_hidden(inner, global))
}

/// Help with each paragraph in one line: clap breaks it for the terminal, where the breaks of the source would be in the way.
fn with_whole_paragraphs(help: &str) -> String {
    let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ');
    let mut text = String::new();
    let mut last = "";
    for line in help.lines() {
        text.push_str(match is_prose(last) && is_prose(line) {
            true => " ",
            false if text.is_empty() => "",
            false => "\n",
        });
        text.push_str(line);
        last = line;
    }
    text
}

/// Flags of every command.
#[derive(Debug, Clone, Args)]
pub struct GlobalArgs {
    /// Format of the output.
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        help_heading = "Output"
    )]
    pub output: OutputFormat,
    /// Whether `html` was given: only reports have it.
    #[arg(skip)]
    pub html: bool,
    /// Print tables without their titles.
    #[arg(long, global = true, help_heading = "Output")]
    pub no_headers: bool,
    /// When to use colour. NO_COLOR turns it off.
    #[arg(
        long,
        global = true,
        value_enum,
        default_value_t,
        help_heading = "Output"
    )]
    pub color: Color,
    /// How the daemons are found.
    #[command(flatten)]
    pub args: ConnectArgs,
}

/// When to use colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Color {
    /// Only on a terminal.
    #[default]
    Auto,
    /// Even if the output goes to a file or a pipe.
    Always,
    /// Not even on a terminal.
    Never,
}

/// All commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Set up a server on this machine: the first of a new cluster, or one that joins.
    Init(command::init::InitArgs),
    /// Run a cluster and an agent on this machine, for development and tests.
    Dev(command::dev::DevArgs),
    /// Run a ca-server.
    #[command(subcommand)]
    Server(command::daemon::ServerCommand),
    /// Run a node agent; list, ban and evict agents.
    #[command(subcommand)]
    Agent(command::agent::AgentCommand),
    /// Register workloads.
    #[command(subcommand)]
    Entry(command::entry::EntryCommand),
    /// Make tokens that let nodes and servers join.
    #[command(subcommand)]
    Token(command::token::TokenCommand),
    /// Show the trust bundle.
    #[command(subcommand)]
    Bundle(command::bundle::BundleCommand),
    /// Fetch, mint, inspect and verify X.509-SVIDs.
    #[command(subcommand)]
    X509(command::x509::X509Command),
    /// Keep certificate files up to date for programs such as nginx, and notify them.
    Export(command::export::ExportArgs),
    /// Fetch, mint and validate JWT-SVIDs.
    #[command(subcommand)]
    Jwt(command::jwt::JwtCommand),
    /// Show how services outside are told to trust this cluster's identities.
    #[command(subcommand)]
    Oidc(command::oidc::OidcCommand),
    /// Run a command with an identity where no agent runs, such as in a CI job.
    Exchange(command::exchange::ExchangeArgs),
    /// Run a command with secrets: passwords and keys that the cluster, OpenBao or Vault keeps.
    Run(command::run::RunArgs),
    /// Store secrets for workloads, and choose who gets which.
    #[command(subcommand)]
    Secret(command::secret::SecretCommand),
    /// Choose whose tokens can be exchanged for identities.
    #[command(subcommand)]
    Issuer(command::issuer::IssuerCommand),
    /// Let programs act for you at other services.
    #[command(subcommand)]
    Delegation(command::delegation::DelegationCommand),
    /// Show the signing authorities, and withdraw one whose key may have leaked.
    #[command(subcommand)]
    Authority(command::authority::AuthorityCommand),
    /// Show the cluster's servers, and remove one.
    #[command(subcommand)]
    Cluster(command::cluster::ClusterCommand),
    /// Copy the whole cluster into an encrypted file, and start again from one.
    #[command(subcommand)]
    Backup(command::backup::BackupCommand),
    /// Let workloads of this trust domain and of others trust each other.
    #[command(subcommand)]
    Federation(command::federation::FederationCommand),
    /// Take over entries and trust from a SPIRE server.
    #[command(subcommand)]
    Import(command::import::ImportCommand),
    /// Turn on roles for people and tools.
    #[command(subcommand)]
    Governance(command::governance::GovernanceCommand),
    /// Give roles to operators, and take them back.
    #[command(subcommand)]
    Grant(command::grant::GrantCommand),
    /// Review who has which role.
    #[command(subcommand)]
    Access(command::access::AccessCommand),
    /// List operators who signed in, and suspend one.
    #[command(subcommand)]
    Operator(command::operator::OperatorCommand),
    /// Approve critical actions that others ask for.
    #[command(subcommand)]
    Request(command::request::RequestCommand),
    /// Approve with a security key, a phone or a computer, and withdraw one that was lost.
    #[command(subcommand)]
    Authenticator(command::authenticator::AuthenticatorCommand),
    /// Refuse actions by rules of your own, or have others approve them.
    #[command(subcommand)]
    Policy(command::policy::PolicyCommand),
    /// Read and verify the audit log.
    #[command(subcommand)]
    Audit(command::audit::AuditCommand),
    /// Show auditors which controls are in place, with proofs.
    #[command(subcommand)]
    Report(command::report::ReportCommand),
    /// Keep the deadlines, the notes and the evidence of an incident.
    #[command(subcommand)]
    Incident(command::incident::IncidentCommand),
    /// Run a witness for the audit logs of others: it confirms that they only grow.
    #[command(subcommand)]
    Witness(command::witness::WitnessCommand),
    /// Explain which identities a process or user gets, who gets an identity, and why.
    Explain(command::explain::ExplainArgs),
    /// Find out what is wrong, or not yet safe, with this machine's server and agent, and with the cluster.
    Doctor(command::doctor::DoctorArgs),
    /// List what expires next, and what follows.
    Expiring(command::expiring::ExpiringArgs),
    /// Open a page in the browser that says what expires, who has which identity, and who changed what.
    Ui(command::ui::UiArgs),
    /// Check a configuration file.
    #[command(subcommand)]
    Config(command::config::ConfigCommand),
    /// Sign in to a cluster elsewhere, to administer it.
    Login(command::login::LoginArgs),
    /// End the session that `mintmark login` began.
    Logout,
    /// Show who you are to the cluster, and what you may do.
    Whoami,
    /// Create and revoke API keys, with which tools sign in.
    #[command(subcommand)]
    Key(command::key::KeyCommand),
    /// Name clusters, and choose the one that commands go to.
    #[command(subcommand)]
    Context(command::context::ContextCommand),
    /// Connect standard input and output to a daemon's private socket, for `kubectl mintmark`.
    #[command(hide = true)]
    Relay(command::relay::RelayArgs),
    /// Print the version and what this binary was built with.
    Version,
    /// Print a script for shell completion.
    Completions(command::completions::CompletionsArgs),
    /// Write the man pages.
    Man(command::man::ManArgs),
}

pub mod hints;
#[cfg(test)]
mod mentions;
#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn every_command_takes_the_global_flags_and_only_the_first_page_lists_them() {
        let mut command = command();
        let line = [
            "mintmark",
            "entry",
            "list",
            "--mintmark-dir",
            "x",
            "-o",
            "json",
        ];
        let matches = command.try_get_matches_from_mut(line).unwrap();
        let cli = Cli::from_arg_matches(&matches).unwrap();
        assert_eq!(cli.global.output, OutputFormat::Json);
        assert_eq!(cli.global.args.directory, Some("x".into()));

        command.build();
        assert!(
            command
                .render_long_help()
                .to_string()
                .contains("--mintmark-dir")
        );
        let entry = command.find_subcommand_mut("entry").unwrap();
        let create = entry.find_subcommand_mut("create").unwrap();
        let page = create.render_long_help().to_string();
        assert!(page.contains("--selector") && page.contains(GLOBAL_FLAGS));
        assert!(!page.contains("--mintmark-dir"), "{page}");
    }

    #[test]
    fn the_usage_in_an_error_has_no_flag_that_is_set_for_all_commands() {
        // As `MINTMARK_DIR` sets it.
        let line = ["mintmark", "explain", "--mintmark-dir", "x"];
        let refused = command()
            .try_get_matches_from(line)
            .unwrap_err()
            .to_string();
        assert!(refused.contains("Usage: mintmark explain"), "{refused}");
        assert!(!refused.contains("--mintmark-dir"), "{refused}");
    }

    #[test]
    fn a_terminal_gets_paragraphs_without_the_breaks_of_the_source() {
        let help = "It looks\nat all.\n\nExamples:\n  a\n  b\nThe end\nis here.";
        let whole = "It looks at all.\n\nExamples:\n  a\n  b\nThe end is here.";
        assert_eq!(with_whole_paragraphs(help), whole);
    }
}
