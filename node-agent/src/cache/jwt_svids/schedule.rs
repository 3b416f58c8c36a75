//! Decides whether a token is in use, and when to renew it.
//!
//! Callers with a steady interval fetch every renewed token. Callers that stop leave at most one unused.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;

use crate::issuer::IssuedToken;

/// The renewal window, in percent of the TTL. The rest of the first half lets the server collect a batch.
const EARLIEST_PERCENT: u32 = 40;
const LATEST_PERCENT: u32 = 48;
/// The time between renewals. It is late in the window, because a shorter cycle issues more tokens.
const CYCLE_PERCENT: u32 = 47;
/// A longer gap between fetches ends a period of use. This admits callers that return just after half of the TTL.
const GAP_MAX_PERCENT: u32 = 60;

fn percent_of_ttl(token: &IssuedToken, percent: u32) -> Duration {
    token.expires_at.since(token.issued_at) / 100 * percent
}

/// A period in which callers keep fetching tokens for one entry and audience.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    first_fetch: Timestamp,
    last_fetch: Timestamp,
    last_gap: Duration,
}

impl Usage {
    pub(super) fn after_fetch(before: Option<Self>, token: &IssuedToken, now: Timestamp) -> Self {
        let gap_max = percent_of_ttl(token, GAP_MAX_PERCENT);
        let ongoing = before.filter(|usage| now.since(usage.last_fetch) <= gap_max);
        Self {
            first_fetch: ongoing.map_or(now, |usage| usage.first_fetch),
            last_fetch: now,
            last_gap: ongoing.map_or(Duration::ZERO, |usage| now.since(usage.last_fetch)),
        }
    }

    /// Returns when to renew the token, unless it will by then have been idle for longer than it was in use. Tokens with
    /// the same `node_seed` and TTL converge on the same times.
    pub(super) fn renewal_time(
        self,
        token: &IssuedToken,
        node_seed: Option<u64>,
    ) -> Option<Timestamp> {
        let cycle = percent_of_ttl(token, CYCLE_PERCENT);
        let regular = match node_seed {
            Some(seed) => shared_time(token, seed),
            None => token.issued_at.saturating_add(cycle),
        };
        // The new token must still be fresh when an infrequent caller returns.
        let due = regular.max(
            self.last_fetch
                .saturating_add(self.last_gap.saturating_sub(cycle)),
        );
        (due.since(self.last_fetch) < self.last_fetch.since(self.first_fetch)).then_some(due)
    }
}

/// Returns the start of a node's cycle if the window contains one, or else the earliest time, which approaches it.
fn shared_time(token: &IssuedToken, node_seed: u64) -> Timestamp {
    let at = |percent| {
        token
            .issued_at
            .saturating_add(percent_of_ttl(token, percent))
    };
    let cycle = percent_of_ttl(token, CYCLE_PERCENT).as_millis();
    let cycle = i64::try_from(cycle).unwrap_or(i64::MAX).max(1);
    let offset = node_seed.cast_signed().rem_euclid(cycle);
    let latest = at(LATEST_PERCENT).unix_millis();
    let start = latest.saturating_sub(latest.saturating_sub(offset).rem_euclid(cycle));
    Timestamp::from_unix_millis(start).max(at(EARLIEST_PERCENT))
}
