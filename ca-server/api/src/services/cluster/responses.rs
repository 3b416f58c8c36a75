//! Pure functions that build the cluster service's responses from the state. Lists have a stable order and a maximum
//! length.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mintmark_access::ScopedState;
use mintmark_consensus::{ClockState, RaftRole, RaftStatus};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::convert::ids::selectors_from_state;
use mintmark_proto::issuance::blockers_of;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::explain_entries_response::Match;
use mintmark_proto::mintmark::state::v1::{AuthorityState, Server};
use mintmark_queries::explain::NearMatch;
use mintmark_signer::authority::statement::trust_domain_pin;
use mintmark_state::{PEER_KEY_LIFETIME, State, missing_acknowledgements, peer_key_created_at};

use super::rotation_status::RotationView;
use crate::cluster::witnesses;
use crate::health::{clock_offset_ms, clock_state_name};
use crate::request::error::ApiError;

/// Maximum number of awaited parties listed for an authority.
const AWAITED_NAMES_MAX: usize = 1_000;
/// Maximum selectors per query, more than any process has.
const SELECTORS_MAX: usize = 1_000;
/// Maximum entries per response, closest first.
const MATCHES_MAX: usize = 100;
/// Maximum number of missing selectors in a near match.
const MISSING_SELECTORS_MAX: usize = 4;
/// Maximum agents per response. An alias may cover the whole fleet.
const AGENTS_MAX: usize = 10_000;
/// Maximum banned agents per entry.
const BANNED_AGENTS_MAX: usize = 10;
/// Maximum agents listed in a status.
pub(super) const LISTED_AGENTS_MAX: usize = 100;

/// Status information that is local to this server.
#[derive(Debug)]
pub(super) struct LocalStatus {
    pub(super) node_id: u64,
    pub(super) commit_probe: Option<wire::CommitProbe>,
    /// Whether its vault is sealed.
    pub(super) sealed: bool,
    pub(super) clock: ClockState,
    pub(super) health: wire::Health,
    /// The last health report of each other server.
    pub(super) health_of_others: BTreeMap<u64, wire::Health>,
    pub(super) now: Timestamp,
    /// Reachable members, including this one.
    pub(super) reachable_members: BTreeSet<u64>,
    /// Number of members whose state has diverged from this server's.
    pub(super) diverged_member_count: usize,
    /// The newest format that every server supports, if all servers have reported their version.
    pub(super) common_format_version: Option<u32>,
    /// The newest format supported by each server that has reported its version.
    pub(super) format_by_server: BTreeMap<u64, u32>,
    /// The reason that the last scheduled backup failed.
    pub(super) backup_problem: String,
    /// Servers of this cluster that run in another epoch.
    pub(super) servers_in_other_epochs: Vec<wire::OtherPart>,
    pub(super) started_at: Timestamp,
    /// The open-file limit.
    pub(super) open_files_max: u64,
}

impl LocalStatus {
    /// Returns a server's health report, if there is one.
    fn health_of(&self, node_id: u64) -> Option<wire::Health> {
        if node_id != self.node_id {
            return self.health_of_others.get(&node_id).cloned();
        }
        Some(wire::Health {
            sealed: self.sealed,
            clock: clock_state_name(self.clock).to_owned(),
            clock_offset_ms: clock_offset_ms(self.clock),
            ..self.health.clone()
        })
    }

    /// Returns the replication status of a member, as last reported by the leader.
    fn replication_to(&self, node_id: u64, raft: &RaftStatus) -> Option<wire::Replication> {
        let leader = raft.leader?;
        let health = if leader == self.node_id {
            &self.health
        } else {
            self.health_of_others.get(&leader)?
        };
        let mut reported = health.replication.iter();
        reported.find(|one| one.node_id == node_id).copied()
    }

    fn rotation_view<'a>(&'a self, state: &'a State) -> RotationView<'a> {
        RotationView {
            state,
            connected_agents: self.connected_agents(),
            reachable_members: &self.reachable_members,
            now: self.now,
        }
    }

    /// Counts the agents that have a stream to a reachable server.
    fn connected_agents(&self) -> u64 {
        let others = self.health_of_others.iter();
        let there = others.filter(|(node, _)| self.reachable_members.contains(node));
        let healths = there.map(|(_, health)| health).chain([&self.health]);
        healths.map(|health| u64::from(health.agents)).sum()
    }
}

fn peer_key_status(state: &State, server: &Server) -> wire::PeerKey {
    const GRACE: Duration = Duration::from_hours(24);
    let last = server.peer_key_renewal.as_ref();
    let created_at = peer_key_created_at(server);
    let age = state.last_command_time().since(created_at);
    let renewal_due = state.peer_key_step(server.node_id).is_some();
    wire::PeerKey {
        post_quantum: last
            .is_some_and(|one| one.post_quantum && one.previous_spki_sha256.is_empty()),
        created_at_ms: created_at.unix_millis(),
        renewal_due,
        renewal_overdue: renewal_due && age > PEER_KEY_LIFETIME + GRACE,
    }
}

fn member_status(
    state: &State,
    server: &Server,
    raft: &RaftStatus,
    local_status: &LocalStatus,
) -> wire::Member {
    let node_id = server.node_id;
    wire::Member {
        node_id,
        name: server.name.clone(),
        peer_address: server.peer_address.clone(),
        api_address: server.api_address.clone(),
        voter: raft.voters.contains(&node_id),
        non_voter: server.non_voter,
        peer_key: Some(peer_key_status(state, server)),
        replication: local_status.replication_to(node_id, raft),
        issuing: server.issuing,
        leaving: server.leaving,
        silent: !local_status.reachable_members.contains(&node_id),
        matched_index: matched_index(raft, local_status, node_id),
        health: local_status.health_of(node_id),
        understood_format: local_status
            .format_by_server
            .get(&node_id)
            .copied()
            .unwrap_or(0),
    }
}

/// Returns the part of the status that determines which members can issue.
pub(super) fn issuance_status(
    state: &State,
    raft: &RaftStatus,
    local_status: &LocalStatus,
) -> wire::Status {
    let members = state.servers();
    let members = members.map(|server| member_status(state, server, raft, local_status));
    let ahead = state.last_command_time().since(local_status.now);
    let mut status = wire::Status {
        node_id: local_status.node_id,
        leader: raft.leader.unwrap_or(0),
        members: members.collect(),
        commit_probe: local_status.commit_probe.clone(),
        clock: clock_state_name(local_status.clock).to_owned(),
        clock_offset_ms: clock_offset_ms(local_status.clock),
        cluster_time_ahead_ms: u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX),
        hold: state.issuance_hold().cloned(),
        ..wire::Status::default()
    };
    let blockers = Vec::from_iter(status.members.iter().map(|one| blockers_of(one, &status)));
    for (member, blockers) in status.members.iter_mut().zip(blockers) {
        member.issuing &= blockers.is_empty();
    }
    status
}

pub(super) fn cluster_status(
    state: &State,
    raft: &RaftStatus,
    local_status: &LocalStatus,
) -> wire::Status {
    let streaming_agents = state.streaming_agent_count() as u64;
    let (unconfirmed, overdue) = state.unconfirmed_and_overdue_emergencies();
    let key = state.trust_domain_key();
    let pin = key.and_then(|key| trust_domain_pin(&key.certificate).ok());
    let rotation = local_status.rotation_view(state);
    wire::Status {
        role: role_name(raft.role).to_owned(),
        term: raft.term,
        last_log_index: raft.last_log_index.unwrap_or(0),
        applied_index: raft.applied_log_index.unwrap_or(0),
        // Not derivable from the state: it needs disk access.
        audit_log: None,
        epoch: state.epoch(),
        trust_domain: state
            .trust_domain()
            .map(ToString::to_string)
            .unwrap_or_default(),
        cluster_id: state.cluster_id().map(Vec::from).unwrap_or_default(),
        sealed: local_status.sealed,
        audit_size: state.audit_size(),
        audit_root: state.audit_root().to_vec(),
        bundle_sequence: state.bundle_sequence(),
        settings: state.settings().cloned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        started_at_ms: local_status.started_at.unix_millis(),
        trust_domain_key_pin: pin.map(Vec::from).unwrap_or_default(),
        differing_members: local_status.diverged_member_count as u64,
        format: state.format_version(),
        understood_format: local_status.common_format_version.unwrap_or(0),
        rebirth: state.epoch_start().cloned(),
        backup_post_quantum: state.is_last_backup_post_quantum(),
        backed_up_at_ms: state.last_backup_time().map_or(0, Timestamp::unix_millis),
        unconfirmed_emergencies: u32::try_from(unconfirmed).unwrap_or(u32::MAX),
        overdue_confirmations: u32::try_from(overdue).unwrap_or(u32::MAX),
        backup_problem: local_status.backup_problem.clone(),
        other_parts: local_status.servers_in_other_epochs.clone(),
        replacement: rotation.last_replacement(),
        compromise: rotation.compromise(),
        data_key_version: state.data_key_version(),
        data_key_outdated: state.may_data_key_be_exposed(),
        trust_domain_key_outdated: state.may_trust_domain_key_be_exposed(),
        trust_domain_key_waits_for: state
            .servers_pending_key_change()
            .map(|server| server.name.clone())
            .collect(),
        outdated_pins: state
            .agents_with_outdated_pin()
            .map(|node| node.agent_id.clone())
            .take(LISTED_AGENTS_MAX)
            .collect(),
        open_files_max: local_status.open_files_max,
        witnesses: witnesses::witness_status(state, local_status.now),
        streaming_agents,
        departed_agents: state.departed_agent_count().streaming as u64,
        connected_agents: local_status.connected_agents().min(streaming_agents),
        ..issuance_status(state, raft, local_status)
    }
}

/// Returns a member's last log index. The leader tracks this for all members, but other servers only know their own
/// index.
fn matched_index(raft: &RaftStatus, local_status: &LocalStatus, node_id: u64) -> u64 {
    if node_id == local_status.node_id {
        return raft.last_log_index.unwrap_or(0);
    }
    raft.replicated_through
        .get(&node_id)
        .copied()
        .flatten()
        .unwrap_or(0)
}

/// Returns the standard Raft name of a role.
pub(super) fn role_name(role: RaftRole) -> &'static str {
    match role {
        RaftRole::Learner => "learner",
        RaftRole::Follower => "follower",
        RaftRole::Candidate => "candidate",
        RaftRole::Leader => "leader",
        RaftRole::Stopped => "stopped",
    }
}

/// Lists the authorities, oldest first, and the parties that are blocking activation of the next ones.
pub(super) fn list_authorities(state: &State, now: Timestamp) -> wire::ListAuthoritiesResponse {
    let all = state.all_authorities().chain(state.foreign_authorities());
    let authorities: Vec<_> = all.cloned().collect();
    let waiting = authorities.iter().filter(|authority| {
        !authority.foreign
            && matches!(
                authority.state(),
                AuthorityState::Prepared | AuthorityState::Published
            )
    });
    let missing: BTreeSet<String> = waiting
        .flat_map(|next| missing_acknowledgements(state, &next.id, now))
        .collect();
    let missing = missing.into_iter().take(AWAITED_NAMES_MAX).collect();
    wire::ListAuthoritiesResponse {
        authorities,
        missing,
    }
}

/// A parsed explain request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ExplainQuery {
    spiffe_id: Option<SpiffeId>,
    /// The selectors of the workload in question.
    selectors: Selectors,
}

impl ExplainQuery {
    /// Parses a request.
    ///
    /// # Errors
    /// Fails if the request is empty, or if a field is malformed or too long.
    pub(super) fn from_wire(wire: &wire::ExplainEntriesRequest) -> Result<Self, ApiError> {
        if wire.selectors.len() > SELECTORS_MAX {
            return Err(ApiError::TooLarge {
                item_name: "selectors",
                limit: SELECTORS_MAX,
            });
        }
        let selectors = selectors_from_state("selectors", &wire.selectors)?;
        let id = match wire.spiffe_id.as_str() {
            "" => None,
            text => {
                let id = SpiffeId::parse(text);
                Some(id.map_err(|error| ApiError::invalid("spiffe_id", error))?)
            }
        };
        if id.is_none() && selectors.is_empty() {
            return Err(ApiError::invalid(
                "spiffe_id",
                "or selectors must be specified",
            ));
        }
        Ok(Self {
            spiffe_id: id,
            selectors,
        })
    }
}

/// Returns the agents that may serve an entry.
pub(super) fn serving_agents(
    state: &State,
    view: &ScopedState<'_>,
    entry: &mintmark_proto::mintmark::state::v1::Entry,
    now: Timestamp,
) -> Option<Vec<String>> {
    let query = ExplainQuery::from_wire(&wire::ExplainEntriesRequest {
        spiffe_id: entry.spiffe_id.clone(),
        selectors: Vec::new(),
    });
    let mut matches = explain_entries(state, view, &query.ok()?, now)
        .matches
        .into_iter();
    let own = matches.find(|one| one.entry.as_ref().is_some_and(|one| one.id == entry.id));
    own.map(|one| one.agents)
}

/// Returns the entries for an identity, or the entries that fully or nearly match the selectors, with the agents that
/// may serve them. Missing selectors are only reported if the query includes selectors.
pub(super) fn explain_entries(
    state: &State,
    view: &ScopedState<'_>,
    query: &ExplainQuery,
    now: Timestamp,
) -> wire::ExplainEntriesResponse {
    let ExplainQuery {
        spiffe_id,
        selectors,
    } = query;
    let found = match spiffe_id {
        Some(id) => view.explain_spiffe_id(id, selectors, MATCHES_MAX),
        None => view.explain_selectors(selectors, MISSING_SELECTORS_MAX, MATCHES_MAX),
    };
    let mut agents_left = AGENTS_MAX;
    let shown = |near: NearMatch<'_>| {
        // An alias has no SVID, so list the agents that it covers.
        let may_serve = near.agents.iter().filter(|agent| {
            let live = near.entry.parent_id.is_server() && near.entry.is_live(now);
            state.is_active_agent(agent) && (live || state.is_authorized(agent, near.entry, now))
        });
        // Take at least one agent, because an empty list would imply that no agent serves the entry.
        let agents: Vec<_> = may_serve
            .take(agents_left.max(1))
            .map(ToString::to_string)
            .collect();
        agents_left = agents_left.saturating_sub(agents.len());
        let missing = if selectors.is_empty() {
            &[][..]
        } else {
            &near.missing_selectors
        };
        let is_banned = |agent: &&SpiffeId| view.agent(agent).is_some_and(|node| node.banned);
        // Stop with the list of agents, or every entry would scan the whole fleet.
        let examined = if agents_left > 0 { AGENTS_MAX } else { 0 };
        let inactive = near
            .agents
            .iter()
            .take(examined)
            .filter(|agent| !state.is_active_agent(agent));
        let banned = inactive.filter(is_banned).take(BANNED_AGENTS_MAX);
        Match {
            banned_agents: banned.map(ToString::to_string).collect(),
            entry: Some(near.entry.into()),
            missing: missing.iter().map(Into::into).collect(),
            agents,
        }
    };
    wire::ExplainEntriesResponse {
        matches: found.matches.into_iter().map(shown).collect(),
        truncated: found.truncated,
    }
}
