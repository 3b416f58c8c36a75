//! Lists and describes attested agents.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_cli_common::agent_presence::{format_last_seen, format_node_names};
use mintmark_cli_common::agent_status::AgentStatus;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::spiffe_id::spiffe_id_from_wire;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::pagination::fetch_all;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::header::AGENTS_PER_QUERY_MAX;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{
    AgentSight, LocateAgentsRequest, LocateAgentsResponse,
};
use mintmark_proto::spire::agent as wire;
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::agent::list_agents_request::Filter;
use mintmark_proto::spire::types;
use tonic::transport::Channel;

/// Number of agents per request.
const PAGE_SIZE: i32 = 500;

/// An agent's record, together with its presence information as reported by the servers.
#[derive(Debug)]
pub struct AttestedAgent {
    pub id: String,
    pub wire: types::Agent,
    pub sight: AgentSight,
}

impl AttestedAgent {
    pub fn new(wire: types::Agent) -> Self {
        let id = wire.id.as_ref().map(spiffe_id_from_wire);
        Self {
            id: id.unwrap_or_default(),
            wire,
            sight: AgentSight::default(),
        }
    }

    /// Returns true if the agent's SVID expired before the given time. Returns false for agents that are banned or have
    /// not yet received an SVID.
    pub fn is_gone(&self, before: Timestamp) -> bool {
        let expires = self.wire.x509svid_expires_at;
        !self.wire.banned && expires > 0 && Timestamp::from_unix_secs(expires) < before
    }

    pub fn status(&self, now: Timestamp) -> AgentStatus {
        let expires = Timestamp::from_unix_secs(self.wire.x509svid_expires_at);
        match (self.wire.banned, expires <= now) {
            (true, _) => AgentStatus::Banned,
            (false, true) => AgentStatus::Expired,
            // SPIRE's agents poll, so they are disconnected most of the time.
            (false, false) if self.sight.streams && !self.sight.connected => AgentStatus::Offline,
            (false, false) => AgentStatus::Active,
        }
    }

    pub fn describe(&self, now: Timestamp) -> Record {
        let Self { id, wire, sight } = self;
        let expires = Timestamp::from_unix_secs(wire.x509svid_expires_at);
        let state = self.status(now).name();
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
            "post_quantum": sight.post_quantum => wide("POST-QUANTUM"), label("post-quantum");
        }
    }
}

/// Converts a serial number from the decimal form in SPIRE's API to hexadecimal.
fn hexadecimal(decimal: &str) -> String {
    let serial: Result<u128, _> = decimal.parse();
    serial.map_or_else(|_| String::new(), |serial| format!("{serial:032x}"))
}

pub async fn list(
    client: &mut AgentClient<Channel>,
    consistency: Consistency,
    filter: Option<Filter>,
) -> Result<Vec<AttestedAgent>, Failure> {
    fetch_all(async |page_token| {
        let request = wire::ListAgentsRequest {
            page_size: PAGE_SIZE,
            page_token,
            filter: filter.clone(),
            output_mask: None,
        };
        let page = consistency
            .send_request("list agents", request, |request| {
                client.list_agents(request)
            })
            .await?;
        let agents = page.agents.into_iter().map(AttestedAgent::new);
        Ok((agents.collect(), page.next_page_token))
    })
    .await
}

/// Fetches presence information and adds it to the agents. Warns if it is incomplete.
pub async fn with_sights(agents: Vec<AttestedAgent>, channel: &Channel) -> Vec<AttestedAgent> {
    let mut client =
        ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let (mut sights, mut warnings) = (BTreeMap::new(), BTreeSet::new());
    for page in agents.chunks(AGENTS_PER_QUERY_MAX) {
        let agent_ids = page.iter().map(|agent| agent.id.clone()).collect();
        let call = client.locate_agents(LocateAgentsRequest { agent_ids });
        let located = send_request("locate the agents", call).await;
        warnings.extend(presence_warning(located.as_ref()));
        let located = located.unwrap_or_default().agents.into_iter();
        sights.extend(located.map(|sight| (sight.agent_id.clone(), sight)));
    }
    for warning in warnings {
        print_note(&format!("warning: {warning}"));
    }
    let seen = agents.into_iter().map(|agent| {
        let sight = sights.remove(&agent.id).unwrap_or_default();
        AttestedAgent { sight, ..agent }
    });
    seen.collect()
}

fn presence_warning(located: Result<&LocateAgentsResponse, &Failure>) -> Option<String> {
    match located {
        Ok(response) if response.silent_servers.is_empty() => None,
        Ok(response) => Some(format!(
            "no response from {}, so agents that are connected there appear as offline; see `mintmark cluster status`",
            response.silent_servers.join(", ")
        )),
        Err(failure) => Some(format!(
            "agent names and connection status are unavailable: {}",
            failure.reason()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreachable_server_and_a_failed_lookup_are_warnings() {
        let mut response = LocateAgentsResponse::default();
        assert_eq!(presence_warning(Ok(&response)), None);
        response.silent_servers.push("ca2".to_owned());
        assert!(presence_warning(Ok(&response)).unwrap().contains("ca2"));
        let failure = Failure::from_status("locate", &tonic::Status::internal("broken"));
        assert!(presence_warning(Err(&failure)).unwrap().contains("broken"));
    }

    #[test]
    fn an_agent_is_offline_only_if_it_would_be_connected_while_running() {
        let state = |streams, connected| {
            let mut agent = AttestedAgent::new(types::Agent {
                x509svid_expires_at: 500,
                ..types::Agent::default()
            });
            (agent.sight.streams, agent.sight.connected) = (streams, connected);
            let record = agent.describe(Timestamp::UNIX_EPOCH);
            let mut columns = record.columns(false);
            columns.find(|(title, _)| *title == "STATE").unwrap().1
        };
        assert_eq!(state(true, false), "offline");
        assert_eq!(state(true, true), "active");
        assert_eq!(state(false, false), "active");
    }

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
