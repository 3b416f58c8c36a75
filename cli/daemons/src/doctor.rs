//! `mintmark doctor`: runs the checks in `checklist`, and prints each problem with its fix.
//!
//! It changes nothing, and reports anything that it could not check.

use std::path::{Path, PathBuf};

use clap::Args;

use super::config::daemon_kind;
use super::dev::existing_cluster::ExistingDevCluster;
use crate::checklist::{self, CLUSTER_SUBJECT, Finding, Severity, development};
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::installation::Installation;
use crate::output::OutputFormat;
use crate::remote::RemoteCluster;
use crate::service::DaemonRole;

/// Findings about one server whose text differs slightly each time, or by who reports them.
const MEASURED_FINDING_IDS: [&str; 6] = [
    "audit-log",
    "clock",
    "latency",
    "replication",
    "sync",
    "vault",
];

/// Where to look, and what counts as a failure.
#[derive(Debug, Args)]
#[command(after_help = "\
It looks at the server and the agent of this machine, and through the server at all others: which
are down, slow, sealed, out of room, or have a wrong clock. It commits an empty command to prove that
the cluster works. Each finding names its machine and the command that fixes it.
The exit code is 8 when a finding is at least as severe as --fail-on.

Examples:
  mintmark doctor
  mintmark doctor --fail-on warning -o json
  mintmark doctor --config ./server.toml")]
pub struct DoctorArgs {
    /// Configuration of a server or agent that is not in the usual place. Can be repeated.
    #[arg(long, value_name = "FILE")]
    config: Vec<PathBuf>,
    /// The least severity that makes the command fail.
    #[arg(long, value_enum, default_value = "critical", value_name = "SEVERITY")]
    fail_on: Severity,
}

/// Runs `mintmark doctor`.
pub async fn run(args: DoctorArgs, context: &Context) -> Result<(), Failure> {
    let mut findings = Vec::new();
    let is_elsewhere = RemoteCluster::from_args_or_context(&context.args, &context.host)?.is_some();
    let dev = dev_site(&args, context).filter(|_| !is_elsewhere);
    if let Some(dev) = &dev
        && dev.is_stopped(&context.host).await
    {
        return report_findings(
            vec![development::stopped_cluster_finding(dev)],
            args.fail_on,
            context,
        );
    }
    let mut configs = match is_elsewhere {
        // The local daemons do not belong to the remote cluster.
        true => Vec::new(),
        false => configs(context),
    };
    if !args.config.is_empty() {
        // The advice may be followed from another directory.
        let given = args.config.iter();
        let given = given.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()));
        let given = given.map(|path| Ok((daemon_kind(&path, None, context)?, path)));
        configs = given.collect::<Result<_, Failure>>()?;
    }
    for (role, path) in &configs {
        findings.extend(match role {
            DaemonRole::Server => checklist::check_server(path, context).await,
            DaemonRole::Agent => checklist::check_agent(path, context).await,
        });
    }
    if configs.is_empty() {
        // The server's configuration may be in a non-standard location.
        let channel = context.args.connect_server(&context.host).await?;
        let key = "put the key where `kek` in the server's configuration says";
        let place = (!is_elsewhere).then_some((Path::new("FILE"), key));
        findings.extend(checklist::check_cluster(channel, place, context).await);
    }
    if dev.is_some() {
        findings = development::collapse_production_findings(findings);
    }
    report_findings(findings, args.fail_on, context)
}

/// Prints the findings, most severe first, and fails if any reaches `fail_on`.
pub fn report_findings(
    findings: Vec<Finding>,
    fail_on: Severity,
    context: &Context,
) -> Result<(), Failure> {
    let findings = worst_first(findings);
    print_findings(&findings, context)?;
    let reached = findings.iter().filter(|one| one.severity >= fail_on);
    match reached.count() {
        0 => Ok(()),
        count => {
            let word = fail_on.name();
            let what = format!("{count} of {} findings reach `{word}`", findings.len());
            Err(Failure::new("MM-3520", Exit::Unhealthy, what))
        }
    }
}

/// Returns the development cluster that `mintmark dev` created in the given directory, if any.
fn dev_site(args: &DoctorArgs, context: &Context) -> Option<ExistingDevCluster> {
    let connect = &context.args;
    let directory = connect
        .directory
        .as_ref()
        .filter(|_| args.config.is_empty());
    let directory = directory.filter(|_| connect.installation(&context.host).is_none())?;
    ExistingDevCluster::find(directory, &context.host)
}

/// Returns the configuration files of the local daemons, or of the given directory.
fn configs(context: &Context) -> Vec<(DaemonRole, PathBuf)> {
    let disk = &*context.host.disk;
    let installed = match &context.args.directory {
        Some(directory) if !directory.as_os_str().is_empty() => {
            let Some(installed) = context.args.installation(&context.host) else {
                // `mintmark dev` keeps them here.
                let folder = directory.join("config");
                let names = disk.list(&folder).unwrap_or_default();
                let files = names.iter().filter(|name| name.ends_with(".toml"));
                let role = |name: &String| match name.as_str() {
                    "agent.toml" => DaemonRole::Agent,
                    _ => DaemonRole::Server,
                };
                return files.map(|name| (role(name), folder.join(name))).collect();
            };
            installed
        }
        _ if context.args.server_socket.is_some() => return Vec::new(),
        _ => Installation::new(None),
    };
    let mut configs = vec![
        (DaemonRole::Server, installed.server_paths().config),
        (DaemonRole::Agent, installed.agent_paths().config),
    ];
    configs.retain(|(_, config)| disk.exists(config).unwrap_or(false));
    configs
}

/// A finding that several servers report is printed once.
fn worst_first(findings: Vec<Finding>) -> Vec<Finding> {
    let mut sorted = findings;
    sorted.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    let mut told: Vec<Finding> = Vec::new();
    for finding in sorted {
        let is_of_one =
            finding.about == CLUSTER_SUBJECT || MEASURED_FINDING_IDS.contains(&finding.id);
        let is_same = |known: &Finding| {
            let is_about_it = (known.id, &known.about) == (finding.id, &finding.about);
            is_about_it && (is_of_one || known.what == finding.what)
        };
        if !told.iter().any(is_same) {
            told.push(finding);
        }
    }
    told
}

fn print_findings(findings: &[Finding], context: &Context) -> Result<(), Failure> {
    match context.output.format() {
        OutputFormat::Table | OutputFormat::Wide => {
            let lines: Vec<String> = findings.iter().map(Finding::text).collect();
            context.output.print_lines(&lines.join("\n"))
        }
        _ => context.output.print_list(findings, "findings"),
    }
}
