//! Health and security checks, with one finding per check. `mintmark doctor` prints all findings, and `mintmark init`
//! the open ones.
//!
//! Finding IDs are stable. Both commands reach the same results, and following a finding's advice clears it.

mod agent;
pub mod agent_files;
mod agents;
mod audit_disk;
mod authorities;
mod cluster;
mod denied_agent;
pub mod development;
mod federation;
mod issuer;
mod limits;
mod machine;
mod members;
mod notices;
mod quorum;
mod replication;
mod server_file;
pub mod upstream;
mod workloads;

use std::path::Path;

use ca_server::config::Config;
use clap::ValueEnum;
use mintmark_proto::mintmark::agentadmin::v1 as admin;
use mintmark_proto::mintmark::agentadmin::v1::agent_admin_client::AgentAdminClient;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use node_agent::config::AttestationEvidence;
use serde::Serialize;
use tonic::transport::Channel;

pub use self::server_file::check_server_config;
pub use self::workloads::check_attestor_dependencies;
use crate::cluster_probe::probing_status_request;
use crate::connect::{send_request, socket_channel};
use crate::consistency::Consistency;
use crate::context::Context;
use crate::failover::{HEALTH_CHECK_TIMEOUT, is_frozen};
use crate::failure::{Exit, Failure};
use crate::output::TableRow;
use crate::service::DaemonRole;
use crate::shell::quote_path;

/// The commands that create a backup.
pub const BACKUP_INSTRUCTIONS: [&str; 2] = [
    "recipient=$(mintmark backup keygen backup.key -o name)",
    "mintmark backup create cluster.backup --recipient $recipient",
];

/// What a finding means for the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// As it should be.
    #[value(skip)]
    Ok,
    /// Good to know.
    Info,
    /// It works, but is at risk.
    Warning,
    /// It does not work, or soon will not.
    Critical,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The check's stable ID.
    pub id: &'static str,
    /// The subject: the name of a server, `agent` or `cluster`.
    pub about: String,
    pub severity: Severity,
    /// What was found.
    pub what: String,
    /// Why that matters.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub why: &'static str,
    /// The command or instruction that fixes it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub fix: String,
}

impl Finding {
    /// Creates a passing finding.
    fn ok(id: &'static str, what: impl Into<String>) -> Self {
        Self::new(id, Severity::Ok, what)
    }

    fn new(id: &'static str, severity: Severity, what: impl Into<String>) -> Self {
        Self {
            id,
            about: CLUSTER_SUBJECT.to_owned(),
            severity,
            what: what.into(),
            why: "",
            fix: String::new(),
        }
    }

    fn with_reason(self, why: &'static str) -> Self {
        Self { why, ..self }
    }

    fn fix(self, fix: impl Into<String>) -> Self {
        let fix = fix.into();
        Self { fix, ..self }
    }

    fn about(self, about: &str) -> Self {
        let about = about.to_owned();
        Self { about, ..self }
    }

    /// Attributes the finding to this server, unless it applies to the whole cluster.
    fn unless_of_cluster(self, name: &str) -> Self {
        match self.about == CLUSTER_SUBJECT && !cluster::CLUSTER_FINDING_IDS.contains(&self.id) {
            true => self.about(name),
            false => self,
        }
    }

    /// Adapts the fix for an operator on another machine, where the command would have no effect.
    fn for_another_machine(self) -> Self {
        let is_command = ["mintmark ", "timedatectl "]
            .iter()
            .any(|program| self.fix.starts_with(program));
        if !is_command || self.fix.starts_with("mintmark help ") || self.fix.contains(" # ") {
            return self;
        }
        let server = match self.about.as_str() {
            CLUSTER_SUBJECT => "a server",
            name => name,
        };
        let fix = format!("{} # on {server}", self.fix);
        Self { fix, ..self }
    }

    /// Formats the finding for the terminal.
    pub fn text(&self) -> String {
        let (severity, id) = (self.severity.name(), self.id);
        let mut text = format!("  {severity:<8}  {id:<13}  {}: {}", self.about, self.what);
        for (title, words) in [("why", self.why), ("fix", &self.fix)] {
            if !words.is_empty() {
                text.push_str(&format!("\n{:27}{title}: {words}", ""));
            }
        }
        text
    }
}

impl TableRow for Finding {
    fn column_titles(_wide: bool) -> Vec<&'static str> {
        vec!["ID"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        vec![self.id.to_owned()]
    }
}

/// The advice for a key-encryption key that is missing on another machine.
pub const KEK_LOCATION_HINT: &str =
    "run `mintmark doctor` on that machine: it says where the key belongs";

/// The subject of a finding that is the same on every server.
pub const CLUSTER_SUBJECT: &str = "cluster";

/// Checks the server that a configuration file describes, and its cluster.
pub async fn check_server(path: &Path, context: &Context) -> Vec<Finding> {
    let config = match ca_server::app::load_file(&context.host, path) {
        Ok(config) => config,
        Err(error) => return vec![unusable(path, &error)],
    };
    let disk = &context.host.disk;
    let start = DaemonRole::Server.start_command(path);
    // Check the disk first: a server with a full disk does not start, whatever else is wrong.
    let mut findings = machine::check_disk(&config.data_dir, disk, &start).await;
    let is_full = findings
        .iter()
        .any(|one| one.severity == Severity::Critical);
    findings.extend(check_server_config(&config, path, &**disk));
    findings.extend(upstream::finding(&config, &context.host).await);
    findings.push(machine::check_secret_files(&secrets(&config), &**disk));
    let name = config.name.as_str();
    let mut findings: Vec<Finding> = findings.into_iter().map(|one| one.about(name)).collect();
    match context
        .host
        .network
        .connect_unix(&config.listen.admin_socket)
        .await
    {
        Err(_) if is_full => findings.push(without_room().about(name)),
        Err(error) => findings.push(down(DaemonRole::Server, path, &error).about(name)),
        Ok(_probe) => {
            let channel = socket_channel(&context.host, &config.listen.admin_socket);
            let key = server_file::kek_location_hint(&config, path);
            let mut told = check_cluster(channel, Some((path, &key)), context).await;
            // Prefer local findings, which have more specific advice.
            let is_known = |one: &Finding| {
                let same = |known: &Finding| known.id == one.id && known.severity > Severity::Ok;
                one.about == name && findings.iter().any(same)
            };
            told.retain(|one| !is_known(one));
            findings.extend(told.into_iter().map(|one| one.unless_of_cluster(name)));
        }
    }
    findings
}

/// Checks the status that a server reports for itself and its cluster. For a local server, `local_config_and_kek_hint`
/// gives its configuration file and the location of its key-encryption key.
pub async fn check_cluster(
    channel: Channel,
    local_config_and_kek_hint: Option<(&Path, &str)>,
    context: &Context,
) -> Vec<Finding> {
    let now = context.now();
    let (path, key) = local_config_and_kek_hint.unwrap_or((Path::new(""), KEK_LOCATION_HINT));
    let restart = match local_config_and_kek_hint {
        Some(_) => DaemonRole::Server.restart_command(path),
        None => "restart the server".to_owned(),
    };
    if is_frozen(channel.clone()).await {
        let seconds = HEALTH_CHECK_TIMEOUT.as_secs();
        let what =
            format!("it does not answer: it accepts connections, but sent nothing for {seconds} s");
        return vec![Finding::new("running", Severity::Critical, what).fix(restart)];
    }
    let mut client = ClusterClient::new(channel.clone());
    let asked = client.get_status(probing_status_request());
    let status = match send_request("get the status", asked).await {
        Ok(status) => status,
        Err(failure) => return vec![silent(&failure, &restart)],
    };
    let mut findings = quorum::quorum_findings(&status, path).to_vec();
    let lacks_quorum = |one: &Finding| one.id == "quorum" && one.severity == Severity::Critical;
    let has_quorum = !findings.iter().any(lacks_quorum);
    findings.extend(cluster::cluster_findings(&status, now, &restart, key));
    findings.extend(members::member_findings(&status));
    findings.extend(agents::findings(channel.clone(), &status, has_quorum, path, now).await);
    if let Some(settings) = &status.settings {
        findings.extend(issuer::findings(channel.clone(), settings, &context.host).await);
    }
    // A local read also works without a quorum.
    let asked = Consistency::Local.to_request(wire::ListAuthoritiesRequest {});
    match send_request("list the authorities", client.list_authorities(asked)).await {
        Ok(listed) => findings.extend(authorities::authority_findings(&listed, &status, now)),
        Err(failure) => findings.push(silent(&failure, &restart)),
    }
    findings.extend(federation::findings(channel, now).await);
    notices::add_cluster_notices(
        &mut findings,
        &status,
        &DaemonRole::Server.stop_command(path),
    );
    if local_config_and_kek_hint.is_some() {
        return findings;
    }
    let mut members = status.members.iter();
    let answers = members.find(|member| member.node_id == status.node_id);
    let name = answers.map_or(CLUSTER_SUBJECT, |member| member.name.as_str());
    let findings = findings.into_iter();
    findings
        .map(|one| one.unless_of_cluster(name).for_another_machine())
        .collect()
}

/// Checks the agent that a configuration file describes.
pub async fn check_agent(path: &Path, context: &Context) -> Vec<Finding> {
    let config = match node_agent::config::load(&*context.host.disk, path) {
        Ok(config) => config,
        Err(error) => return vec![unusable(path, &error).about("agent")],
    };
    let disk = &*context.host.disk;
    let private = [config.keys_dir.clone(), config.admin_socket_path.clone()];
    let mut findings = vec![machine::check_secret_files(&private, disk)];
    if let AttestationEvidence::Method(method) = &config.evidence {
        findings.push(agent::check_attestation_evidence(&*method.attestor(&context.host)).await);
    }
    findings.extend(agent_files::findings(&config, disk));
    findings.extend(check_attestor_dependencies(&config, context).await);
    let socket = &config.admin_socket_path;
    if let Err(error) = context.host.network.connect_unix(socket).await {
        let denied = denied_agent::finding(path, &context.host);
        findings.push(denied.unwrap_or_else(|| down(DaemonRole::Agent, path, &error)));
    } else {
        let restart = DaemonRole::Agent.restart_command(path);
        let mut client = AgentAdminClient::new(socket_channel(&context.host, socket));
        let asked = client.get_status(admin::GetStatusRequest {});
        match send_request("ask the agent", asked).await {
            Ok(status) => findings.extend(agent::agent_findings(&status, context.now(), &restart)),
            Err(failure) => findings.push(silent(&failure, &restart)),
        }
    }
    let named = findings.into_iter().map(|finding| finding.about("agent"));
    named.collect()
}

/// Returns the server's paths that must be private to its user.
fn secrets(config: &Config) -> Vec<std::path::PathBuf> {
    vec![
        config.keys_dir.clone(),
        config.data_dir.clone(),
        config.listen.admin_socket.clone(),
    ]
}

fn unusable(path: &Path, error: &dyn std::error::Error) -> Finding {
    let first = mintmark_runtime::error_text::describe_with_causes(error);
    Finding::new("configuration", Severity::Critical, first)
        .with_reason("the daemon does not start with it")
        .fix(format!("mintmark config check {}", quote_path(path)))
}

fn down(role: DaemonRole, path: &Path, error: &std::io::Error) -> Finding {
    if error.kind() == std::io::ErrorKind::PermissionDenied {
        let what = format!("the {} was not asked: its socket is private", role.name());
        return Finding::new("running", Severity::Warning, what).fix("sudo mintmark doctor");
    }
    let what = format!("the {} does not run", role.name());
    Finding::new("running", Severity::Critical, what)
        .with_reason("it is configured, but nobody answers at its private socket")
        .fix(role.start_command(path))
}

/// Checks that a daemon runs the installed release.
fn release(role: DaemonRole, running: &str, restart: &str) -> Finding {
    let (daemon, own) = (role.name(), env!("CARGO_PKG_VERSION"));
    if running == own {
        return Finding::ok("release", format!("the {daemon} runs this release, {own}"));
    }
    let what = format!("the {daemon} runs {running}, but {own} is installed");
    Finding::new("release", Severity::Warning, what)
        .with_reason("an upgrade takes effect when the daemon starts again")
        .fix(restart)
}

/// Returns the finding for a server that is stopped because its disk is full.
fn without_room() -> Finding {
    let what = "the server does not run, because its disk is full";
    Finding::new("running", Severity::Critical, what)
        .fix("free some space first: the finding `disk-space` says how")
}

/// Returns the finding for a failed status request. A permission error is only informational, since the server did
/// respond.
fn silent(failure: &Failure, restart: &str) -> Finding {
    let reason = failure.reason();
    if failure.exit() == Exit::Denied {
        let what = format!("it answers, but you may not see how the cluster stands: {reason}");
        return Finding::new("running", Severity::Info, what)
            .fix("ask somebody with the role auditor, security or admin to run `mintmark doctor`");
    }
    let what = format!("it does not answer: {reason}");
    Finding::new("running", Severity::Critical, what).fix(restart)
}
