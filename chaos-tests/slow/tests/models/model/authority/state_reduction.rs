//! Removes the parts of a state that no longer affect behaviour.
//!
//! Merges states that are indistinguishable from now on, so that all of them can be visited. It
//! discards only data that no rule, property or settling step reads any more: expired SVIDs, the
//! history of an authority that no longer signs, and bundles that every agent has superseded.
//! Interchangeable agents are sorted. This cannot hide a violation: each one is checked in the
//! state where it occurs, and a failed rotation is recorded in the state.

use super::rules::{ALL_SERVERS, AuthorityPhase};
use super::{Authority, ProtocolBug, State, authority_bit};

/// An SVID that is over, or none.
const OVER: u8 = 0;

/// Forgets all of it.
pub fn remove_irrelevant_state(state: &mut State, bug: Option<ProtocolBug>) {
    let now = state.now;
    for id in 0..state.authorities.len() {
        let authority = &mut state.authorities[id];
        forget_uses(authority, now);
        if authority.phase >= AuthorityPhase::Old {
            authority.proven = ALL_SERVERS;
            authority.named_servers = 0;
            authority.prepared_at = 0;
            authority.published = 0;
            for agent in &mut state.agents {
                agent.named &= !authority_bit(id);
            }
        }
    }
    for agent in &mut state.agents {
        agent.svid = agent.svid.filter(|(_, until)| *until > now);
        if agent.recorded_until <= now {
            agent.recorded_until = OVER;
        }
    }
    if bug != Some(ProtocolBug::OlderBundleTaken) {
        forget_bundles(state);
    }
    state.agents.sort_unstable();
}

fn forget_uses(authority: &mut Authority, now: u8) {
    for last in [&mut authority.last_svid, &mut authority.truly_last_svid] {
        if last.is_some_and(|last| last < now) {
            *last = Some(OVER);
        }
    }
}

/// A bundle is delivered to agents that hold an older one; those that hold none get the newest.
fn forget_bundles(state: &mut State) {
    let held = state.agents.iter().filter_map(|agent| agent.holds);
    let least = held.map(|(sequence, _)| usize::from(sequence)).min();
    let newest = state.bundles.len().saturating_sub(1);
    let behind = least.unwrap_or(newest).min(newest);
    for bundle in &mut state.bundles[..behind] {
        *bundle = 0;
    }
}
