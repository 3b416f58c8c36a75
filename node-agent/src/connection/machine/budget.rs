//! The agent's budget for work that it adds to the servers' load: handshakes and duplicate requests.
//!
//! A server that responds late is busy, and so probably are the others. One that refuses the connection or never responds
//! is dead, which delays nothing here.

use std::{ops::RangeInclusive, time::Duration};

use mintmark_runtime::backoff::Backoff;

use super::Time;
use crate::connection::timing::{BUDGET_INTERVAL, BUSY_PERIOD, LINK_TIMEOUT, SHED_PAUSE};

/// The size of a full budget. Optional work may use half, so that it cannot delay a failover.
const BURST: u32 = 10;

#[derive(Debug)]
pub(super) struct Budget {
    full_at: Time,
    busy_until: Time,
    paused_until: Time,
    pauses: Backoff,
}

impl Budget {
    pub(super) const FULL: Self = Self {
        full_at: Time::ZERO,
        busy_until: Time::ZERO,
        paused_until: Time::ZERO,
        pauses: SHED_PAUSE,
    };

    pub(super) fn spend(&mut self, now: Time) {
        self.full_at = self.full_at.max(now) + BUDGET_INTERVAL;
    }

    /// A new SVID comes with one handshake, without which the server's work on it would be wasted.
    pub(super) fn grant_handshake(&mut self, now: Time) {
        let without_debt = self.full_at.min(now + BUDGET_INTERVAL * BURST);
        self.full_at = without_debt.saturating_sub(BUDGET_INTERVAL);
    }

    pub(super) fn record_slowness(&mut self, now: Time) {
        self.busy_until = now + BUSY_PERIOD;
    }

    /// A pause is never extended, or one server could keep the agent from all others.
    pub(super) fn record_shedding(
        &mut self,
        now: Time,
        limits: RangeInclusive<Duration>,
        jitter_seed: u64,
    ) {
        if !self.was_busy_recently(now) {
            self.pauses.reset();
        }
        self.record_slowness(now);
        if self.paused_until <= now {
            let pause = self.pauses.next_delay(jitter_seed);
            self.paused_until = now + pause.max(*limits.start()).min(*limits.end());
        }
    }

    pub(super) const fn end_pause(&mut self) {
        self.paused_until = Time::ZERO;
    }

    /// Looks back far enough to cover the longest pause, and the attempt after it.
    pub(super) fn was_busy_recently(&self, now: Time) -> bool {
        !self.busy_until.is_zero() && now < self.busy_until + LINK_TIMEOUT
    }

    /// Until then, a slow server is no reason to try another.
    pub(super) const fn busy_until(&self) -> Time {
        self.busy_until
    }

    /// When the agent may connect if it has no working connection.
    pub(super) fn essential_at(&self) -> Time {
        self.spent_below_at(BURST)
    }

    /// When it may open an additional connection, or duplicate a request.
    pub(super) fn optional_at(&self) -> Time {
        self.spent_below_at(BURST / 2).max(self.busy_until)
    }

    fn spent_below_at(&self, count: u32) -> Time {
        let refilled_at = self.full_at.saturating_sub(BUDGET_INTERVAL * (count - 1));
        refilled_at.max(self.paused_until)
    }
}
