//! Monotonic time that includes system suspend.
//!
//! The difference between two [`BootInstant`]s covers all elapsed time, and is unaffected by changes to the wall clock.
//! Timers use `tokio::time`, which stops during suspend, so code that waits for a point in time must recheck the clock
//! periodically.

use std::time::Duration;

use mintmark_identity::clock::{Clock, SystemClock, Timestamp};
use tokio::time::Instant;

use crate::platform::{AWAKE_CLOCK, BOOT_CLOCK};

/// An instant for measuring ages across suspend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootInstant(Instant);

impl BootInstant {
    /// Returns the current instant on the host of this clock.
    #[must_use]
    pub fn now(clock: &dyn Clock) -> Self {
        let awake = Instant::now();
        Self(awake.checked_add(clock.time_suspended()).unwrap_or(awake))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }

    /// Adds a duration, returning `None` on overflow.
    #[must_use]
    pub fn checked_add(self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }
}

/// The operating system's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsClock;

impl Clock for OsClock {
    fn now(&self) -> Timestamp {
        SystemClock.now()
    }

    fn time_suspended(&self) -> Duration {
        match (AWAKE_CLOCK.now(), BOOT_CLOCK.now()) {
            (Ok(awake), Ok(all)) => Duration::from(all).saturating_sub(awake.into()),
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::ManualClock;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn an_age_counts_sleep_and_no_change_of_the_clock() {
        let clock = ManualClock::new(Timestamp::from_unix_secs(1_700_000_000));
        let before = BootInstant::now(&clock);
        tokio::time::advance(MINUTE).await;
        assert_eq!(BootInstant::now(&clock).since(before), MINUTE);
        clock.sleep(MINUTE * 60);
        assert_eq!(BootInstant::now(&clock).since(before), MINUTE * 61);
        clock.set(Timestamp::UNIX_EPOCH);
        assert_eq!(BootInstant::now(&clock).since(before), MINUTE * 61);
        assert_eq!(before.since(BootInstant::now(&clock)), Duration::ZERO);
    }

    #[test]
    fn the_machine_has_slept_no_longer_than_it_runs() {
        let (slept, again) = (OsClock.time_suspended(), OsClock.time_suspended());
        assert!(slept.abs_diff(again) < MINUTE, "{slept:?}, {again:?}");
        let runs = Duration::from(BOOT_CLOCK.now().unwrap());
        assert!(slept <= runs);
    }
}
