//! Records evictions for as long as an evicted agent could reconnect with an old SVID.
//!
//! Every eviction since `complete_since` is recorded. Dropping an eviction advances that time, so a gap in the record
//! can only cause an agent to be rejected. `unknown_agents` uses this to distinguish lost agents from evicted agents.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::state::v1 as wire;
use mintmark_proto::mintmark::state::v1::Rebirth;
use sha2::{Digest as _, Sha256};

use crate::State;
use crate::agents::RESUME_OFFLINE_MAX;
use crate::core::apply_context::ISSUANCE_CLOCK_SKEW_MAX;

/// Maximum number of recorded evictions. Each takes about 150 bytes of memory on every server.
pub const EVICTIONS_MAX: usize = 100_000;

/// Evictions, keyed by the hash of the agent's SPIFFE ID, because its path may contain a join token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Evictions {
    complete_since: Timestamp,
    by_agent: BTreeMap<[u8; 32], Timestamp>,
    by_time: BTreeSet<(Timestamp, [u8; 32])>,
}

impl Evictions {
    /// Creates an eviction record that is complete from the given time onwards.
    pub(crate) fn starting_at(complete_since: Timestamp) -> Self {
        Self {
            complete_since,
            by_agent: BTreeMap::new(),
            by_time: BTreeSet::new(),
        }
    }

    pub(super) fn complete_since(&self) -> Timestamp {
        self.complete_since
    }

    pub(crate) fn insert(&mut self, agent: &SpiffeId, now: Timestamp) {
        self.put(hash(agent), now);
        while self.by_agent.len() > EVICTIONS_MAX {
            self.drop_oldest();
        }
    }

    fn put(&mut self, agent: [u8; 32], at: Timestamp) {
        if let Some(before) = self.by_agent.insert(agent, at) {
            self.by_time.remove(&(before, agent));
        }
        self.by_time.insert((at, agent));
    }

    fn drop_oldest(&mut self) {
        if let Some((at, agent)) = self.by_time.pop_first() {
            self.by_agent.remove(&agent);
            self.complete_since = self.complete_since.max(latest_issue(at));
        }
    }

    /// Drops evictions that are old enough that the agent could no longer resume anyway.
    pub(crate) fn prune(&mut self, now: Timestamp) {
        let is_over = |at: Timestamp| now.since(latest_issue(at)) > RESUME_OFFLINE_MAX;
        while self.by_time.first().is_some_and(|(at, _)| is_over(*at)) {
            self.drop_oldest();
        }
    }

    /// Returns true if the agent was evicted after the given SVID issuance time.
    pub(super) fn was_evicted_since(&self, agent: &SpiffeId, issued_at: Timestamp) -> bool {
        let evicted_at = self.by_agent.get(&hash(agent));
        evicted_at.is_some_and(|at| issued_at <= latest_issue(*at))
    }

    pub(crate) fn encode(&self) -> wire::Evictions {
        let evicted = self.by_time.iter().map(|(at, agent)| wire::Eviction {
            agent_sha256: agent.to_vec(),
            at_ms: at.unix_millis(),
        });
        wire::Evictions {
            complete_since_ms: self.complete_since.unix_millis(),
            evicted: evicted.collect(),
        }
    }

    pub(crate) fn decode(wire: &wire::Evictions) -> Option<Self> {
        let mut evictions = Self::starting_at(Timestamp::from_unix_millis(wire.complete_since_ms));
        for one in &wire.evicted {
            let agent = <[u8; 32]>::try_from(&*one.agent_sha256).ok()?;
            evictions.put(agent, Timestamp::from_unix_millis(one.at_ms));
        }
        Some(evictions)
    }

    /// Records the denials as evictions, so that they still apply when the next epoch replaces the list.
    pub(crate) fn remember_denied(&mut self, rebirth: &Rebirth, now: Timestamp) {
        let denied = rebirth.denied_agents.iter();
        for agent in denied.filter_map(|agent| SpiffeId::parse(agent).ok()) {
            self.insert(&agent, now);
        }
    }
}

impl State {
    /// Starts recording evictions. In a new cluster the record is complete, because no agent has an SVID yet.
    pub(crate) fn start_recording_evictions(&mut self, now: Timestamp) {
        let is_new = self
            .authorities
            .iter()
            .all(|authority| authority.last_svid_not_after_ms == 0);
        let complete_since = if is_new {
            Timestamp::UNIX_EPOCH
        } else {
            latest_issue(now)
        };
        self.evictions = Some(Evictions::starting_at(complete_since));
    }

    /// Returns true if the agent has a recorded eviction and has not attested since.
    #[must_use]
    pub fn was_evicted(&self, agent: &SpiffeId) -> bool {
        let evictions = self.evictions.as_ref();
        let was = evictions.is_some_and(|known| known.by_agent.contains_key(&hash(agent)));
        was && self.nodes.get(agent).is_none()
    }
}

/// Returns the latest possible issuance time of an SVID that predates an eviction, allowing for the signing server's
/// clock being ahead.
fn latest_issue(evicted_at: Timestamp) -> Timestamp {
    evicted_at.saturating_add(ISSUANCE_CLOCK_SKEW_MAX)
}

fn hash(agent: &SpiffeId) -> [u8; 32] {
    Sha256::digest(agent.as_str()).into()
}
