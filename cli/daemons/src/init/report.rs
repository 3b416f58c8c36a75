//! The final output of `mintmark init`: the server's status, the join commands and any security warnings.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::invitation::Invitation;
use mintmark_cli_common::join_token::token_id;
use mintmark_cli_common::spiffe_id::spiffe_id_to_wire;
use mintmark_client::connect::{send_request, socket_channel};
use mintmark_client::failure::Failure;
use mintmark_client::installation::Installation;
use mintmark_doctor::finding::{BACKUP_INSTRUCTIONS, Finding, Severity};
use mintmark_events::forecast::DAILY_BYTES_PER_1000_AGENTS;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::spire::agent::CreateJoinTokenRequest;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use serde::Serialize;
use tonic::transport::Channel;

use super::args::InitArgs;
use super::machine_name;
use crate::checks;

/// The inputs to the report.
pub struct InitReport<'a> {
    pub args: &'a InitArgs,
    pub installation: &'a Installation,
    pub context: &'a Context,
}

#[derive(Serialize)]
struct InitDocument {
    trust_domain: String,
    address: String,
    configuration: String,
    admin_socket: String,
    fingerprint: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pid: Option<u32>,
    join_server: Vec<RemoteCommand>,
    join_agent: Vec<RemoteCommand>,
    /// Node names that are already taken, for which no join command is printed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    named_agents: Vec<NamedAgent>,
    backup: Vec<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    audit_disk: Option<DiskEstimate>,
    not_yet_safe: Vec<Finding>,
}

/// How long the data disk lasts. A new log has no history to forecast from, so this assumes a fleet size.
#[derive(Serialize)]
struct DiskEstimate {
    free_bytes: u64,
    days_with_1000_agents: u64,
}

impl DiskEstimate {
    fn from_status(status: &wire::Status) -> Option<Self> {
        let free_bytes = status.audit_log?.free_bytes;
        (free_bytes > 0).then_some(Self {
            free_bytes,
            days_with_1000_agents: free_bytes / DAILY_BYTES_PER_1000_AGENTS,
        })
    }

    fn text(&self) -> String {
        let (gigabytes, days) = (self.free_bytes as f64 / 1e9, self.days_with_1000_agents);
        let unit = if days == 1 { "day" } else { "days" };
        format!(
            "disk            {gigabytes:.1} GB free: about {days} {unit} of audit log with 1,000 agents \
             (`mintmark help guides/audit-archive`)\n"
        )
    }
}

/// A node that has already joined with this name.
#[derive(Serialize)]
struct NamedAgent {
    spiffe_id: String,
    agent: String,
}

/// A command to run on another machine.
#[derive(Serialize)]
struct RemoteCommand {
    #[serde(skip_serializing_if = "Option::is_none")]
    spiffe_id: Option<String>,
    /// The ID to pass to `mintmark token delete`.
    token_id: String,
    /// The command with the token inline, for scripts.
    command: String,
    expires_at: i64,
    /// The form for interactive use.
    #[serde(skip)]
    to_paste: String,
}

impl InitReport<'_> {
    /// Describes the ready server. `pid` is its process ID if it is not run by a service manager.
    pub async fn print_ready(&self, pid: Option<u32>) -> Result<(), Failure> {
        let paths = self.installation.server_paths();
        let channel = socket_channel(&self.context.host, &paths.admin_socket);
        let mut client = ClusterClient::new(channel.clone());
        let asked = client.get_status(wire::GetStatusRequest {});
        let status = send_request("get the status", asked).await?;
        let invitation = Invitation::from_status(&status);
        let is_first = self.args.join.is_none();
        let (mut join_server, mut join_agent) = (Vec::new(), Vec::new());
        let mut named_agents = Vec::new();
        if is_first {
            let voters = status.members.iter().filter(|member| !member.non_voter);
            for _ in voters.count()..usize::from(self.args.servers) {
                join_server.push(self.server_line(&invitation, &channel).await?);
            }
            for name in &self.args.agents {
                let id = format!("spiffe://{}/node/{name}", invitation.trust_domain);
                match machine_name::find_active_agent_by_name(&id, &channel).await? {
                    Some(agent) => named_agents.push(NamedAgent {
                        spiffe_id: id,
                        agent,
                    }),
                    None => join_agent.push(self.agent_line(id, &invitation, &channel).await?),
                }
            }
        }
        let mut findings = checks::check_server(&paths.config, self.context).await;
        findings.retain(|finding| finding.severity >= Severity::Warning);
        let document = InitDocument {
            audit_disk: DiskEstimate::from_status(&status),
            address: invitation.local_server_address().to_owned(),
            trust_domain: status.trust_domain,
            configuration: paths.config.display().to_string(),
            admin_socket: paths.admin_socket.display().to_string(),
            fingerprint: invitation.pin,
            pid,
            join_server,
            join_agent,
            named_agents,
            backup: BACKUP_INSTRUCTIONS.to_vec(),
            not_yet_safe: findings,
        };
        if self.context.output.is_machine_readable() {
            return self.context.output.print_structured(&document);
        }
        self.context.output.print_lines(&self.text(&document))
    }

    async fn server_line(
        &self,
        to: &Invitation,
        channel: &Channel,
    ) -> Result<RemoteCommand, Failure> {
        let mut client = ClusterClient::new(channel.clone());
        let asked = client.create_server_token(wire::CreateServerTokenRequest {
            ttl_seconds: u64::from(self.args.token_ttl.0),
            non_voter: false,
        });
        let made = send_request("create a server token", asked).await?;
        let join = to.for_server(&made.token);
        Ok(RemoteCommand {
            spiffe_id: None,
            token_id: token_id(&made.token),
            to_paste: join.text_to_paste(),
            command: join.command,
            expires_at: Timestamp::from_unix_millis(made.expires_at_ms).unix_secs(),
        })
    }

    async fn agent_line(
        &self,
        id: String,
        to: &Invitation,
        channel: &Channel,
    ) -> Result<RemoteCommand, Failure> {
        let mut client = AgentClient::new(channel.clone());
        let asked = client.create_join_token(CreateJoinTokenRequest {
            ttl: i32::try_from(self.args.token_ttl.0).unwrap_or(i32::MAX),
            agent_id: Some(spiffe_id_to_wire("--agent", &id)?),
            ..Default::default()
        });
        let made = send_request("create a join token", asked).await?;
        let join = to.for_agent(&made.value);
        Ok(RemoteCommand {
            spiffe_id: Some(id),
            token_id: token_id(&made.value),
            to_paste: join.text_to_paste(),
            command: join.command,
            expires_at: made.expires_at,
        })
    }

    fn text(&self, document: &InitDocument) -> String {
        let mut text = format!(
            "The server of {} is ready at {}.\n\n\
             join pin        {}\nconfiguration   {}\n",
            document.trust_domain, document.address, document.fingerprint, document.configuration
        );
        text.extend(document.audit_disk.as_ref().map(DiskEstimate::text));
        if let Some(pid) = document.pid {
            text.push_str(&format!(
                "process         {pid}; stop it with `kill {pid}`\n"
            ));
        }
        if let Some(own) = self.installation.directory() {
            let export = format!("export MINTMARK_DIR={}", own.display());
            text.push_str(&format!(
                "\nTo run other commands in this terminal:\n\n  {export}\n"
            ));
        }
        let mut part = |title: &str, lines: Vec<String>| {
            if !lines.is_empty() {
                text.push_str(&format!("\n{title}\n\n{}\n", lines.join("\n")));
            }
        };
        let expires = |lines: &[RemoteCommand]| {
            let at = lines.first().map_or(0, |line| line.expires_at);
            Timestamp::from_unix_secs(at).to_string()
        };
        let commands = |lines: &[RemoteCommand]| {
            let one = |line: &RemoteCommand| {
                let name = line.spiffe_id.iter().map(|id| format!("# {id}"));
                let pasted = line.to_paste.lines().map(ToOwned::to_owned);
                name.chain(pasted)
                    .map(|text| format!("  {text}\n"))
                    .collect()
            };
            lines.iter().map(one).collect()
        };
        let (servers, agents) = (&document.join_server, &document.join_agent);
        let title = format!(
            "Additional servers: run one command on each machine, as root, before {}. When prompted, paste the \
             token below it.",
            expires(servers)
        );
        part(&title, commands(servers));
        let title = format!(
            "Agents: run one command on each machine, as root, before {}. When prompted, paste the token below \
             it.",
            expires(agents)
        );
        part(&title, commands(agents));
        let title = "If you do not need a token, or this output reaches a log, revoke it. A server token gives access to \
                     all keys:";
        let revoke = |line: &RemoteCommand| format!("  mintmark token delete {}", line.token_id);
        part(title, servers.iter().chain(agents).map(revoke).collect());
        let named = document.named_agents.iter();
        let named = named.map(|one| format!("  {} is {}", one.spiffe_id, one.agent));
        let title = format!(
            "Some agents have already joined. To add another node, choose a new name:\n  mintmark token create --spiffe-id spiffe://{}/node/NAME",
            document.trust_domain
        );
        part(&title, named.collect());
        if !servers.is_empty() {
            let lines = document.backup.iter().map(|line| format!("  {line}"));
            part("Backup:", lines.collect());
        }
        let findings = document.not_yet_safe.iter().map(Finding::text);
        part(
            "Remaining risks (run `mintmark doctor` to check again):",
            findings.collect(),
        );
        text
    }
}
