//! Computes the delay before a hedged request is sent to another server.
//!
//! The delay is longer than the typical response time, so that a loaded cluster does not receive every request twice.
//! It is capped, so that a period of slow responses does not leave the agent waiting on dead servers. It doubles with
//! each attempt within a call.

use std::{sync::Arc, time::Duration};

use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_runtime::backoff::random_fraction;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Minimum delay, longer than an election should take.
const HEDGE_DELAY_MIN: Duration = Duration::from_secs(1);
/// Maximum initial delay of a call.
const FIRST_HEDGE_DELAY_MAX: Duration = Duration::from_secs(3);
/// Minimum hedge delay for a server that responds to health checks. A cross-region commit takes up to 1.5 s, and longer
/// if a packet is lost or a disk stalls.
const RESPONSIVE_DELAY_MIN: Duration = Duration::from_secs(4);
/// Maximum hedge delay for a responsive server. This leaves half of the call's deadline for another server.
const RESPONSIVE_DELAY_MAX: Duration = Duration::from_secs(10);

/// A moving average of server response times.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ResponseTimes {
    usual: Duration,
}

impl ResponseTimes {
    /// Adds a response time, weighted so that one outlier has little effect.
    pub(super) fn record(&mut self, response_time: Duration) {
        self.usual = self.usual.saturating_mul(3).saturating_add(response_time) / 4;
    }

    /// Returns the initial delay: twice the average, within limits.
    pub(super) fn first_delay(self) -> Duration {
        let twice = self.usual.saturating_mul(2);
        twice.clamp(HEDGE_DELAY_MIN, FIRST_HEDGE_DELAY_MAX)
    }

    /// Returns the delay before health-checking an unresponsive server. It is shorter than the first hedge delay, to
    /// leave time for a response.
    pub(super) fn liveness_check_delay(self) -> Duration {
        self.first_delay() / 4
    }

    /// How long to wait for a server that is known to be alive.
    pub(super) fn responsive_delay(self) -> Duration {
        let thrice = self.usual.saturating_mul(3);
        thrice.clamp(RESPONSIVE_DELAY_MIN, RESPONSIVE_DELAY_MAX)
    }

    /// Returns the delay sequence for one call.
    pub(super) fn delays(self, entropy: Arc<dyn Entropy>) -> HedgeDelays {
        HedgeDelays {
            first_step: self.first_delay(),
            step: self.first_delay(),
            entropy,
            postponement: HedgePostponement::default(),
        }
    }
}

/// The sequence of hedge delays for one call. Each delay is twice the previous delay plus up to 25% jitter, so that a
/// failed server's agents do not all hit the next server at once.
pub(super) struct HedgeDelays {
    first_step: Duration,
    step: Duration,
    entropy: Arc<dyn Entropy>,
    postponement: HedgePostponement,
}

/// Lets the pending requests of one call postpone its next hedge.
#[derive(Clone, Default)]
pub(super) struct HedgePostponement(Arc<Mutex<Vec<Instant>>>);

/// Postpones hedging until its deadline, or until it is dropped.
pub(super) struct HedgeHold<'a>(&'a HedgePostponement, Instant);

impl HedgePostponement {
    fn deadlines(&self) -> MutexGuard<'_, Vec<Instant>> {
        self.0.lock()
    }

    pub(super) fn hold_until(&self, deadline: Instant) -> HedgeHold<'_> {
        self.deadlines().push(deadline);
        HedgeHold(self, deadline)
    }
}

impl Drop for HedgeHold<'_> {
    fn drop(&mut self) {
        let mut deadlines = self.0.deadlines();
        if let Some(at) = deadlines.iter().position(|one| *one == self.1) {
            deadlines.remove(at);
        }
    }
}

impl HedgeDelays {
    /// Treats all servers as known to be alive, so that the longer hedge delay applies.
    pub(super) const fn lengthen(&mut self) {
        self.first_step = RESPONSIVE_DELAY_MAX;
        self.step = RESPONSIVE_DELAY_MAX;
    }

    pub(super) fn postponement(&self) -> HedgePostponement {
        self.postponement.clone()
    }

    /// Returns the time until which hedging is postponed, if any.
    pub(super) fn postponed_until(&self) -> Option<Instant> {
        let latest = self.postponement.deadlines().iter().max().copied();
        latest.filter(|deadline| *deadline > Instant::now())
    }

    /// Returns true if a server with a pending request has responded to a health check.
    pub(super) fn is_any_server_responsive(&self) -> bool {
        !self.postponement.deadlines().is_empty()
    }

    pub(super) fn next_delay(&self) -> Duration {
        self.with_jitter(self.step)
    }

    /// The delay before a server that has failed is tried again. It does not double.
    pub(super) fn retry_delay(&self) -> Duration {
        self.with_jitter(self.first_step)
    }

    fn with_jitter(&self, step: Duration) -> Duration {
        step.saturating_add(random_fraction(step / 4, draw_u64(self.entropy.as_ref())))
    }

    pub(super) const fn double(&mut self) {
        self.step = self.step.saturating_mul(2);
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::entropy::SeededEntropy;

    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn it_follows_what_is_usual_within_bounds() {
        let mut patience = ResponseTimes::default();
        assert_eq!(patience.first_delay(), HEDGE_DELAY_MIN);
        patience.record(ms(4_000));
        assert_eq!(patience.first_delay(), ms(2_000));
        for _ in 0..20 {
            patience.record(ms(60_000));
        }
        assert_eq!(patience.first_delay(), FIRST_HEDGE_DELAY_MAX);
        for _ in 0..30 {
            patience.record(ms(5));
        }
        assert_eq!(patience.first_delay(), HEDGE_DELAY_MIN);
    }

    #[test]
    fn waits_double_and_differ_by_up_to_a_quarter() {
        let mut waits = ResponseTimes::default().delays(Arc::new(SeededEntropy::new(1)));
        for step in [1_000, 2_000, 4_000] {
            let drawn: Vec<Duration> = (0..100).map(|_| waits.next_delay()).collect();
            assert!(drawn.iter().all(|wait| *wait >= ms(step)));
            assert!(drawn.iter().all(|wait| *wait <= ms(step * 5 / 4)));
            assert!(drawn.iter().any(|wait| *wait != drawn[0]));
            waits.double();
        }
    }
}
