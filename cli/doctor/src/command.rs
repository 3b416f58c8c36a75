//! The arguments of `mintmark doctor`, and its implementation for builds that do not include the daemons.

use std::path::{Path, PathBuf};

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_client::remote::RemoteCluster;

use crate::checks::check_cluster;
use crate::finding::{Finding, Severity, report_findings};

/// Arguments of `mintmark doctor`.
#[derive(Debug, Args)]
#[command(after_help = "\
The command checks the local server and agent, and reports other servers and agents that are down, slow, sealed, low on
disk space or affected by clock skew. It commits an empty write to test the quorum. Each finding names the affected
machine and the command that fixes it.

The exit code is 8 when a finding is at least as severe as --fail-on.

Examples:
  mintmark doctor
  mintmark doctor --fail-on warning -o json
  mintmark doctor --config ./server.toml")]
pub struct DoctorArgs {
    /// Server or agent configuration file in a non-default location. Can be repeated.
    #[arg(long, value_name = "FILE")]
    pub config: Vec<PathBuf>,
    /// Minimum severity that makes the command fail.
    #[arg(long, value_enum, default_value = "critical", value_name = "SEVERITY")]
    pub fail_on: Severity,
}

/// Runs the checks that work over the API, and reports that the others were skipped.
pub async fn run(args: DoctorArgs, context: &Context) -> Result<(), Failure> {
    let mut findings = check_selected_cluster(context).await?;
    findings.push(skipped_local_checks(&args.config));
    report_findings(findings, args.fail_on, context)
}

/// Checks the cluster selected by the connection flags, without access to its configuration files.
pub async fn check_selected_cluster(context: &Context) -> Result<Vec<Finding>, Failure> {
    let is_remote = RemoteCluster::from_args_or_context(&context.args, &context.host)?.is_some();
    let channel = context.args.connect_server(&context.host).await?;
    let key = "put the key in the location set by `kek` in the server's configuration. If you have edited `kek` since \
        the server started, restart it";
    let local = (!is_remote).then_some((Path::new("FILE"), key));
    Ok(check_cluster(channel, local, context).await)
}

/// The finding is critical if files passed with `--config` were skipped, so that scripts do not assume that they are
/// valid.
fn skipped_local_checks(configs: &[PathBuf]) -> Finding {
    let (severity, what) = match configs.first() {
        Some(file) => (
            Severity::Critical,
            format!("{} was not checked", file.display()),
        ),
        None => (
            Severity::Info,
            "configuration files, key permissions, disks and local agents were not checked"
                .to_owned(),
        ),
    };
    Finding::new("local-checks", severity, what)
        .about("this machine")
        .with_reason("this build includes neither the server nor the agent")
        .fix("run `mintmark doctor` on each server and node")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_checks_fail_the_command_only_if_a_file_was_named() {
        assert_eq!(skipped_local_checks(&[]).severity, Severity::Info);
        let named = skipped_local_checks(&["server.toml".into()]);
        assert_eq!(named.severity, Severity::Critical);
        assert!(named.what.contains("server.toml"), "{named:?}");
    }
}
