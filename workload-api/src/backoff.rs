//! Backoff for reconnecting to the agent (Workload Endpoint, section 6, and decisions ).
//!
//! The schedule is a pure function of the error, the number of previous failures and a jitter seed, which the caller
//! generates for each delay. The first reconnect is immediate, and jitter reduces later delays by at most half.
//! PermissionDenied has its own settings, and a minimum delay of one second.

use std::time::Duration;

use crate::error::ClientError;

/// A stream that stays up this long resets the failure count.
const STEADY: Duration = Duration::from_secs(10);
/// Minimum delay after PermissionDenied, regardless of the configuration.
pub(crate) const DENIED_MIN: Duration = Duration::from_secs(1);
/// Leaves a second for attestation, so that a waiting process has its identity within five seconds.
const DEFAULT_DELAY_MAX: Duration = Duration::from_secs(4);

/// Exponential backoff settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Delay before the second retry; the first is immediate. Doubles with each further failure.
    pub first: Duration,
    /// Maximum delay between retries.
    pub longest: Duration,
    /// Initial delay after PermissionDenied. Doubles with each further failure.
    pub denied_first: Duration,
    /// Maximum delay after PermissionDenied.
    pub denied_longest: Duration,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            first: Duration::from_millis(100),
            longest: DEFAULT_DELAY_MAX,
            denied_first: Duration::from_secs(2),
            denied_longest: DEFAULT_DELAY_MAX,
        }
    }
}

/// The backoff state of one source.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetrySchedule {
    policy: RetryPolicy,
    failures: u32,
}

impl RetrySchedule {
    pub(crate) const fn new(policy: RetryPolicy) -> Self {
        Self {
            policy,
            failures: 0,
        }
    }

    /// Records how long a stream stayed up after its first update.
    pub(crate) fn record_stream_lifetime(&mut self, lifetime: Duration) {
        if lifetime >= STEADY {
            self.failures = 0;
        }
    }

    /// Returns the delay before the next attempt, or `None` if the error is not retryable.
    pub(crate) fn delay_after(
        &mut self,
        error: &ClientError,
        jitter_seed: u64,
    ) -> Option<Duration> {
        if !error.is_retryable() {
            return None;
        }
        let before = self.failures;
        self.failures = before.saturating_add(1);
        if error.is_no_identity() {
            let step = doubled(self.policy.denied_first, self.policy.denied_longest, before);
            return Some(shortened(step, jitter_seed).max(DENIED_MIN));
        }
        let Some(earlier) = before.checked_sub(1) else {
            return Some(Duration::ZERO);
        };
        let step = doubled(self.policy.first, self.policy.longest, earlier);
        Some(shortened(step, jitter_seed))
    }
}

fn doubled(first: Duration, longest: Duration, times: u32) -> Duration {
    let factor = 1_u32.checked_shl(times).unwrap_or(u32::MAX);
    first
        .checked_mul(factor)
        .map_or(longest, |step| step.min(longest))
}

/// Picks a delay between half of the step and the full step, so that a node's workloads do not all reconnect at once.
fn shortened(step: Duration, jitter_seed: u64) -> Duration {
    let half = step / 2;
    let nanos = half.as_nanos().min(u128::from(u64::MAX));
    let part = nanos.saturating_mul(u128::from(jitter_seed)) >> 64;
    half.saturating_add(Duration::from_nanos(
        u64::try_from(part).unwrap_or(u64::MAX),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unavailable() -> ClientError {
        ClientError::Unavailable(String::new())
    }

    fn denied() -> ClientError {
        ClientError::NoIdentity(String::new())
    }

    fn delays(error: &ClientError, jitter_seed: u64, count: usize) -> Vec<Duration> {
        let mut schedule = RetrySchedule::new(RetryPolicy::default());
        (0..count)
            .map(|_| schedule.delay_after(error, jitter_seed).unwrap())
            .collect()
    }

    #[test]
    fn the_first_reconnection_is_immediate_and_the_next_ones_double() {
        let millis: Vec<u128> = delays(&unavailable(), 0, 9)
            .iter()
            .map(Duration::as_millis)
            .collect();
        assert_eq!(millis, [0, 50, 100, 200, 400, 800, 1_600, 2_000, 2_000]);
        let millis: Vec<u128> = delays(&unavailable(), u64::MAX, 4)
            .iter()
            .map(Duration::as_millis)
            .collect();
        assert_eq!(millis, [0, 99, 199, 399]);
    }

    #[test]
    fn wle_n3_denied_callers_wait_at_least_a_second_and_no_less_than_after_unavailable() {
        for seed in [0, u64::MAX] {
            let outage = delays(&unavailable(), seed, 40);
            for (denied, unavailable) in delays(&denied(), seed, 40).iter().zip(&outage) {
                assert!(*denied >= Duration::from_secs(1));
                assert!(denied >= unavailable, "{denied:?} {unavailable:?}");
            }
        }
        // Even a zero delay in the configuration does not cause a busy loop.
        let policy = RetryPolicy {
            denied_first: Duration::ZERO,
            denied_longest: Duration::ZERO,
            ..RetryPolicy::default()
        };
        let mut schedule = RetrySchedule::new(policy);
        assert_eq!(
            schedule.delay_after(&denied(), 0),
            Some(Duration::from_secs(1))
        );
    }

    #[test]
    fn wle_20_n2_invalid_argument_and_unimplemented_are_not_retried() {
        let mut schedule = RetrySchedule::new(RetryPolicy::default());
        for error in [
            ClientError::Invalid(String::new()),
            ClientError::Unsupported(String::new()),
        ] {
            assert_eq!(schedule.delay_after(&error, 0), None);
        }
        assert_eq!(
            schedule.delay_after(&ClientError::Closed, 0),
            Some(Duration::ZERO)
        );
    }

    #[test]
    fn a_stream_that_lived_starts_the_schedule_over_and_a_short_one_does_not() {
        let mut schedule = RetrySchedule::new(RetryPolicy::default());
        for _ in 0..5 {
            let _ = schedule.delay_after(&unavailable(), 0);
        }
        schedule.record_stream_lifetime(Duration::from_millis(9_999));
        assert!(schedule.delay_after(&unavailable(), 0) > Some(Duration::ZERO));
        schedule.record_stream_lifetime(Duration::from_secs(10));
        assert_eq!(
            schedule.delay_after(&unavailable(), 0),
            Some(Duration::ZERO)
        );
    }

    proptest::proptest! {
        #[test]
        fn no_policy_overflows(first in 0_u64..=u64::MAX, longest in 0_u64..=u64::MAX, draws in proptest::collection::vec(0_u64..=u64::MAX, 0..80)) {
            let longest = Duration::from_nanos(longest);
            let policy = RetryPolicy { first: Duration::from_nanos(first), longest, ..RetryPolicy::default() };
            let mut schedule = RetrySchedule::new(policy);
            for jitter_seed in draws {
                proptest::prop_assert!(schedule.delay_after(&unavailable(), jitter_seed) <= Some(longest));
            }
        }
    }
}
