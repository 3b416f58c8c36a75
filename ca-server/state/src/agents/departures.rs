//! Decides which nodes have departed, and expires their records.
//!
//! - A node departs when cluster time passes the expiry of its agent's SVID. This is derived from its record, so it needs
//!   no command, and ends when the agent returns.
//! - A record expires only after its agent has lost the ability to resume. Bans never expire.
//! - Expiry is not an eviction. It withdraws no access, so a restore has nothing to replay.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::state::v1::AttestedNode;

use super::downtime::COUNTED_GAP_MAX;
use super::{JOIN_TOKEN_METHOD, RESUME_OFFLINE_MAX};
use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::event::Event;

/// How long an agent that has attested may wait for its SVID without counting as departed.
const FIRST_SVID_WAIT: Duration = Duration::from_secs(300);

/// How long a departed node's record is kept. The margin absorbs the part of a clock jump that counts as uptime.
pub const DEPARTED_RECORD_RETENTION: Duration =
    RESUME_OFFLINE_MAX.saturating_add(COUNTED_GAP_MAX.saturating_mul(2));

/// Maximum number of records that expire in one command, since each appends audit events.
const EXPIRED_RECORDS_MAX: usize = 500;

fn departure_time(record: &AttestedNode) -> Timestamp {
    Timestamp::from_unix_millis(record.attested_at_ms)
        .saturating_add(FIRST_SVID_WAIT)
        .max(Timestamp::from_unix_millis(record.svid_not_after_ms))
}

/// Returns true if the node has departed at the cluster time `now`. A banned node is neither present nor departed.
#[must_use]
pub fn has_departed(record: &AttestedNode, now: Timestamp) -> bool {
    !record.banned && departure_time(record) < now
}

/// Returns true if only this record prevents the reuse of single-use evidence. Tokens and instances have their own.
fn prevents_second_join(record: &AttestedNode) -> bool {
    !record.can_reattest
        && record.instance.is_empty()
        && record.attestation_type != JOIN_TOKEN_METHOD
}

/// A number of agents that are not banned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgentCount {
    /// Streaming and polling agents.
    pub all: usize,
    /// The agents that keep a stream open while they run.
    pub streaming: usize,
}

/// Agents in order of departure, and whether each streams.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct DepartureQueue {
    agents: BTreeMap<(Timestamp, SpiffeId), bool>,
    streaming: usize,
}

impl DepartureQueue {
    fn insert(&mut self, key: (Timestamp, SpiffeId), streams: bool) {
        self.agents.insert(key, streams);
        self.streaming = self.streaming.saturating_add(streams.into());
    }

    fn remove(&mut self, key: &(Timestamp, SpiffeId)) -> bool {
        let streams = self.agents.remove(key).unwrap_or(false);
        self.streaming = self.streaming.saturating_sub(streams.into());
        streams
    }

    fn count(&self) -> AgentCount {
        AgentCount {
            all: self.agents.len(),
            streaming: self.streaming,
        }
    }
}

/// An index of the agents that are not banned, so that neither counting nor expiry has to scan the records.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Departures {
    now: Timestamp,
    present: DepartureQueue,
    departed: DepartureQueue,
}

impl Departures {
    pub(super) fn insert(&mut self, id: &SpiffeId, record: &AttestedNode) {
        if !record.banned {
            let key = (departure_time(record), id.clone());
            self.queue_of(record).insert(key, record.streams);
        }
    }

    pub(super) fn remove(&mut self, id: &SpiffeId, record: &AttestedNode) {
        self.queue_of(record)
            .remove(&(departure_time(record), id.clone()));
    }

    fn queue_of(&mut self, record: &AttestedNode) -> &mut DepartureQueue {
        if has_departed(record, self.now) {
            &mut self.departed
        } else {
            &mut self.present
        }
    }

    /// Returns the agents that have departed since the last call.
    pub(super) fn set_time(&mut self, now: Timestamp) -> Vec<SpiffeId> {
        self.now = now;
        let mut ids = Vec::new();
        while let Some((key, _)) = self.present.agents.first_key_value()
            && key.0 < now
        {
            let key = key.clone();
            ids.push(key.1.clone());
            let streams = self.present.remove(&key);
            self.departed.insert(key, streams);
        }
        ids
    }
}

impl State {
    /// Call whenever the cluster time or the format may have changed.
    pub(crate) fn update_departures(&mut self) {
        self.record_downtime(self.nodes.departures.now);
        for agent in self.nodes.departures.set_time(self.now) {
            self.log_presence(agent, false);
        }
    }

    pub(crate) fn prune_departed_agents(&mut self, context: &mut ApplyContext<'_>) {
        let Some(downtime) = &mut self.downtime else {
            return;
        };
        let Some(cutoff) = downtime.retain_uptime(DEPARTED_RECORD_RETENTION, context.now) else {
            return;
        };
        let departed = self.nodes.departures.departed.agents.keys();
        let expired: Vec<SpiffeId> = departed
            .take_while(|(at, _)| *at < cutoff)
            .filter(|(_, id)| !self.agent_record(id).is_some_and(prevents_second_join))
            .map(|(_, id)| id.clone())
            .take(EXPIRED_RECORDS_MAX)
            .collect();
        for agent in expired {
            self.remove_expired_agent(context, agent);
        }
    }

    /// Recording this as an eviction would let node turnover crowd real evictions out of the state, and out of a restore.
    pub(super) fn remove_expired_agent(&mut self, context: &mut ApplyContext<'_>, agent: SpiffeId) {
        let leaf = leaf_with_subject(context, "agent.expire", agent.to_string());
        self.append_leaf(context, leaf);
        // A restore skips deletions with this reason.
        self.delete_agent_record(context, &agent, "expired");
        context.emit(Event::AgentRemoved(agent));
    }

    /// Returns true if the agent has a record, and its node has departed.
    #[must_use]
    pub fn is_departed_agent(&self, agent: &SpiffeId) -> bool {
        self.agent_record(agent)
            .is_some_and(|record| has_departed(record, self.now))
    }

    /// Counts the agents that have not departed.
    #[must_use]
    pub fn present_agent_count(&self) -> AgentCount {
        self.nodes.departures.present.count()
    }

    /// Counts the departed agents whose records have not expired yet.
    #[must_use]
    pub fn departed_agent_count(&self) -> AgentCount {
        self.nodes.departures.departed.count()
    }

    /// Returns the agents that a rotation waits for, in ID order: those that hold an SVID, and whose node has neither
    /// departed nor been replaced.
    pub fn agents_to_wait_for(&self, now: Timestamp) -> impl Iterator<Item = &AttestedNode> {
        self.agent_records()
            .filter(|node| !node.banned && !node.node_replaced)
            .filter(move |node| node.svid_not_after_ms > now.unix_millis())
    }
}
