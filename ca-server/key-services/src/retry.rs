//! The retry policy for all key services.

use std::time::Duration;

use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_runtime::backoff::Backoff;

use crate::ErrorKind;

/// Jittered retry delays: up to a minute during an outage, and up to five minutes after a rejection. Rejections require
/// operator action, and the service may penalize repeated attempts.
#[derive(Debug, Clone, Copy)]
pub struct RetrySchedule {
    outage: Backoff,
    rejection: Backoff,
}

impl Default for RetrySchedule {
    fn default() -> Self {
        Self {
            outage: Backoff::new(Duration::from_secs(1), Duration::from_secs(60)),
            rejection: Backoff::new(Duration::from_secs(10), Duration::from_secs(300)),
        }
    }
}

impl RetrySchedule {
    /// Returns how long to wait after a failure.
    #[must_use]
    pub fn next_delay(&mut self, failure: ErrorKind, entropy: &dyn Entropy) -> Duration {
        let backoff = match failure {
            ErrorKind::Unavailable => &mut self.outage,
            _ => &mut self.rejection,
        };
        backoff.next_delay(draw_u64(entropy))
    }

    /// Starts over after a success.
    pub fn reset(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::entropy::SeededEntropy;

    use super::*;

    fn attempts_per_hour(failures: &[ErrorKind]) -> usize {
        let (mut schedule, entropy) = (RetrySchedule::default(), SeededEntropy::new(1));
        let mut elapsed = Duration::ZERO;
        let attempts = failures.iter().cycle().take_while(|failure| {
            elapsed += schedule.next_delay(**failure, &entropy);
            elapsed < Duration::from_secs(3600)
        });
        attempts.count()
    }

    #[test]
    fn no_sequence_of_failures_causes_a_retry_storm() {
        use ErrorKind::{KeyDisabled, Unavailable, WrongCredentials};
        assert!((60..=126).contains(&attempts_per_hour(&[Unavailable])));
        assert!((12..=30).contains(&attempts_per_hour(&[WrongCredentials])));
        assert!(attempts_per_hour(&[Unavailable, KeyDisabled]) <= 60);
    }
}
