//! Tracks the clients of the bundle endpoint, and delays new authorities until they have fetched them.
//!
//! Federation partners only poll, so unlike agents they cannot acknowledge a bundle. A partner that misses a new
//! authority rejects its SVIDs, including the one that authenticates the endpoint, and so cannot recover on its own.
//! Pollers are unauthenticated: they can delay a planned activation by a few refresh periods, but never the replacement
//! of a tainted or compromised authority, and never beyond the activation deadline.

use std::net::IpAddr;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::federation::FETCH_PERIOD_MIN;
use mintmark_proto::mintmark::raft::v1::{CommandResult, RecordBundlePoll};
use mintmark_proto::mintmark::state::v1::{Authority, BundlePoller};

use crate::State;
use crate::core::apply_context::ApplyContext;
use crate::core::format::FORMAT_GUARDS;
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of recorded pollers. It also bounds the commands that pollers cause per `RECORD_PERIOD`.
pub const BUNDLE_POLLERS_MAX: usize = 32;
/// How often the time of a poller's last request is updated.
const RECORD_PERIOD: Duration = Duration::from_hours(1);
/// How long a poller counts as a partner after its last recorded request.
const POLLER_TTL: Duration = Duration::from_hours(24);
/// Refresh periods between publication and activation. A partner may fail to fetch once.
const LEAD_PERIODS: u32 = 3;
/// The same after a restore. The outage has made partners back off to more than four periods.
const LEAD_PERIODS_AFTER_RESTORE: u32 = 5;

impl State {
    pub(crate) fn record_bundle_poll(
        &mut self,
        context: &ApplyContext<'_>,
        body: &RecordBundlePoll,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_GUARDS)?;
        let address = body.address.parse::<IpAddr>();
        let address =
            address.map_err(|_| CommandRefusal::invalid("address is not an IP address"))?;
        let address = address.to_string();
        let pollers = &mut self.federation.pollers.pollers;
        pollers.retain(|poller| poller.address != address);
        pollers.sort_by_key(|poller| std::cmp::Reverse(poller.polled_at_ms));
        pollers.truncate(BUNDLE_POLLERS_MAX - 1);
        pollers.push(BundlePoller {
            address,
            polled_at_ms: context.now.unix_millis(),
        });
        pollers.sort_by(|one, other| one.address.cmp(&other.address));
        Ok(CommandResult::default())
    }

    pub(crate) fn prune_bundle_pollers(&mut self, now: Timestamp) {
        self.federation.pollers.pollers = self.bundle_pollers(now).cloned().collect();
    }

    /// Records that an attacker may hold the keys of all current authorities, so that their successors do not wait.
    pub(crate) fn record_authority_compromise(&mut self, now: Timestamp) {
        if self.format_version() >= FORMAT_GUARDS {
            let before_ms = self.authorities.time_after_last_prepared_ms(now);
            self.federation.pollers.compromised_before_ms = before_ms;
        }
    }

    /// Returns the clients that fetched this cluster's bundle in the last day. A restore restarts that period, because
    /// the polls since the backup are lost.
    pub fn bundle_pollers(&self, now: Timestamp) -> impl Iterator<Item = &BundlePoller> {
        let restored_at_ms = self.epoch_start().map_or(0, |start| start.began_at_ms);
        let pollers = self.federation.pollers.pollers.iter();
        pollers.filter(move |poller| {
            let since = Timestamp::from_unix_millis(poller.polled_at_ms.max(restored_at_ms));
            now.since(since) < POLLER_TTL
        })
    }

    /// Returns true if a request from this address is worth a command.
    #[must_use]
    pub fn should_record_bundle_poll(&self, address: IpAddr, now: Timestamp) -> bool {
        let (pollers, address) = (&self.federation.pollers.pollers, address.to_string());
        let is_due = |poller: &BundlePoller| {
            now.since(Timestamp::from_unix_millis(poller.polled_at_ms)) >= RECORD_PERIOD
        };
        self.format_version() >= FORMAT_GUARDS
            && match pollers.iter().find(|poller| poller.address == address) {
                Some(poller) => is_due(poller),
                None => pollers.len() < BUNDLE_POLLERS_MAX || pollers.iter().any(is_due),
            }
    }

    /// Returns how long the successor of `active` is published before it signs, or `None` if it need not wait for
    /// partners or must not.
    #[must_use]
    pub fn partner_lead_time(&self, active: &Authority, now: Timestamp) -> Option<Duration> {
        let (has_partners, is_compromised) = match self.format_version() >= FORMAT_GUARDS {
            true => (
                self.bundle_pollers(now).next().is_some(),
                active.prepared_at_ms < self.federation.pollers.compromised_before_ms,
            ),
            // Older formats record neither. Most federations are mutual, and a compromise replaces the trust-domain key.
            false => (
                self.federated_domains().len() > 0,
                self.keys.may_be_exposed || self.trust_domain_key_change().is_some(),
            ),
        };
        if !has_partners || is_compromised || active.tainted {
            return None;
        }
        let restored_at_ms = self.epoch_start().map_or(0, |start| start.began_at_ms);
        let periods = match active.prepared_at_ms < restored_at_ms {
            true => LEAD_PERIODS_AFTER_RESTORE,
            false => LEAD_PERIODS,
        };
        Some(self.partner_poll_period()?.saturating_mul(periods))
    }

    fn partner_poll_period(&self) -> Option<Duration> {
        Some(self.trust_bundle()?.refresh_period().max(FETCH_PERIOD_MIN))
    }

    /// Returns true if partners had fetched this authority by the time of the restored backup. They may have dropped its
    /// predecessors since, so the newest such authority is the best one to reach them with.
    #[must_use]
    pub fn was_fetched_before_restore(&self, authority: &Authority, now: Timestamp) -> bool {
        let start = self.epoch_start().zip(self.partner_poll_period());
        start.is_some_and(|(start, period)| {
            let published = Timestamp::from_unix_millis(authority.published_at_ms);
            let fetched = published.saturating_add(period.saturating_mul(LEAD_PERIODS));
            authority.published_at_ms != 0
                && fetched.unix_millis() <= start.known_until_ms
                && self.partner_lead_time(authority, now).is_some()
        })
    }

    /// Returns the time by which partners have fetched a published authority, or `None` if it does not wait for them.
    #[must_use]
    pub fn earliest_activation_for_partners(
        &self,
        next: &Authority,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let active = self.authorities.active(next.kind())?;
        // Under an unchanged upstream root, the bundle stays the same.
        let root = next.upstream_chain.last();
        if root.is_some() && root == active.upstream_chain.last() {
            return None;
        }
        let published = match next.published_at_ms {
            0 => now,
            at_ms => Timestamp::from_unix_millis(at_ms),
        };
        let fetched = published.saturating_add(self.partner_lead_time(active, now)?);
        Some(fetched.min(self.forced_activation_time(next.kind())?))
    }
}
