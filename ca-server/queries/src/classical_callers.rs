//! Finds the callers that `--require-post-quantum` locks out, and the ML-DSA entries that depend on them.
//!
//! The result comes from records, not connections, so it covers offline nodes and is the same on every server.

use std::collections::BTreeMap;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::cluster::v1::ClassicalCallers;
use mintmark_proto::mintmark::state::v1::AttestedNode;
use mintmark_records::agent_version::supports_ml_dsa;
use mintmark_state::{RESUME_OFFLINE_MAX, State};

/// The effect of a classical agent on the ML-DSA entries under it, in ascending severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Exposed,
    Unserved,
}

/// Scans all agents and entries, and walks the agents under each distinct parent once.
#[must_use]
pub fn classical_callers(state: &State, now: Timestamp) -> ClassicalCallers {
    let agents = state
        .agent_records()
        .filter(|agent| has_usable_classical_key(agent, now));
    let privileged = state.ids_leading_to_roles().into_iter();
    let privileged = privileged.filter(|id| is_classical_operator(state, id, now));
    let mut found = ClassicalCallers {
        agents: agents.map(|agent| agent.agent_id.clone()).collect(),
        privileged_ids: privileged.map(|id| id.to_string()).collect(),
        ..ClassicalCallers::default()
    };
    if found.agents.is_empty() {
        return found;
    }
    let mut by_parent = BTreeMap::new();
    for entry in state
        .entries()
        .filter(|entry| entry.key_type.is_post_quantum() && entry.is_live(now))
    {
        let worst = by_parent.entry(&entry.parent_id).or_insert_with(|| {
            let agents = state.entry_graph().agents_under(&entry.parent_id);
            agents.filter_map(|id| effect_of(state, id, now)).max()
        });
        match worst {
            Some(Effect::Unserved) => found.unserved_entries.push(entry.id.to_string()),
            Some(Effect::Exposed) => found.exposed_entries.push(entry.id.to_string()),
            None => {}
        }
    }
    found
}

fn has_usable_classical_key(agent: &AttestedNode, now: Timestamp) -> bool {
    let last_seen = Timestamp::from_unix_millis(agent.last_issued_at_ms.max(agent.attested_at_ms));
    let is_usable =
        now.since(last_seen) <= RESUME_OFFLINE_MAX || now.unix_millis() < agent.svid_not_after_ms;
    is_usable && !agent.post_quantum && !agent.banned
}

fn is_classical_operator(state: &State, id: &SpiffeId, now: Timestamp) -> bool {
    let entries = || {
        state
            .entries_by_spiffe_id(id)
            .filter(move |entry| entry.is_live(now))
    };
    let has_role = state.roles_by_id(id, now).iter().next().is_some();
    (has_role || entries().any(|entry| entry.admin))
        && entries().any(|entry| !entry.key_type.is_post_quantum())
}

fn effect_of(state: &State, id: &SpiffeId, now: Timestamp) -> Option<Effect> {
    let agent = state
        .agent_record(id)
        .filter(|agent| has_usable_classical_key(agent, now))?;
    // Only SPIRE's agents poll. An agent that has just joined has neither polled nor opened a stream.
    let has_connected = agent.streams || agent.delivered_bundle_sequence != 0;
    let is_refused = state.requires_post_quantum();
    let can_deliver =
        !is_refused && agent.streams && supports_ml_dsa(&agent.agent_version) == Some(true);
    if has_connected && !can_deliver && !state.is_departed_agent(id) {
        Some(Effect::Unserved)
    } else {
        (!is_refused).then_some(Effect::Exposed)
    }
}
