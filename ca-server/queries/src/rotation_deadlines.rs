//! How long a manual rotation, or the response to a compromise, waits for each party.
//!
//! Each step has its own deadline, counted from the previous step, so a late step does not use up the time of the next
//! one. An agent that the activation skipped does not delay the revocation as well. After a compromise, the waits add up
//! to less than five minutes. A step waits longer for a majority of the agents: see [`extended_deadline`].

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{AttestedNode, Authority, AuthorityKind};
use mintmark_state::State;

use crate::compromise::{RESPONSE_TIME, must_revoke, unfinished_response};
use crate::rotation::{REVOCATION_GRACE, pending_x509_authority, revocable_from};

/// A step is stalled once it is this much later than in a healthy cluster.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(30);

/// How long a step of a manual rotation waits by default. This allows for a reboot.
const DEFAULT_WAIT: Duration = Duration::from_secs(120);
/// The same wait while most agents are missing.
const DEFAULT_EXTENDED_WAIT: Duration = Duration::from_secs(240);
/// How long a compromised authority keeps signing after its successor is published. This is twice an agent's longest
/// backoff.
const COMPROMISE_ACTIVATION_WAIT: Duration = Duration::from_secs(60);
/// The same wait while most agents are missing. It leaves the others time to renew within [`RESPONSE_TIME`].
pub const COMPROMISE_EXTENDED_WAIT: Duration = Duration::from_secs(150);
/// How long a compromised authority stays trusted after it is superseded and tainted.
pub(crate) const COMPROMISE_REVOCATION_WAIT: Duration = Duration::from_secs(180);
/// Maximum period over which a compromised authority's SVIDs are renewed, which leaves a minute for retries.
pub(crate) const COMPROMISE_SPREAD_MAX: Duration = Duration::from_secs(120);

/// Returns how long a step in the replacement of `outgoing` waits for agents and servers.
pub(crate) fn step_wait(state: &State, outgoing: &Authority) -> Duration {
    match state.running_replacement().map(|one| one.deadline_seconds) {
        _ if must_revoke(state, outgoing) => COMPROMISE_ACTIVATION_WAIT,
        None | Some(0) => DEFAULT_WAIT,
        Some(seconds) => Duration::from_secs(seconds),
    }
}

/// Returns when a successor that was published at this time stops waiting for acknowledgements, or `None` if only the
/// schedule limits the wait.
pub(crate) fn activation_deadline(
    state: &State,
    active: &Authority,
    published: Timestamp,
) -> Option<Timestamp> {
    // Older formats can skip agents only by tainting the active authority, which `keep_old` rules out.
    let keeps_old = state.running_replacement().is_some_and(|one| one.keep_old);
    let can_skip = !keeps_old || state.may_skip_parties(active);
    (must_revoke(state, active) || state.should_replace_authority(active) && can_skip)
        .then(|| published.saturating_add(step_wait(state, active)))
}

/// Returns when the revocation of a tainted authority stops waiting for renewals. They are scheduled to end at
/// `renewed_by`.
pub(crate) fn revocation_deadline(
    state: &State,
    old: &Authority,
    renewed_by: Timestamp,
) -> Timestamp {
    // An operator may have tainted it long before there was a successor to renew from.
    let activations = state.authorities(old.kind()).map(|one| one.activated_at_ms);
    let superseded_ms = activations
        .filter(|at_ms| *at_ms > old.activated_at_ms)
        .min();
    let start = Timestamp::from_unix_millis(old.tainted_at_ms.max(superseded_ms.unwrap_or(0)));
    match state.last_compromise_time() {
        Some(at) if must_revoke(state, old) => {
            let deadline = start.max(at).saturating_add(COMPROMISE_REVOCATION_WAIT);
            // Make up for a late activation, but leave time for the renewals.
            let target = at
                .saturating_add(RESPONSE_TIME)
                .saturating_sub(REVOCATION_GRACE);
            let earliest = renewed_by.max(start.saturating_add(COMPROMISE_REVOCATION_WAIT / 2));
            deadline.min(target.max(earliest))
        }
        _ => start.max(renewed_by).saturating_add(step_wait(state, old)),
    }
}

/// Returns the agents whose renewals the revocation of a tainted X.509 authority still waits for.
///
/// Agents that poll cannot report renewals, so the deadline does not apply to them: their silence does not mean that
/// they are offline.
pub(crate) fn awaited_renewals<'a>(
    state: &'a State,
    old: &'a Authority,
    deadline: Timestamp,
    now: Timestamp,
) -> impl Iterator<Item = &'a AttestedNode> {
    let overdue = state.active_authority(old.kind()).filter(|active| {
        now.since(Timestamp::from_unix_millis(active.published_at_ms)) >= step_wait(state, old)
    });
    let sequence_min = overdue.map_or(0, |active| active.published_sequence);
    state
        .agents_with_svids_signed_by(old, now)
        .filter(move |node| node.acknowledged_bundle_sequence >= sequence_min)
        .filter(move |node| now < deadline || !node.streams)
}

/// Returns the number of agents that lack the next X.509 authority, if its activation has a deadline.
#[must_use]
pub fn agents_lacking_successor(state: &State, now: Timestamp) -> Option<usize> {
    let next = pending_x509_authority(state).filter(|next| next.published_at_ms != 0)?;
    activation_deadline(state, state.active_authority(AuthorityKind::X509)?, now)?;
    let agents = state.agents_to_wait_for(now);
    Some(
        agents
            .filter(|node| node.acknowledged_bundle_sequence < next.published_sequence)
            .count(),
    )
}

/// Returns the later deadline that applies while more than half of the agents are late. The likely cause is then on the
/// servers' side, such as their load balancer, and skipping the agents would cut off the fleet.
///
/// An operator overrides this by tainting the active authority, or by giving a manual rotation a deadline. The
/// revocation of a compromised authority is not extended: agents that know its successor recover automatically.
#[must_use]
pub fn extended_deadline(state: &State, now: Timestamp) -> Option<Timestamp> {
    let kind = AuthorityKind::X509;
    let active = state.active_authority(kind)?;
    let agents = || state.agents_to_wait_for(now);
    let activation = |wait: Duration| {
        let published = Timestamp::from_unix_millis(pending_x509_authority(state)?.published_at_ms);
        let is_extended = now.since(published) >= STALL_TIME
            && !state.activation_is_forced(kind, now)
            && agents_lacking_successor(state, now)? > agents().count() / 2;
        is_extended.then(|| published.saturating_add(wait))
    };
    let revocation = |old: &Authority| {
        let late = agents().filter(|node| {
            node.streams
                && node.acknowledged_bundle_sequence >= active.published_sequence
                && node.replaced_sequence < old.tainted_sequence
        });
        let due = revocable_from(state, old);
        let is_extended = old.tainted
            && state.should_withdraw_authority(old)
            && now.since(due) >= STALL_TIME
            && late.count() > agents().count() / 2;
        is_extended.then(|| due.saturating_add(DEFAULT_EXTENDED_WAIT))
    };
    if must_revoke(state, active) {
        activation(COMPROMISE_EXTENDED_WAIT)
    } else if state.running_replacement()?.deadline_seconds != 0
        || unfinished_response(state).is_some()
    {
        None
    } else if state.should_replace_authority(active) {
        activation(DEFAULT_EXTENDED_WAIT)
    } else {
        state.authorities(kind).filter_map(revocation).max()
    }
}
