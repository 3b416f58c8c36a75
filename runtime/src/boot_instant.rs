//! Monotonic time that includes suspend.
//!
//! Responsible for [`BootInstant`], from which ages are counted that must not stand still in a suspend, and the
//! machine's clock, which tells how long it slept. Always holds: between two moments lies all the time that
//! passed; a change of the wall clock does not touch it. Not here: timers. They are `tokio::time`, which
//! stands still while the machine sleeps, so whoever waits for a date looks at the clock now and then.

use std::time::Duration;

use mintmark_identity::clock::{Clock, SystemClock, Timestamp};
use nix::time::ClockId;
use tokio::time::Instant;

/// An instant from which an age is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BootInstant(Instant);

impl BootInstant {
    /// The present, on the machine of this clock.
    #[must_use]
    pub fn now(clock: &dyn Clock) -> Self {
        let awake = Instant::now();
        Self(awake.checked_add(clock.time_suspended()).unwrap_or(awake))
    }

    /// How long after `earlier` this is; zero when it is not after.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }

    /// This moment moved into the future, if there is such a one.
    #[must_use]
    pub fn checked_add(self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }
}

/// The clock of the machine we run on.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsClock;

impl Clock for OsClock {
    fn now(&self) -> Timestamp {
        SystemClock.now()
    }

    fn time_suspended(&self) -> Duration {
        // Linux counts both from its start, and only the second while it sleeps.
        let (awake, all) = (
            ClockId::CLOCK_MONOTONIC.now(),
            ClockId::CLOCK_BOOTTIME.now(),
        );
        match (awake, all) {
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
        let runs = Duration::from(ClockId::CLOCK_BOOTTIME.now().unwrap());
        assert!(slept <= runs);
    }
}
