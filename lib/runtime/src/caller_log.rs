//! Rate-limits log messages that callers can trigger.
//!
//! All callers together can trigger only a few log lines per second, and one caller cannot exhaust the budget for the
//! others. The number of suppressed lines is logged.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::rate::{Rate, RateLimiter};

/// Limit per caller.
const PER_CALLER_RATE: Rate = Rate {
    burst: 20,
    per_second: 1,
};
/// Limit for all callers together.
const TOTAL_RATE: Rate = Rate {
    burst: 100,
    per_second: 10,
};
/// Limit for identical messages.
const REPEATED_LINE_RATE: Rate = Rate {
    burst: 1,
    per_second: 1,
};

/// A rate limiter for log messages about callers. Clones share their state.
#[derive(Debug, Clone)]
pub struct CallerLogLimiter(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    of_caller: RateLimiter,
    of_all: RateLimiter,
    repeated: RateLimiter,
    left_out: AtomicU64,
}

impl Default for CallerLogLimiter {
    fn default() -> Self {
        Self(Arc::new(Inner {
            of_caller: RateLimiter::new(PER_CALLER_RATE),
            of_all: RateLimiter::new(TOTAL_RATE),
            repeated: RateLimiter::new(REPEATED_LINE_RATE),
            left_out: AtomicU64::new(0),
        }))
    }
}

impl CallerLogLimiter {
    /// Returns true if a message about this caller may be logged now. If earlier messages were suppressed, logs their
    /// count first.
    #[must_use]
    pub fn may_log(&self, caller: &str) -> bool {
        let inner = &self.0;
        if inner.of_caller.try_acquire(caller, 1).is_err()
            || inner.of_all.try_acquire("", 1).is_err()
        {
            inner.left_out.fetch_add(1, Ordering::Relaxed);
            return false;
        }
        let left_out = inner.left_out.swap(0, Ordering::Relaxed);
        if left_out > 0 {
            tracing::info!(left_out, "suppressed further log messages about callers");
        }
        true
    }

    /// Like `may_log`, but allows an identical `message` only once per second. Such repeats are not counted as
    /// suppressed.
    #[must_use]
    pub fn may_log_deduplicated(&self, caller: &str, message: &str) -> bool {
        let same = format!("{caller} {message}");
        self.0.repeated.try_acquire(&same, 1).is_ok() && self.may_log(caller)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn told(lines: &CallerLogLimiter, caller: &str, times: usize) -> usize {
        (0..times).filter(|_| lines.may_log(caller)).count()
    }

    #[tokio::test(start_paused = true)]
    async fn a_caller_causes_few_lines_and_leaves_room_for_others() {
        let lines = CallerLogLimiter::default();
        assert_eq!(told(&lines, "a", 30_000), 20);
        assert_eq!(told(&lines, "b", 1), 1);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(told(&lines, "a", 30_000), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn many_callers_together_cause_few_lines_too() {
        let lines = CallerLogLimiter::default();
        let callers = (0..10_000).map(|caller| told(&lines, &caller.to_string(), 1));
        assert_eq!(callers.sum::<usize>(), 100);
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(told(&lines, "another", 1), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn the_same_is_told_once_a_second() {
        let lines = CallerLogLimiter::default();
        let told = ["x", "x", "y"].map(|what| lines.may_log_deduplicated("a", what));
        assert_eq!(told, [true, false, true]);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(lines.may_log_deduplicated("a", "x"));
    }
}
