//! Defines the command line: commands, flags and examples.

use clap::{Arg, Args, CommandFactory as _, Parser, Subcommand};
use mintmark_cli_common::output::OutputFormat;
use mintmark_client::connect::ConnectArgs;
#[cfg(feature = "daemons")]
use mintmark_daemon_commands as daemons;
use mintmark_svid_files as svid_files;

use crate::command;

/// A SPIFFE certificate authority that issues short-lived workload identities and keeps a verifiable audit log.
#[derive(Debug, Parser)]
#[command(
    name = "mintmark",
    version,
    propagate_version = true,
    arg_required_else_help = true,
    after_help = "\
Examples:
  mintmark dev                                     start a local cluster; Ctrl-C stops it
  mintmark dev --exec -- ./run-tests.sh            run a command with an identity
  mintmark init                                    set up the first production server
  mintmark token create                            add a node
  mintmark entry create --parent-id spiffe://example.org/node/a \\
      --spiffe-id spiffe://example.org/web --selector unix:user:www-data
  mintmark x509 fetch --write /run/web/tls         write the certificate, key and bundle
  mintmark export --dir /etc/nginx/tls --reload nginx
  mintmark explain --pid 4711                      find out why a process has no identity
  mintmark audit list --changes --latest 10        see who changed what

Exit codes:
  0 success   1 failure   2 invalid usage or input   3 not found   4 denied
  5 unreachable or no quorum   6 conflict   7 timed out, outcome unknown   8 a check found a problem
  126, 127 a wrapped command cannot be executed, or is not found

Add --help to any command for its flags and examples.
Look up an error code with `mintmark help CODE`, and list the runbooks with `mintmark help pages`."
)]
pub struct Cli {
    /// Flags accepted by every command.
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
}

/// Help footer that refers the user to the global flags.
const GLOBAL_FLAGS: &str = "For global options such as --output, see `mintmark --help`.";

/// Builds the command tree. Every command accepts the global flags, but they are listed only in `mintmark --help`, to
/// avoid cluttering each command's help.
pub fn command() -> clap::Command {
    command_with_help_for(&|_| true)
}

/// Like [`command`], but completes only the commands that `line` names. Copying the global flags into all others would
/// take longer than most commands run.
pub fn command_for(line: &[std::ffi::OsString]) -> clap::Command {
    command_with_help_for(&|command| {
        let mut names = command.get_all_aliases().chain([command.get_name()]);
        names.any(|name| line.iter().any(|word| word == name))
    })
}

fn command_with_help_for(is_needed: &dyn Fn(&clap::Command) -> bool) -> clap::Command {
    let command = Cli::command();
    let global = command.get_arguments().filter(|one| one.is_global_set());
    let global: Vec<Arg> = global.map(|one| one.clone().hide(true)).collect();
    groups::arrange(command.mut_subcommands(|inner| {
        if is_needed(&inner) {
            with_hidden(inner, &global)
        } else {
            inner
        }
    }))
}

fn with_hidden(command: clap::Command, global: &[Arg]) -> clap::Command {
    let own = command.get_after_help().map(ToString::to_string);
    let examples = own.map(|help| format!("{}\n\n", with_whole_paragraphs(&help)));
    let help = examples.unwrap_or_default() + GLOBAL_FLAGS;
    let ids: Vec<clap::Id> = command
        .get_arguments()
        .map(|own| own.get_id().clone())
        .collect();
    // A command may shadow a global flag with its own.
    let others = global.iter().filter(|one| !ids.contains(one.get_id()));
    let command = command.args(others.cloned()).after_help(help);
    command.mut_subcommands(|inner| verbs::verbs_first(with_hidden(inner, global)))
}

/// Joins each paragraph into one line, so that source line breaks do not interfere with clap's wrapping.
fn with_whole_paragraphs(help: &str) -> String {
    let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ');
    let mut text = String::new();
    let mut last = "";
    for line in help.lines() {
        if is_prose(last) && is_prose(line) {
            text.push(' ');
        } else if !text.is_empty() {
            text.push('\n');
        }
        text.push_str(line);
        last = line;
    }
    text
}

/// Flags accepted by every command.
#[derive(Debug, Clone, Args)]
pub struct GlobalArgs {
    /// Output format: table, wide (more columns), name (IDs only), json or yaml.
    // Letting clap list the possible values would switch the whole help page to the long layout.
    #[arg(
        hide_possible_values = true,
        value_name = "FORMAT",
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        help_heading = "Output"
    )]
    pub output: OutputFormat,
    /// Whether `html` was requested as the output format. Only reports support it.
    #[arg(skip)]
    pub html: bool,
    /// Omit table headers.
    #[arg(long, global = true, help_heading = "Output")]
    pub no_headers: bool,
    /// When to use colour: auto, always or never. Setting NO_COLOR disables it.
    #[arg(
        hide_possible_values = true,
        value_name = "WHEN",
        long,
        global = true,
        value_enum,
        default_value_t,
        help_heading = "Output"
    )]
    pub color: Color,
    /// Flags for connecting to the server and the agent.
    #[command(flatten)]
    pub args: ConnectArgs,
}

/// When to use colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Color {
    /// Use colour only on a terminal.
    #[default]
    Auto,
    /// Use colour even if the output is redirected to a file or a pipe.
    Always,
    /// Never use colour.
    Never,
}

/// Top-level commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Set up a server that creates or joins a cluster.
    #[cfg(feature = "daemons")]
    Init(daemons::init::InitArgs),
    /// Run a local cluster and agent for development and testing.
    #[cfg(feature = "daemons")]
    Dev(daemons::dev::DevArgs),
    /// Run a CA server.
    #[command(subcommand)]
    #[cfg(feature = "daemons")]
    Server(daemons::daemon::ServerCommand),
    /// Set up, list, ban and delete node agents.
    #[command(subcommand)]
    Agent(command::agent::AgentCommand),
    /// Register workloads and manage their entries.
    #[command(subcommand)]
    Entry(command::entry::EntryCommand),
    /// Apply configuration from YAML files to the cluster.
    Apply(command::apply::ApplyArgs),
    /// Show differences between YAML files and the cluster.
    Diff(command::apply::DiffArgs),
    /// Print the cluster's configuration as YAML.
    Dump(command::apply::dump::DumpArgs),
    /// Create join tokens to add a node or a server.
    #[command(subcommand)]
    Token(command::token::TokenCommand),
    /// Enrol nodes by their TPM, so that they join without a token.
    #[command(subcommand)]
    Tpm(command::tpm::TpmCommand),
    /// Connect Kubernetes clusters.
    #[command(subcommand)]
    Kubernetes(command::kubernetes::KubernetesCommand),
    /// Print the trust bundle, which contains the CA certificates.
    #[command(subcommand)]
    Bundle(command::bundle::BundleCommand),
    /// Fetch, mint, inspect and verify certificates (X.509-SVIDs).
    #[command(subcommand)]
    X509(command::x509::X509Command),
    /// Keep certificate files up to date for nginx and other services.
    Export(svid_files::export::ExportArgs),
    /// Fetch, mint and validate JWT-SVIDs.
    #[command(subcommand)]
    Jwt(command::jwt::JwtCommand),
    /// Configure AWS, Vault and other services to trust JWT-SVIDs.
    #[command(subcommand)]
    Oidc(command::oidc::OidcCommand),
    /// Exchange a CI job's token for an SVID, without an agent.
    Exchange(svid_files::exchange::ExchangeArgs),
    /// Run a command with secrets from the cluster, OpenBao or Vault.
    Run(svid_files::run::RunArgs),
    /// Store secrets and control which workloads can read them.
    #[command(subcommand)]
    Secret(command::secret::SecretCommand),
    /// Trust token issuers such as GitHub Actions and GitLab CI.
    #[command(subcommand)]
    Issuer(command::issuer::IssuerCommand),
    /// Allow workloads to act on your behalf at other services.
    #[command(subcommand)]
    Delegation(command::delegation::DelegationCommand),
    /// List, rotate and revoke the CAs and JWT signing keys.
    #[command(subcommand)]
    Authority(command::authority::AuthorityCommand),
    /// Show cluster health, change settings and remove servers.
    #[command(subcommand)]
    Cluster(command::cluster::ClusterCommand),
    /// Create, verify and restore encrypted backups.
    #[command(subcommand)]
    #[cfg(feature = "daemons")]
    Backup(command::backup::BackupCommand),
    /// Manage federation with other trust domains.
    #[command(subcommand)]
    Federation(command::federation::FederationCommand),
    /// Import entries, authorities and federations from SPIRE.
    #[command(subcommand)]
    Import(command::import::ImportCommand),
    /// Enable role-based access control and configure approvals.
    #[command(subcommand)]
    Governance(command::governance::GovernanceCommand),
    /// Grant roles to users, groups and API keys.
    #[command(subcommand)]
    Grant(command::grant::GrantCommand),
    /// Review and confirm role grants.
    #[command(subcommand)]
    Access(command::access::AccessCommand),
    /// List, suspend and resume operators.
    #[command(subcommand)]
    Operator(command::operator::OperatorCommand),
    /// Review, approve and deny requests for critical actions.
    #[command(subcommand)]
    Request(command::request::RequestCommand),
    /// Register security keys and other authenticators for approvals.
    #[command(subcommand)]
    Authenticator(command::authenticator::AuthenticatorCommand),
    /// Deny actions or require approval with a Rego policy.
    #[command(subcommand)]
    Policy(command::policy::PolicyCommand),
    /// Search, export and verify the audit log.
    #[command(subcommand)]
    Audit(command::audit::AuditCommand),
    /// Generate and verify compliance reports for auditors.
    #[command(subcommand)]
    Report(command::report::ReportCommand),
    /// Track the deadlines, notes and evidence of security incidents.
    #[command(subcommand)]
    Incident(command::incident::IncidentCommand),
    /// Cosign other clusters' audit logs as an independent witness.
    #[command(subcommand)]
    Witness(command::witness::WitnessCommand),
    /// Explain why a workload does or does not get an identity.
    Explain(command::explain::ExplainArgs),
    /// Diagnose faults and insecure settings.
    Doctor(mintmark_doctor::command::DoctorArgs),
    /// List upcoming expirations and their impact.
    Expiring(command::expiring::ExpiringArgs),
    /// Open the web console.
    Ui(command::ui::UiArgs),
    /// Validate configuration files.
    #[command(subcommand)]
    #[cfg(feature = "daemons")]
    Config(daemons::config::ConfigCommand),
    /// Sign in to a remote cluster.
    Login(command::login::LoginArgs),
    /// End the session started by `mintmark login`.
    Logout,
    /// Show your identity and permissions in the cluster.
    Whoami,
    /// Manage API keys for automation.
    #[command(subcommand)]
    Key(command::key::KeyCommand),
    /// Manage named clusters and select the default one.
    #[command(subcommand)]
    Context(command::context::ContextCommand),
    /// Relay standard input and output to a daemon's admin socket, for `kubectl mintmark`.
    #[command(hide = true)]
    Relay(command::relay::RelayArgs),
    /// Print version and build information.
    Version,
    /// Generate a shell completion script.
    Completions(command::completions::CompletionsArgs),
    /// Generate man pages.
    Man(command::man::ManArgs),
    #[cfg(not(feature = "daemons"))]
    #[command(flatten)]
    Unavailable(crate::without_daemons::TopLevelCommand),
}

#[cfg(test)]
#[cfg(feature = "daemons")]
mod conventions;
mod groups;
pub mod hints;
#[cfg(test)]
#[cfg(feature = "daemons")]
mod mentions;
mod verbs;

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
    #[cfg(feature = "daemons")]
    fn the_agent_shortcut_agrees_with_the_parser() {
        for line in [
            "mintmark agent run --config a.toml",
            "mintmark agent run --exit-with-parent --config /a.toml",
        ] {
            let words: Vec<std::ffi::OsString> = line.split(' ').map(Into::into).collect();
            let cli = Cli::try_parse_from(&words).unwrap();
            let Command::Agent(command::agent::AgentCommand::Run(parsed)) = cli.command else {
                panic!("{line}");
            };
            let shortcut = daemons::agent_startup::parse(&words[1..]).unwrap();
            assert_eq!(format!("{shortcut:?}"), format!("{parsed:?}"));
        }
    }

    #[test]
    fn a_terminal_gets_paragraphs_without_the_breaks_of_the_source() {
        let help = "It looks\nat all.\n\nExamples:\n  a\n  b\nThe end\nis here.";
        let whole = "It looks at all.\n\nExamples:\n  a\n  b\nThe end is here.";
        assert_eq!(with_whole_paragraphs(help), whole);
    }
}
