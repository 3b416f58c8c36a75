//! Exponential backoff with jitter.
//!
//! This module only computes delays. The caller supplies the randomness for each one, so a schedule can be replayed.

use std::time::Duration;

/// A schedule that starts at `initial` and doubles up to `max`. Each delay is shortened by up to half, so that clients
/// do not retry in lockstep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a schedule with no failures.
    #[must_use]
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            failures: 0,
        }
    }

    /// Returns the next delay, between half of the current step and the full step, as selected by `jitter_seed`.
    #[must_use]
    pub fn next_delay(&mut self, jitter_seed: u64) -> Duration {
        let step = self
            .initial
            .checked_mul(1_u32.checked_shl(self.failures).unwrap_or(u32::MAX))
            .map_or(self.max, |step| step.min(self.max));
        self.failures = self.failures.saturating_add(1);
        let half = step / 2;
        half.saturating_add(random_fraction(step.saturating_sub(half), jitter_seed))
    }

    /// Returns the number of consecutive failures.
    #[must_use]
    pub const fn consecutive_failures(&self) -> u32 {
        self.failures
    }

    /// Resets the schedule after a success.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns `max_duration · jitter_seed / 2⁶⁴`, a uniformly distributed fraction of the duration.
#[must_use]
pub fn random_fraction(max_duration: Duration, jitter_seed: u64) -> Duration {
    let nanos = max_duration.as_nanos().min(u128::from(u64::MAX));
    // Both factors are below 2⁶⁴, so the product fits and the quotient is below `nanos`.
    let part = nanos.saturating_mul(u128::from(jitter_seed)) >> 64;
    Duration::from_nanos(u64::try_from(part).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
        let longest: Vec<u128> = (0..6)
            .map(|_| backoff.next_delay(u64::MAX).as_millis())
            .collect();
        assert_eq!(longest, [99, 199, 399, 799, 999, 999]);
        assert_eq!(backoff.consecutive_failures(), 6);
    }

    #[test]
    fn the_smallest_draw_halves_the_delay() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
        assert_eq!(backoff.next_delay(0), Duration::from_millis(50));
        assert_eq!(backoff.next_delay(0), Duration::from_millis(100));
    }

    #[test]
    fn success_starts_over() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
        let first = backoff.next_delay(7);
        let _ = backoff.next_delay(7);
        backoff.reset();
        assert_eq!(backoff.next_delay(7), first);
    }

    proptest::proptest! {
        #[test]
        fn no_delay_exceeds_the_maximum_or_panics(
            initial in 0_u64..=u64::MAX, max in 0_u64..=u64::MAX, draws in proptest::collection::vec(0_u64..=u64::MAX, 0..80),
        ) {
            let max = Duration::from_nanos(max);
            let mut backoff = Backoff::new(Duration::from_nanos(initial), max);
            for jitter_seed in draws {
                proptest::prop_assert!(backoff.next_delay(jitter_seed) <= max);
            }
        }
    }
}
