//! How long verifiers may cache the OpenID key set, and therefore how long a JWT key is published before it signs.
//!
//! A response never stays fresh beyond the time from which a key that it lacks can sign. Only a later taint or
//! compromise of the active key breaks that promise. `rotation` keeps an old key listed until its tokens have expired.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};
use mintmark_state::{State, authority_validity, new_authority_lifetime};

const CACHE_PERIOD_MAX: Duration = Duration::from_secs(300);
/// Covers the skew between the servers' clocks, and responses in transit.
const MARGIN_MAX: Duration = Duration::from_secs(10);

/// Short-lived keys need a shorter period, so that the wait fits into their rotation schedule.
fn cache_period(key_lifetime: Duration) -> Duration {
    CACHE_PERIOD_MAX.min(key_lifetime / 10)
}

fn margin(period: Duration) -> Duration {
    MARGIN_MAX.min(period)
}

fn lifetime(key: &Authority) -> Duration {
    let validity = authority_validity(key);
    validity.not_after.since(validity.issue_time())
}

/// Returns when a key that is published at this time can replace `active`, or `None` if it does not wait.
fn takeover_time(state: &State, active: &Authority, published: Timestamp) -> Option<Timestamp> {
    // Without an issuer, no server serves the key set.
    if state.settings()?.jwt_issuer.is_empty() || state.needs_emergency_replacement(active) {
        return None;
    }
    let period = cache_period(lifetime(active));
    let latest = authority_validity(active).not_after.saturating_sub(period);
    let lead_time = period.saturating_add(margin(period));
    Some(published.saturating_add(lead_time).min(latest))
}

/// Returns when every cached key set contains `next`, or `None` if its activation does not wait for that.
#[must_use]
pub fn earliest_activation_for_verifiers(
    state: &State,
    next: &Authority,
    now: Timestamp,
) -> Option<Timestamp> {
    if next.kind() != AuthorityKind::Jwt {
        return None;
    }
    let published = match next.published_at_ms {
        0 => now,
        at_ms => Timestamp::from_unix_millis(at_ms),
    };
    let takeover = takeover_time(state, state.active_authority(next.kind())?, published)?;
    // If the CA TTL was cut to a few minutes, every successor would otherwise expire while it waits.
    Some(takeover.min(published.saturating_add(lifetime(next) / 2)))
}

/// Returns the `max-age` of a key set from a state that may be `state_age` behind the cluster's, or `None` if the
/// state is too old to serve.
#[must_use]
pub fn key_set_max_age(state: &State, state_age: Duration, now: Timestamp) -> Option<Duration> {
    let kind = AuthorityKind::Jwt;
    let active = state.active_authority(kind)?;
    // A successor may be activated at any moment, and its own lifetime then sets the wait.
    let shortest = state
        .authorities(kind)
        .filter(|key| key.state() == AuthorityState::Published)
        .chain([active])
        .map(lifetime)
        .fold(new_authority_lifetime(state.settings()?, kind), Ord::min);
    let period = cache_period(shortest);
    let remaining = period.checked_sub(Duration::from_secs(state_age.as_secs()))?;
    let takeover = takeover_time(state, active, now).unwrap_or(now);
    Some(remaining.min(takeover.since(now).saturating_sub(margin(period))))
}
