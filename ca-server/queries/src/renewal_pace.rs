//! How fast agents renew the SVIDs of a tainted authority.
//!
//! The taint's spread is the slowest pace. Servers speed it up by giving agents turns (`mintmark_fanout`).

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};
use mintmark_state::State;

use crate::rotation::{
    REVOCATION_GRACE, SVID_REPLACEMENT_PERIOD_MIN, renewal_spread, revocable_from,
    tainted_svid_replacement_period,
};
use crate::rotation_deadlines::COMPROMISE_SPREAD_MAX;

/// The assumed renewal rate with turns, until there is progress to measure.
const EXPECTED_PER_SECOND: u64 = 400;
/// A planning run may scan all agents, and their reports keep causing runs. This pause keeps the total cost linear.
const PLANNING_PAUSE_PER_AGENT: Duration = Duration::from_micros(50);

/// Returns how long it takes a new bundle to reach the connected agents: a millisecond each, and at least two seconds.
pub(crate) fn bundle_delivery_time(state: &State) -> Duration {
    Duration::from_millis(state.present_agent_count().all.max(2_000) as u64)
}

/// Returns how long the rotation job rests while it waits for agents. It never rests while issuance waits for it.
#[must_use]
pub fn planning_pause(state: &State) -> Duration {
    let mut waits_for_agents = false;
    for one in state.all_authorities() {
        match (one.state(), one.tainted) {
            (AuthorityState::Active, true) | (AuthorityState::Prepared, _) => {
                return Duration::ZERO;
            }
            (AuthorityState::Old, true) | (AuthorityState::Published, _) => waits_for_agents = true,
            _ => {}
        }
    }
    let agents = u32::try_from(state.present_agent_count().all).unwrap_or(u32::MAX);
    PLANNING_PAUSE_PER_AGENT.saturating_mul(if waits_for_agents { agents } else { 0 })
}

/// Returns true if an X.509 authority is tainted, and its SVIDs can be replaced now.
#[must_use]
pub fn may_start_turns(state: &State, now: Timestamp) -> bool {
    let kind = AuthorityKind::X509;
    state.authorities(kind).any(|one| one.tainted)
        && state.active_authority(kind).is_some_and(|active| {
            // It may have been activated without acknowledgements.
            let published = Timestamp::from_unix_millis(active.published_at_ms);
            state.is_signing_authority(&active.id, now)
                && now.since(published) >= bundle_delivery_time(state)
        })
}

/// Returns the spread to send to agents. A manual taint records none, and is as urgent as a compromise.
#[must_use]
pub fn announced_spread(state: &State, tainted: &Authority) -> Duration {
    match tainted.taint_spread_seconds {
        0 => tainted_svid_replacement_period(state).min(COMPROMISE_SPREAD_MAX),
        seconds => Duration::from_secs(seconds),
    }
}

/// Estimates how long the renewals would take if the authority were tainted now.
pub(crate) fn expected_renewal_time(state: &State, old: &Authority, now: Timestamp) -> Duration {
    let spread = renewal_spread(state, old);
    // Older agents get no turns.
    let is_older = |version: &str| version.starts_with("0.3.") || version.starts_with("0.4.");
    if state
        .agents_to_wait_for(now)
        .any(|node| is_older(&node.agent_version))
    {
        return spread;
    }
    let seconds = state.unexpired_serial_count() as u64 / EXPECTED_PER_SECOND;
    Duration::from_secs(seconds)
        .max(SVID_REPLACEMENT_PERIOD_MIN)
        .min(spread)
}

/// Estimates when a tainted authority can be revoked, while `awaited` agents have yet to renew.
pub(crate) fn expected_revocation(
    state: &State,
    old: &Authority,
    awaited: usize,
    now: Timestamp,
) -> Timestamp {
    let tainted_at = Timestamp::from_unix_millis(old.tainted_at_ms);
    let elapsed = now.since(tainted_at);
    let agents = state.agents_to_wait_for(now);
    let done = agents
        .filter(|node| node.replaced_sequence >= old.tainted_sequence)
        .count();
    let count = |agents: usize| u32::try_from(agents).unwrap_or(u32::MAX);
    let total = elapsed.saturating_mul(count(done.saturating_add(awaited)));
    let renewals = if elapsed < SVID_REPLACEMENT_PERIOD_MIN {
        expected_renewal_time(state, old, now)
    } else {
        total.checked_div(count(done)).unwrap_or(total)
    };
    let end = tainted_at.saturating_add(renewals.max(SVID_REPLACEMENT_PERIOD_MIN));
    end.saturating_add(REVOCATION_GRACE)
        .min(revocable_from(state, old))
}
