//! `mintmark agent`: runs an agent and manages attested nodes.

mod lookup;
mod prune;

use std::collections::BTreeMap;

use clap::Subcommand;
use mintmark_cli_common::agent_presence::{
    DuplicateNodeName, fetch_agent_presence, format_last_seen, format_node_names,
};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::TableRow;
use mintmark_cli_common::spiffe_id::spiffe_id_from_wire;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::consistency::{Consistency, ConsistencyArgs};
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
#[cfg(feature = "daemons")]
use mintmark_daemon_commands::{agent_init, daemon};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::header::AGENTS_PER_QUERY_MAX;
use mintmark_proto::mintmark::cluster::v1::AgentSight;
use mintmark_proto::spire::agent as wire;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::agent::list_agents_request::Filter;
use mintmark_proto::spire::types;
use serde::Serialize;
use tonic::transport::Channel;

use self::lookup::find_agent;
use self::prune::PruneArgs;

/// Number of agents per request.
const PAGE_SIZE: i32 = 500;
/// Maximum number of pages to fetch.
const PAGES_MAX: usize = 100_000;

/// Subcommands of `mintmark agent`.
#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Run a node agent in the foreground.
    #[command(after_help = "Example:\n  mintmark agent run --config /etc/mintmark/agent.toml")]
    #[cfg(feature = "daemons")]
    Run(daemon::RunArgs),
    /// Run a node agent in the foreground.
    #[cfg(not(feature = "daemons"))]
    Run(crate::without_daemons::DaemonCommand),
    /// Set up an agent on this machine.
    #[command(after_help = "\
`mintmark token generate` and `mintmark init` print the whole line. It writes the configuration and starts the agent,
with systemd where that runs.

Examples:
  mintmark agent init --server ca1.example.org:8081 --trust-domain example.org --pin 5f0c… --token-file -")]
    #[cfg(feature = "daemons")]
    Init(agent_init::InitArgs),
    /// Set up an agent on this machine.
    #[cfg(not(feature = "daemons"))]
    Init(crate::without_daemons::DaemonCommand),
    /// List attested nodes.
    #[command(after_help = "Examples:\n  mintmark agent list\n  mintmark agent list -o wide")]
    List(ConsistencyArgs),
    /// Show an attested node.
    #[command(
        after_help = "Example:\n  mintmark agent show spiffe://example.org/spire/agent/join_token/…"
    )]
    Show {
        /// Agent to show: its SPIFFE ID, the last characters of the ID, or its node name.
        id: String,
        #[command(flatten)]
        freshness: ConsistencyArgs,
    },
    /// Ban an agent from receiving SVIDs. The node needs a new join token to rejoin.
    #[command(
        after_help = "Examples:\n  mintmark agent ban node/web-1\n  mintmark agent ban spiffe://example.org/spire/agent/join_token/…"
    )]
    Ban {
        /// Agent to ban: its SPIFFE ID, the last characters of the ID, or its node name.
        id: String,
    },
    /// Evict an agent and delete its record. The node needs a new join token to rejoin.
    #[command(
        after_help = "Example:\n  mintmark agent evict spiffe://example.org/spire/agent/join_token/…"
    )]
    Evict {
        /// Agent to evict: its SPIFFE ID, the last characters of the ID, or its node name.
        id: String,
    },
    /// Remove agents whose SVIDs expired long ago.
    #[command(after_help = "\
An agent that was switched off comes back by itself within 30 days. Once it is removed, it needs a new join token.
Banned agents stay, and so do their bans.

Examples:
  mintmark agent prune --expired-for 30d --dry-run
  mintmark agent prune --expired-for 30d")]
    Prune(PruneArgs),
}

/// The output form of an attested node.
#[derive(Debug, Serialize)]
struct AgentDocument {
    id: String,
    attestation_type: String,
    selectors: Vec<String>,
    x509_svid_serial_number: String,
    /// The serial number as shown by `mintmark x509 fetch` and the audit log.
    serial: String,
    x509_svid_expires_at: i64,
    banned: bool,
    can_reattest: bool,
    /// Node names that entries refer to. They survive re-attestation.
    names: Vec<String>,
    /// Host name reported by the agent.
    host: String,
    /// When a server last saw the agent, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_seen_at: Option<i64>,
    connected: bool,
    #[serde(skip)]
    sight: AgentSight,
    #[serde(skip)]
    now: Option<Timestamp>,
}

impl AgentDocument {
    fn from_wire(agent: &types::Agent, now: Timestamp) -> Self {
        Self {
            id: agent
                .id
                .as_ref()
                .map(spiffe_id_from_wire)
                .unwrap_or_default(),
            attestation_type: agent.attestation_type.clone(),
            selectors: agent
                .selectors
                .iter()
                .map(|s| format!("{}:{}", s.r#type, s.value))
                .collect(),
            x509_svid_serial_number: agent.x509svid_serial_number.clone(),
            serial: hexadecimal(&agent.x509svid_serial_number),
            x509_svid_expires_at: agent.x509svid_expires_at,
            banned: agent.banned,
            can_reattest: agent.can_reattest,
            names: Vec::new(),
            host: String::new(),
            last_seen_at: None,
            connected: false,
            sight: AgentSight::default(),
            now: Some(now),
        }
    }

    /// Adds the presence information from the servers.
    fn seen(self, sight: AgentSight) -> Self {
        let last_seen = Timestamp::from_unix_millis(sight.last_seen_ms).unix_secs();
        Self {
            names: sight.names.clone(),
            host: sight.host.clone(),
            last_seen_at: (last_seen != 0).then_some(last_seen),
            connected: sight.connected,
            sight,
            ..self
        }
    }

    fn state(&self) -> &'static str {
        let expires = Timestamp::from_unix_secs(self.x509_svid_expires_at);
        if self.banned {
            "banned"
        } else if self.now.is_some_and(|now| expires <= now) {
            "expired"
        } else {
            "active"
        }
    }

    /// Returns true if the agent's SVID expired before this time, unless it is banned or still awaits its first SVID.
    fn is_gone(&self, before: Timestamp) -> bool {
        let expires = self.x509_svid_expires_at;
        !self.banned && expires > 0 && Timestamp::from_unix_secs(expires) < before
    }

    fn expires(&self) -> String {
        Timestamp::from_unix_secs(self.x509_svid_expires_at).to_string()
    }
}

impl TableRow for AgentDocument {
    fn has_short_ids() -> bool {
        true
    }

    fn column_titles(wide: bool) -> Vec<&'static str> {
        let mut titles = vec!["ID", "STATE", "NAME", "HOST", "LAST SEEN"];
        titles.extend(["ATTESTED BY", "SVID EXPIRES"]);
        if wide {
            titles.extend(["SERIAL", "SELECTORS"]);
        }
        titles
    }

    fn cells(&self, wide: bool) -> Vec<String> {
        let mut cells = vec![
            self.id.clone(),
            self.state().to_owned(),
            format_node_names(&self.sight),
            self.host.clone(),
            format_last_seen(&self.sight),
            self.attestation_type.clone(),
            self.expires(),
        ];
        if wide {
            cells.extend([self.serial.clone(), self.selectors.join(",")]);
        }
        cells
    }
}

/// The output of a ban or eviction.
#[derive(Debug, Default, Serialize)]
struct AgentActionDocument {
    #[serde(skip_serializing_if = "Option::is_none")]
    banned: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    evicted: Option<String>,
}

pub async fn run(command: AgentCommand, context: &Context) -> Result<u8, Failure> {
    match command {
        #[cfg(feature = "daemons")]
        AgentCommand::Run(args) => daemon::run_agent(args, context).await,
        #[cfg(feature = "daemons")]
        AgentCommand::Init(args) => agent_init::run(args, context).await,
        #[cfg(not(feature = "daemons"))]
        AgentCommand::Run(args) => Err(args.refuse("agent run")),
        #[cfg(not(feature = "daemons"))]
        AgentCommand::Init(args) => Err(args.refuse("agent init")),
        command => administer(command, context).await.map(|()| 0),
    }
}

async fn administer(command: AgentCommand, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let mut client =
        AgentClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    match command {
        AgentCommand::Run(_) | AgentCommand::Init(_) => Ok(()),
        AgentCommand::List(freshness) => {
            let agents = list(&mut client, freshness.consistency, None, context).await?;
            let agents = with_sights(agents, &channel).await;
            context.output.print_list(&agents, "agents")?;
            tell_shared_names(&agents);
            Ok(())
        }
        AgentCommand::Show { id, freshness } => {
            let asked = wire::GetAgentRequest {
                id: Some(find_agent(&channel, &id, context).await?),
                output_mask: None,
            };
            let agent = freshness
                .consistency
                .send_request("show the agent", asked, |asked| client.get_agent(asked))
                .await?;
            let agent = vec![AgentDocument::from_wire(&agent, context.now())];
            let Some(agent) = with_sights(agent, &channel).await.pop() else {
                return Ok(());
            };
            let fields = [
                ("id", agent.id.clone()),
                ("state", agent.state().to_owned()),
                ("name", agent.names.join("\n")),
                ("host", agent.host.clone()),
                ("last seen", format_last_seen(&agent.sight)),
                ("attested by", agent.attestation_type.clone()),
                ("selectors", agent.selectors.join("\n")),
                ("serial", agent.serial.clone()),
                ("svid expires", agent.expires()),
            ];
            context.output.print_item(&agent, &fields)
        }
        AgentCommand::Ban { id } => {
            let whole = find_agent(&channel, &id, context).await?;
            let id = spiffe_id_from_wire(&whole);
            let asked = wire::BanAgentRequest { id: Some(whole) };
            send_request("ban the agent", client.ban_agent(asked)).await?;
            let fields = [("banned", id.clone())];
            context.output.print_item(
                &AgentActionDocument {
                    banned: Some(id),
                    ..AgentActionDocument::default()
                },
                &fields,
            )
        }
        AgentCommand::Evict { id } => {
            let whole = find_agent(&channel, &id, context).await?;
            let id = spiffe_id_from_wire(&whole);
            let asked = wire::DeleteAgentRequest { id: Some(whole) };
            send_request("evict the agent", client.delete_agent(asked)).await?;
            let fields = [("evicted", id.clone())];
            context.output.print_item(
                &AgentActionDocument {
                    evicted: Some(id),
                    ..AgentActionDocument::default()
                },
                &fields,
            )
        }
        AgentCommand::Prune(args) => prune::run(&channel, &args, context).await,
    }
}

/// Warns about nodes that joined with the same name. Banned agents are ignored, since they receive no SVIDs.
fn tell_shared_names(agents: &[AgentDocument]) {
    let admitted = agents.iter().filter(|agent| !agent.banned);
    for shared in DuplicateNodeName::find_among(admitted.map(|agent| &agent.sight)) {
        let (what, fix) = (shared.problem_description(), shared.fix());
        print_note(&format!(
            "\nwarning: {what}, and all of them get the identities of the entries below this name\nnext: {fix}"
        ));
    }
}

/// Converts a serial number from the decimal form in SPIRE's API to hexadecimal.
fn hexadecimal(decimal: &str) -> String {
    let serial: Result<u128, _> = decimal.parse();
    serial.map_or_else(|_| String::new(), |serial| format!("{serial:032x}"))
}

async fn list(
    client: &mut AgentClient<Channel>,
    consistency: Consistency,
    filter: Option<Filter>,
    context: &Context,
) -> Result<Vec<AgentDocument>, Failure> {
    let mut agents = Vec::new();
    let mut page_token = String::new();
    for _ in 0..PAGES_MAX {
        let asked = wire::ListAgentsRequest {
            page_size: PAGE_SIZE,
            page_token,
            filter: filter.clone(),
            output_mask: None,
        };
        let response = consistency
            .send_request("list agents", asked, |asked| client.list_agents(asked))
            .await?;
        let now = context.now();
        let page = response.agents.iter();
        agents.extend(page.map(|agent| AgentDocument::from_wire(agent, now)));
        page_token = response.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    Ok(agents)
}

/// Fetches presence information and adds it to the agents.
async fn with_sights(agents: Vec<AgentDocument>, channel: &Channel) -> Vec<AgentDocument> {
    let mut sights = BTreeMap::new();
    for page in agents.chunks(AGENTS_PER_QUERY_MAX) {
        let ids = page.iter().map(|agent| agent.id.clone());
        sights.extend(fetch_agent_presence(channel, ids.collect()).await);
    }
    let seen = agents.into_iter().map(|agent| {
        let sight = sights.remove(&agent.id).unwrap_or_default();
        agent.seen(sight)
    });
    seen.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_serial_is_written_as_everywhere_else() {
        assert_eq!(hexadecimal("255"), format!("{}ff", "0".repeat(30)));
        assert_eq!(hexadecimal(""), "");
    }

    #[test]
    fn an_agent_is_gone_when_its_svid_expired_before_and_nobody_banned_it() {
        let agent = |expires: i64, banned| {
            let agent = types::Agent {
                x509svid_expires_at: expires,
                banned,
                ..types::Agent::default()
            };
            AgentDocument::from_wire(&agent, Timestamp::from_unix_secs(1_000))
        };
        let before = Timestamp::from_unix_secs(500);
        assert!(agent(499, false).is_gone(before));
        assert!(!agent(500, false).is_gone(before));
        assert!(!agent(499, true).is_gone(before), "its ban stays");
        assert!(!agent(0, false).is_gone(before), "it is attesting");
    }
}
