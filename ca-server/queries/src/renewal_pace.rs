//! How fast agents renew the SVIDs of a tainted authority.
//!
//! Agents park their requests at the servers, whose spare capacity sets the pace. The taint's spread paces agents that
//! cannot do that, and tells the others when a fixed deadline makes their requests urgent.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{AttestedNode, Authority, AuthorityKind, AuthorityState};
use mintmark_state::{FORMAT_RENEWAL_PROGRESS, State};

use crate::rotation::{REVOCATION_GRACE, SVID_REPLACEMENT_PERIOD_MIN, revocable_from};
use crate::rotation_deadlines::COMPROMISE_SPREAD_MAX;

/// How often a server reports its backlog. It is half of the shortest deadline that a rotation can have.
pub const BACKLOG_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The SVIDs per second that a spread asks of servers without a CPU quota.
const SPREAD_PER_SECOND: u64 = 150;
/// The assumed renewal rate of servers with one core each, until there is progress to measure.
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

/// Returns true if the revocation after a rotation's taint waits for as long as the servers need.
fn can_wait_for_capacity(state: &State, authority: &Authority) -> bool {
    state.format_version() >= FORMAT_RENEWAL_PROGRESS
        && authority.kind() == AuthorityKind::X509
        && !state.is_authority_compromised(authority)
}

/// Returns true if an operator tainted the authority directly, which is as urgent as a compromise.
#[must_use]
pub const fn is_manual_taint(tainted: &Authority) -> bool {
    tainted.taint_spread_seconds == 0
}

/// Returns true if the renewals for this taint have no fixed deadline.
#[must_use]
pub fn is_routine_taint(state: &State, tainted: &Authority) -> bool {
    !is_manual_taint(tainted) && can_wait_for_capacity(state, tainted)
}

/// Returns how long agents wait before they request renewals. After a manual taint, the successor may not exist yet, and
/// peers must receive it before they see its SVIDs.
#[must_use]
pub fn background_delay(state: &State, tainted: &Authority) -> Duration {
    if is_manual_taint(tainted) {
        bundle_delivery_time(state)
    } else {
        Duration::ZERO
    }
}

/// Returns the spread to send to agents. A compromise also shortens that of an earlier taint.
#[must_use]
pub fn announced_spread(state: &State, tainted: &Authority) -> Duration {
    let recorded = Duration::from_secs(tainted.taint_spread_seconds);
    if is_manual_taint(tainted) {
        replacement_period(state, SPREAD_PER_SECOND).min(COMPROMISE_SPREAD_MAX)
    } else if state.is_authority_compromised(tainted) {
        recorded.min(COMPROMISE_SPREAD_MAX)
    } else {
        recorded
    }
}

/// Returns the spread that the authority would get if it were tainted now. Older agents do not adapt to the servers, so a
/// small CPU `quota`, in cores, prolongs it.
#[must_use]
pub fn renewal_spread(
    state: &State,
    authority: &Authority,
    quota: Option<f64>,
    now: Timestamp,
) -> Duration {
    let affordable = quota.map_or(u64::MAX, |cores| {
        (cores * EXPECTED_PER_SECOND as f64) as u64
    });
    let period = replacement_period(state, affordable.min(SPREAD_PER_SECOND));
    // If no agent follows the spread, a long one would only prolong the wait for a stuck node.
    let is_unused = can_wait_for_capacity(state, authority) && !has_older_agents(state, now);
    if is_unused || state.is_authority_compromised(authority) {
        period.min(COMPROMISE_SPREAD_MAX)
    } else {
        period
    }
}

/// Returns a spread for all valid SVIDs. It is capped at the time that regular renewal would take.
fn replacement_period(state: &State, per_second: u64) -> Duration {
    let valid = u64::try_from(state.unexpired_serial_count()).unwrap_or(u64::MAX);
    let half_life = state
        .settings()
        .map_or(0, |settings| settings.x509_svid_ttl_seconds / 2);
    let seconds = valid.checked_div(per_second).unwrap_or(u64::MAX);
    Duration::from_secs(seconds.min(half_life)).max(SVID_REPLACEMENT_PERIOD_MIN)
}

/// Returns true if an agent that knows the active authority predates background requests, or reports no release.
fn has_older_agents(state: &State, now: Timestamp) -> bool {
    let sequence = state
        .active_authority(AuthorityKind::X509)
        .map_or(0, |one| one.published_sequence);
    let release = |node: &AttestedNode| {
        let mut numbers = node
            .agent_version
            .split('.')
            .map(|text| text.parse::<u32>().ok());
        Some((numbers.next()??, numbers.next()??))
    };
    state
        .agents_to_wait_for(now)
        .filter(|node| node.acknowledged_bundle_sequence >= sequence)
        .any(|node| release(node) < Some((0, 7)))
}

/// Returns true if a server has recently reported that renewals are waiting for its capacity.
pub(crate) fn awaits_capacity(state: &State, now: Timestamp) -> bool {
    let reported = Timestamp::from_unix_millis(state.renewal_progress().backlog_at_ms);
    now.since(reported) < BACKLOG_REPORT_INTERVAL.saturating_mul(3)
}

/// Estimates how long the renewals take from the authority's taint.
pub(crate) fn expected_renewal_time(state: &State, old: &Authority, now: Timestamp) -> Duration {
    if has_older_agents(state, now) {
        return if old.tainted {
            announced_spread(state, old)
        } else {
            renewal_spread(state, old, None, now)
        };
    }
    let seconds = state.unexpired_serial_count() as u64 / EXPECTED_PER_SECOND;
    Duration::from_secs(seconds).max(SVID_REPLACEMENT_PERIOD_MIN)
}

fn finished_agents(state: &State, old: &Authority, now: Timestamp) -> usize {
    state
        .agents_to_wait_for(now)
        .filter(|node| node.replaced_sequence >= old.tainted_sequence)
        .count()
}

/// Estimates how many of the `awaited` agents will not have renewed by `deadline`, at the rate since the taint.
pub(crate) fn agents_missing_deadline(
    state: &State,
    old: &Authority,
    awaited: usize,
    deadline: Timestamp,
    now: Timestamp,
) -> usize {
    let elapsed = now.since(Timestamp::from_unix_millis(old.tainted_at_ms));
    if elapsed < SVID_REPLACEMENT_PERIOD_MIN {
        return 0;
    }
    let in_time = (finished_agents(state, old, now) as u64)
        .saturating_mul(deadline.since(now).as_secs())
        .checked_div(elapsed.as_secs())
        .unwrap_or(0);
    awaited.saturating_sub(usize::try_from(in_time).unwrap_or(usize::MAX))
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
    let done = finished_agents(state, old, now);
    let count = |agents: usize| u32::try_from(agents).unwrap_or(u32::MAX);
    let total = elapsed.saturating_mul(count(done.saturating_add(awaited)));
    let renewals = if elapsed < SVID_REPLACEMENT_PERIOD_MIN {
        expected_renewal_time(state, old, now)
    } else {
        total.checked_div(count(done)).unwrap_or(total)
    };
    let end = tainted_at
        .saturating_add(renewals.max(SVID_REPLACEMENT_PERIOD_MIN))
        .saturating_add(REVOCATION_GRACE);
    if awaits_capacity(state, now) {
        end
    } else {
        end.min(revocable_from(state, old))
    }
}
