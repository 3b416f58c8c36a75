//! Checks the configuration files, keys, disks and admin sockets of the local daemons.
//!
//! `mintmark doctor` prints all findings, while `mintmark init` and `mintmark config check` print only unresolved
//! findings.

mod agent;
pub mod agent_files;
mod attestors;
mod aws;
pub mod certificate_names;
pub mod certificates;
mod denied_agent;
pub mod development;
mod exports;
mod founding;
mod google_azure;
mod kek_credential;
pub mod kek_services;
mod kubeconfigs;
mod machine;
pub mod named_files;
mod output_paths;
mod server_file;
pub mod server_files;
pub mod start_obstacles;
mod unit_access;
pub mod upstream;
mod workloads;

use std::path::Path;

use ca_server::config::Config;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::{DaemonRole, is_systemd_service};
use mintmark_client::connect::{send_request, socket_channel};
use mintmark_client::shell::quote_path;
use mintmark_doctor::check_cluster;
use mintmark_doctor::checks::daemon::failed_request_finding;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_proto::mintmark::agentadmin::v1 as admin;
use mintmark_proto::mintmark::agentadmin::v1::agent_admin_client::AgentAdminClient;
use node_agent::config::AttestationEvidence;

use crate::systemd_unit::UnitStatus;
use crate::unit_log::{last_problem, split_next_step};

pub use self::agent::check_attestation_evidence;
pub use self::server_file::check_server_config;
pub use self::workloads::check_attestor_dependencies;

/// Checks the server described by a configuration file, and the cluster it belongs to.
pub async fn check_server(path: &Path, context: &Context) -> Vec<Finding> {
    let config = match ca_server::app::load_file(&context.host, path) {
        Ok(config) => config,
        Err(error) => return vec![invalid_config_finding(path, &error)],
    };
    if let Err(error) = config.kek_settings(&context.host) {
        return vec![invalid_config_finding(path, &error)];
    }
    let disk = &context.host.disk;
    let start = DaemonRole::Server.start_command(path);
    // Check the disk first, because a full disk prevents the server from starting regardless of any other problems.
    let mut findings = machine::check_disk(&config.data_dir, disk, &start).await;
    let is_full = findings
        .iter()
        .any(|one| one.severity == Severity::Critical);
    findings.extend(check_server_config(&config, path, &**disk));
    findings.extend(founding::missing_marker_finding(&config, path, &**disk));
    let (host, socket) = (&context.host, &config.listen.admin_socket);
    let connected = host.network.connect_unix(socket).await;
    let connected = connected.map(|_probe| socket_channel(host, socket));
    let mut reported = Vec::new();
    if let Ok(channel) = &connected {
        let key = server_file::kek_location_hint(&config, path);
        reported = check_cluster(channel.clone(), Some((path, &key)), context).await;
    }
    findings.extend(upstream::finding(&config, host, &reported).await);
    findings.extend(server_file_findings(&config, path, &findings, context));
    findings.extend(aws::access(&config, &context.host).await);
    findings.extend(google_azure::access(&config, &context.host).await);
    findings.push(machine::check_secret_files(&secrets(&config), &**disk));
    let name = config.name.as_str();
    let mut findings: Vec<Finding> = findings.into_iter().map(|one| one.about(name)).collect();
    match connected {
        Err(_) if is_full => findings.push(disk_full_finding().about(name)),
        Err(error) => {
            let stopped = founding::lost_data_finding(&config, &**disk)
                .unwrap_or_else(|| not_running_finding(DaemonRole::Server, path, &error, context));
            findings.push(stopped.about(name));
        }
        Ok(channel) => {
            kek_credential::verify(&mut reported, &config, path, context);
            let is_down = |one: &Finding| one.id == "running" && one.severity > Severity::Ok;
            if !reported.iter().any(is_down) {
                reported
                    .extend(Box::pin(certificate_names::findings(&config, &context.host)).await);
                reported.extend(Box::pin(attestors::finding(&config, channel)).await);
            }
            // Prefer local findings, which have more specific advice.
            let is_known = |one: &Finding| {
                let same = |known: &Finding| known.id == one.id && known.severity > Severity::Ok;
                one.about == name && findings.iter().any(same)
            };
            reported.retain(|one| !is_known(one));
            upstream::reconcile(name, &mut findings, &mut reported);
            findings.extend(
                reported
                    .into_iter()
                    .map(|one| one.about_unless_cluster_wide(name)),
            );
        }
    }
    findings
}

/// Returns the problems of the files that a server's configuration names, other than those in `known`.
fn server_file_findings(
    config: &Config,
    path: &Path,
    known: &[Finding],
    context: &Context,
) -> Vec<Finding> {
    let disk = &*context.host.disk;
    let content = disk.read(path).unwrap_or_default();
    let file = (content.as_slice(), path);
    let needs_services = kek_services::are_in_use(config, disk);
    let mut found = named_files::findings(file, &config.trust_domain, needs_services, known, disk);
    found.extend(certificates::server_findings(config, file, &context.host));
    found.retain(|one| one.severity > Severity::Info);
    found
}

/// Checks the agent described by a configuration file.
pub async fn check_agent(path: &Path, context: &Context) -> Vec<Finding> {
    let config = match node_agent::config::load(&*context.host.disk, path) {
        Ok(config) => config,
        Err(error) => return vec![invalid_config_finding(path, &error).about("agent")],
    };
    let disk = &*context.host.disk;
    let private = [config.keys_dir.clone(), config.admin_socket_path.clone()];
    let mut findings = vec![machine::check_secret_files(&private, disk)];
    if let AttestationEvidence::Method(method) = &config.evidence {
        findings.push(check_attestation_evidence(&*method.attestor(&context.host)).await);
    }
    findings.extend(agent_files::findings(&config, disk));
    let content = disk.read(path).unwrap_or_default();
    findings.extend(certificates::agent_findings(
        &config,
        (&content, path),
        &context.host,
    ));
    findings.extend(check_attestor_dependencies(&config, context).await);
    let socket = &config.admin_socket_path;
    if let Err(error) = context.host.network.connect_unix(socket).await {
        let needs_token = !matches!(config.evidence, AttestationEvidence::Method(_));
        let denied = denied_agent::finding(path, needs_token, &context.host);
        findings.push(
            denied.unwrap_or_else(|| not_running_finding(DaemonRole::Agent, path, &error, context)),
        );
    } else {
        let restart = DaemonRole::Agent.restart_command(path);
        let mut client = AgentAdminClient::new(socket_channel(&context.host, socket));
        let asked = client.get_status(admin::GetStatusRequest {});
        match send_request("query the agent", asked).await {
            Ok(status) => findings.extend(agent::agent_findings(&status, context.now(), &restart)),
            Err(failure) => findings.push(failed_request_finding(&failure, &restart)),
        }
    }
    let named = findings.into_iter().map(|finding| finding.about("agent"));
    let exports = is_systemd_service(path).then(|| exports::findings(disk));
    named.chain(exports.unwrap_or_default()).collect()
}

/// Returns the paths that must be accessible only to the server's user.
fn secrets(config: &Config) -> Vec<std::path::PathBuf> {
    vec![
        config.keys_dir.clone(),
        config.data_dir.clone(),
        config.listen.admin_socket.clone(),
    ]
}

fn invalid_config_finding(path: &Path, error: &dyn std::error::Error) -> Finding {
    let first = mintmark_runtime::error_text::describe_with_causes(error);
    Finding::new("configuration", Severity::Critical, first)
        .with_reason("the daemon cannot start with this configuration")
        .fix(format!("mintmark config check {}", quote_path(path)))
}

fn not_running_finding(
    role: DaemonRole,
    path: &Path,
    error: &std::io::Error,
    context: &Context,
) -> Finding {
    if error.kind() == std::io::ErrorKind::PermissionDenied {
        let what = format!(
            "the {} was not checked: permission denied on its admin socket",
            role.name()
        );
        return Finding::new("running", Severity::Warning, what).fix("sudo mintmark doctor");
    }
    let mut what = format!("the {} is not running", role.name());
    let mut fix = role.start_command(path);
    if let Some(obstacle) = start_obstacles::find(role, path, &context.host) {
        what = format!("{what}: {}", obstacle.cause);
        fix = format!("{} && {fix}", obstacle.command);
    } else if let Some(problem) = unit_problem(role, path)
        && let (cause, Some(next)) = split_next_step(&problem)
    {
        what = format!("{what}: {cause}");
        fix = format!("{}. Then run `{fix}`", next.trim_end_matches('.'));
    }
    Finding::new("running", Severity::Critical, what)
        .with_reason("it is configured, but nothing is listening on its admin socket")
        .fix(fix)
}

/// Returns the last problem of a unit that was not stopped deliberately.
fn unit_problem(role: DaemonRole, path: &Path) -> Option<String> {
    let unit = role.systemd_unit();
    if !is_systemd_service(path)
        || UnitStatus::query(unit).first()?.property("ActiveState") == "inactive"
    {
        return None;
    }
    last_problem(unit)
}

/// Returns the finding for a server that is stopped because its disk is full.
fn disk_full_finding() -> Finding {
    let what = "the server is not running, because its disk is full";
    Finding::new("running", Severity::Critical, what)
        .fix("free some space first: see the `disk-space` finding")
}
