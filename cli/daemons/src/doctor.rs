//! `mintmark doctor`: checks the local daemons and their cluster.
//!
//! It changes nothing, and reports anything that it could not check.

use std::path::PathBuf;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_client::LocalBoxFuture;
use mintmark_client::failure::Failure;
use mintmark_client::installation::Installation;
use mintmark_client::remote::RemoteCluster;
use mintmark_doctor::command::{DoctorArgs, check_selected_cluster};
use mintmark_doctor::finding::report_findings;
use mintmark_proto::code;

use crate::checks::{self, development};
use crate::config::daemon_kind;
use crate::credential_disk::with_credentials;
use crate::dev_cluster::existing_cluster::ExistingDevCluster;

/// Runs `mintmark doctor`.
pub fn run(args: DoctorArgs, context: &Context) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Box::pin(async move {
        let context = &*with_credentials(context);
        let mut findings = Vec::new();
        let is_remote =
            RemoteCluster::from_args_or_context(&context.args, &context.host)?.is_some();
        let dev = dev_cluster(&args, context).filter(|_| !is_remote);
        if let Some(dev) = &dev
            && dev.is_stopped(&context.host).await
        {
            return report_findings(
                vec![development::stopped_cluster_finding(dev)],
                args.fail_on,
                context,
            );
        }
        let mut configs = match is_remote {
            // The local daemons do not belong to the remote cluster.
            true => Vec::new(),
            false => configs(context),
        };
        if !args.config.is_empty() {
            // Use absolute paths, because the suggested commands may be run from a different directory.
            let given = args.config.iter();
            let given =
                given.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()));
            let given = given.map(|path| Ok((daemon_kind(&path, None, context)?, path)));
            configs = given.collect::<Result<_, Failure>>()?;
        }
        for (role, path) in &configs {
            findings.extend(match role {
                DaemonRole::Server => checks::check_server(path, context).await,
                DaemonRole::Agent => checks::check_agent(path, context).await,
            });
        }
        if configs.is_empty() {
            // The server's configuration may be in a non-standard location.
            let checked = check_selected_cluster(context).await;
            findings.extend(checked.map_err(|failure| advise_setup(failure, context))?);
        }
        if dev.is_some() {
            findings = development::collapse_production_findings(findings);
        }
        report_findings(findings, args.fail_on, context)
    })
}

/// Replaces the usual advice for an unreachable server, which is to run this command.
fn advise_setup(failure: Failure, context: &Context) -> Failure {
    let is_selected = context.args.server_socket.is_some() || context.args.directory.is_some();
    if failure.code() != code::SOCKET_UNREACHABLE || is_selected {
        return failure;
    }
    failure.with_next_step(
        "found no configuration in /etc/mintmark. Run the command with sudo, specify a file with --config or a socket \
         with --server-socket, or set up a server with `mintmark init`. If `mintmark dev` is running, paste the \
         `export` line that it printed into this terminal",
    )
}

/// Returns the development cluster that `mintmark dev` created in the given directory, if any.
fn dev_cluster(args: &DoctorArgs, context: &Context) -> Option<ExistingDevCluster> {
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
                // `mintmark dev` stores its configuration files here.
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
