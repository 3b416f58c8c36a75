//! `mintmark agent`: runs an agent and manages attested nodes.

mod lookup;
mod prune;

use std::collections::BTreeMap;

use clap::Subcommand;
use mintmark_cli_common::agent_presence::{
    DuplicateNodeName, fetch_agent_presence, format_last_seen, format_node_names,
};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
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
An agent that was switched off rejoins automatically within 30 days. Once it is removed, it needs a new join token.
Banned agents stay, and so do their bans.

Examples:
  mintmark agent prune --expired-for 30d --dry-run
  mintmark agent prune --expired-for 30d")]
    Prune(PruneArgs),
}

/// An agent's record, and the presence that the servers report for it.
#[derive(Debug)]
struct AttestedAgent {
    id: String,
    wire: types::Agent,
    sight: AgentSight,
}

impl AttestedAgent {
    fn new(wire: types::Agent) -> Self {
        let id = wire.id.as_ref().map(spiffe_id_from_wire);
        Self {
            id: id.unwrap_or_default(),
            wire,
            sight: AgentSight::default(),
        }
    }

    /// Returns true if the agent's SVID expired before this time, unless it is banned or still awaits its first SVID.
    fn is_gone(&self, before: Timestamp) -> bool {
        let expires = self.wire.x509svid_expires_at;
        !self.wire.banned && expires > 0 && Timestamp::from_unix_secs(expires) < before
    }

    fn describe(&self, now: Timestamp) -> Record {
        let Self { id, wire, sight } = self;
        let expires = Timestamp::from_unix_secs(wire.x509svid_expires_at);
        let state = match (wire.banned, expires <= now) {
            (true, _) => "banned",
            (false, true) => "expired",
            (false, false) => "active",
        };
        let selectors = wire.selectors.iter();
        let selectors = Vec::from_iter(selectors.map(|s| format!("{}:{}", s.r#type, s.value)));
        record! {
            "id": id => column("ID"), label("id"), short_ids;
            _: state => column("STATE"), label("state");
            _: sight.names => column("NAME"), label("name"), cell(format_node_names(sight));
            _: sight.host => column("HOST"), label("host");
            _: format_last_seen(sight) => column("LAST SEEN"), label("last seen");
            "attestation_type": wire.attestation_type => column("ATTESTED BY"), label("attested by");
            "selectors": selectors => label("selectors");
            "x509_svid_serial_number": wire.x509svid_serial_number;
            "serial": hexadecimal(&wire.x509svid_serial_number) => wide("SERIAL"), label("serial");
            _: selectors => wide("SELECTORS");
            "x509_svid_expires_at": wire.x509svid_expires_at;
            _: expires => column("SVID EXPIRES"), label("svid expires");
            "banned": wire.banned;
            "can_reattest": wire.can_reattest;
            "names": sight.names;
            "host": sight.host;
            "last_seen_at": Timestamp::from_unix_millis(sight.last_seen_ms).unix_secs() => omit_empty;
            "connected": sight.connected;
        }
    }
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
            let agents = list(&mut client, freshness.consistency, None).await?;
            let agents = with_sights(agents, &channel).await;
            let records = agents.iter().map(|agent| agent.describe(context.now()));
            context.output.print_records(records, "agents")?;
            warn_about_duplicate_names(&agents);
            Ok(())
        }
        AgentCommand::Show { id, freshness } => {
            let asked = wire::GetAgentRequest {
                id: Some(find_agent(&channel, &id).await?),
                output_mask: None,
            };
            let agent = freshness
                .consistency
                .send_request("show the agent", asked, |asked| client.get_agent(asked))
                .await?;
            let agent = vec![AttestedAgent::new(agent)];
            let Some(agent) = with_sights(agent, &channel).await.pop() else {
                return Ok(());
            };
            context.output.print_record(&agent.describe(context.now()))
        }
        AgentCommand::Ban { id } => {
            let whole = find_agent(&channel, &id).await?;
            let id = spiffe_id_from_wire(&whole);
            let asked = wire::BanAgentRequest { id: Some(whole) };
            send_request("ban the agent", client.ban_agent(asked)).await?;
            context
                .output
                .print_record(&record! { "banned": id => label("banned") })
        }
        AgentCommand::Evict { id } => {
            let whole = find_agent(&channel, &id).await?;
            let id = spiffe_id_from_wire(&whole);
            let asked = wire::DeleteAgentRequest { id: Some(whole) };
            send_request("evict the agent", client.delete_agent(asked)).await?;
            context
                .output
                .print_record(&record! { "evicted": id => label("evicted") })
        }
        AgentCommand::Prune(args) => prune::run(&channel, &args, context).await,
    }
}

/// Warns about nodes that joined with the same name. Banned agents are ignored, since they receive no SVIDs.
fn warn_about_duplicate_names(agents: &[AttestedAgent]) {
    let admitted = agents.iter().filter(|agent| !agent.wire.banned);
    for shared in DuplicateNodeName::find_among(admitted.map(|agent| &agent.sight)) {
        let (what, fix) = (shared.problem_description(), shared.fix());
        print_note(&format!(
            "\nwarning: {what}, and all of them get the identities of the entries under this name\nnext: {fix}"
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
) -> Result<Vec<AttestedAgent>, Failure> {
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
        agents.extend(response.agents.into_iter().map(AttestedAgent::new));
        page_token = response.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    Ok(agents)
}

/// Fetches presence information and adds it to the agents.
async fn with_sights(agents: Vec<AttestedAgent>, channel: &Channel) -> Vec<AttestedAgent> {
    let mut sights = BTreeMap::new();
    for page in agents.chunks(AGENTS_PER_QUERY_MAX) {
        let ids = page.iter().map(|agent| agent.id.clone());
        sights.extend(fetch_agent_presence(channel, ids.collect()).await);
    }
    let seen = agents.into_iter().map(|agent| {
        let sight = sights.remove(&agent.id).unwrap_or_default();
        AttestedAgent { sight, ..agent }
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
            AttestedAgent::new(agent)
        };
        let before = Timestamp::from_unix_secs(500);
        assert!(agent(499, false).is_gone(before));
        assert!(!agent(500, false).is_gone(before));
        assert!(!agent(499, true).is_gone(before), "its ban stays");
        assert!(!agent(0, false).is_gone(before), "it is attesting");
    }
}
