//! Tracks bundle endpoint clients, and delays the activation of a new authority until the clients have fetched it.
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
use mintmark_proto::mintmark::state::v1::{Authority, BundlePoller, BundlePollers, Snapshot};

use crate::State;
use crate::core::apply_context::ApplyContext;
use crate::core::format::FORMAT_GUARDS;
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of recorded pollers. It also bounds the commands that pollers cause per `RECORD_PERIOD`.
pub const BUNDLE_POLLERS_MAX: usize = 32;
/// How often the time of a poller's last request is updated.
const RECORD_PERIOD: Duration = Duration::from_hours(1);
/// How long a poller is considered a partner after its last recorded request.
const POLLER_TTL: Duration = Duration::from_hours(24);
/// Number of refresh periods between publication and activation. This allows a partner to miss one fetch.
const LEAD_PERIODS: u32 = 3;
/// Number of refresh periods between publication and activation after a restore. During the outage, partners back off
/// to more than four periods.
const LEAD_PERIODS_AFTER_RESTORE: u32 = 5;

/// The recent pollers, and the time of the last compromise.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct RecentPollers(BundlePollers);

impl RecentPollers {
    pub(crate) fn decode(snapshot: &Snapshot) -> Self {
        Self(snapshot.bundle_pollers.clone().unwrap_or_default())
    }

    /// Omits an empty record, which keeps the snapshots of older formats unchanged.
    pub(crate) fn encode_into(&self, snapshot: &mut Snapshot) {
        snapshot.bundle_pollers = (self.0 != BundlePollers::default()).then(|| self.0.clone());
    }
}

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
        let pollers = &mut self.pollers.0.pollers;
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
        self.pollers.0.pollers = self.bundle_pollers(now).cloned().collect();
    }

    /// Records that the keys of all current authorities may be compromised, so that their successors are activated
    /// without delay.
    pub(crate) fn record_authority_compromise(&mut self, now: Timestamp) {
        if self.format_version() >= FORMAT_GUARDS {
            let before_ms = self.authorities.time_after_last_prepared_ms(now);
            self.pollers.0.compromised_before_ms = before_ms;
        }
    }

    /// Returns when the latest compromise of a server was recorded. Formats before 7 do not record it.
    #[must_use]
    pub fn last_compromise_time(&self) -> Option<Timestamp> {
        let at_ms = self.pollers.0.compromised_before_ms;
        (at_ms != 0).then(|| Timestamp::from_unix_millis(at_ms))
    }

    /// Returns true if a compromised server may have held this authority's key.
    #[must_use]
    pub fn is_authority_compromised(&self, authority: &Authority) -> bool {
        authority.prepared_at_ms < self.pollers.0.compromised_before_ms
    }

    /// Returns true if the authority is tainted or compromised, so that its successor does not wait for outside parties.
    #[must_use]
    pub fn needs_emergency_replacement(&self, active: &Authority) -> bool {
        let is_compromised = if self.format_version() >= FORMAT_GUARDS {
            self.is_authority_compromised(active)
        } else {
            // Older formats do not record a compromise, but replace the trust-domain key after one.
            self.keys.may_be_exposed() || self.trust_domain_key_change().is_some()
        };
        is_compromised || active.tainted
    }

    /// Returns the clients that fetched this cluster's bundle in the last day. A restore restarts that period, because
    /// the polls since the backup are lost.
    pub fn bundle_pollers(&self, now: Timestamp) -> impl Iterator<Item = &BundlePoller> {
        let restored_at_ms = self.epoch_start().map_or(0, |start| start.began_at_ms);
        let pollers = self.pollers.0.pollers.iter();
        pollers.filter(move |poller| {
            let since = Timestamp::from_unix_millis(poller.polled_at_ms.max(restored_at_ms));
            now.since(since) < POLLER_TTL
        })
    }

    /// Returns true if a request from this address should be recorded in the log.
    #[must_use]
    pub fn should_record_bundle_poll(&self, address: IpAddr, now: Timestamp) -> bool {
        let (pollers, address) = (&self.pollers.0.pollers, address.to_string());
        let is_due = |poller: &BundlePoller| {
            now.since(Timestamp::from_unix_millis(poller.polled_at_ms)) >= RECORD_PERIOD
        };
        self.format_version() >= FORMAT_GUARDS
            && match pollers.iter().find(|poller| poller.address == address) {
                Some(poller) => is_due(poller),
                None => pollers.len() < BUNDLE_POLLERS_MAX || pollers.iter().any(is_due),
            }
    }

    /// Returns how long the successor of `active` must be published before activation, or `None` if waiting for
    /// partners is unnecessary or not allowed.
    #[must_use]
    pub fn partner_lead_time(&self, active: &Authority, now: Timestamp) -> Option<Duration> {
        let has_partners = if self.format_version() >= FORMAT_GUARDS {
            self.bundle_pollers(now).next().is_some()
        } else {
            // Older formats do not record pollers, but most federations are mutual.
            self.federated_domains().len() > 0
        };
        if !has_partners || self.needs_emergency_replacement(active) {
            return None;
        }
        let restored_at_ms = self.epoch_start().map_or(0, |start| start.began_at_ms);
        let periods = if active.prepared_at_ms < restored_at_ms {
            LEAD_PERIODS_AFTER_RESTORE
        } else {
            LEAD_PERIODS
        };
        Some(self.partner_poll_period()?.saturating_mul(periods))
    }

    fn partner_poll_period(&self) -> Option<Duration> {
        Some(self.trust_bundle()?.refresh_period().max(FETCH_PERIOD_MIN))
    }

    /// Returns true if partners had fetched this authority when the restored backup was taken. They may have since
    /// dropped its predecessors, so the newest fetched authority is the most likely to be trusted.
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

    /// Returns the time by which partners will have fetched a published authority, or `None` if activation does not
    /// wait for partners.
    #[must_use]
    pub fn earliest_activation_for_partners(
        &self,
        next: &Authority,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let active = self.authorities.active(next.kind())?;
        // The bundle does not change if the upstream root is the same.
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
