//! The timer for renewing a credential.
//!
//! Credentials expire by the wall clock, but `tokio::time` stops during suspend and ignores clock steps. This timer is
//! due as soon as either clock has advanced by its delay, so setting the wall clock back never postpones a renewal.

use std::time::Duration;

use mintmark_identity::clock::{Clock, Timestamp};

use crate::boot_instant::BootInstant;

/// A suspend or a clock step wakes no task, so a wait rereads the clock at this interval.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A delay that includes suspend and forward steps of the wall clock.
#[derive(Debug, Clone, Copy)]
pub struct RenewalTimer {
    started_at: BootInstant,
    wall_start: Timestamp,
    delay: Duration,
}

impl RenewalTimer {
    /// Starts a timer that is due after `delay`.
    #[must_use]
    pub fn start(clock: &dyn Clock, delay: Duration) -> Self {
        Self {
            started_at: BootInstant::now(clock),
            wall_start: clock.now(),
            delay,
        }
    }

    /// Returns the time until the timer is due, or `None` if it is due.
    #[must_use]
    pub fn remaining(&self, clock: &dyn Clock) -> Option<Duration> {
        let elapsed = BootInstant::now(clock).since(self.started_at);
        let elapsed = elapsed.max(clock.now().since(self.wall_start));
        self.delay
            .checked_sub(elapsed)
            .filter(|left| !left.is_zero())
    }
}

/// Sleeps until a [`RenewalTimer`] with this delay is due.
pub async fn sleep_until_renewal(clock: &dyn Clock, delay: Duration) {
    let timer = RenewalTimer::start(clock, delay);
    // Even a delay of zero goes through the runtime, so that a caller's loop cannot starve other tasks.
    let mut remaining = Some(delay);
    while let Some(left) = remaining {
        tokio::time::sleep(left.min(CLOCK_CHECK_INTERVAL)).await;
        remaining = timer.remaining(clock);
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::ManualClock;
    use tokio::time::Instant;

    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    async fn time_awake(event: fn(&ManualClock)) -> Duration {
        let clock = ManualClock::new(Timestamp::from_unix_secs(1_700_000_000));
        let start = Instant::now();
        tokio::join!(sleep_until_renewal(&clock, HOUR), async { event(&clock) });
        start.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_suspend_or_a_clock_step_never_postpones_a_renewal() {
        assert_eq!(time_awake(|clock| clock.sleep(HOUR / 2)).await, HOUR / 2);
        assert_eq!(
            time_awake(|clock| clock.advance(HOUR)).await,
            CLOCK_CHECK_INTERVAL
        );
        assert_eq!(
            time_awake(|clock| clock.set(Timestamp::UNIX_EPOCH)).await,
            HOUR
        );
    }
}
