//! Limits how many log lines callers can cause.
//!
//! Always: the log grows by few lines a second, whatever callers do, and says how many were left out; one caller does
//! not use up what others may cause.
//!
//! Not here: who calls, and what is worth a line.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::rate::{Rate, RateLimiter};

/// Lines about one caller.
const PER_CALLER_RATE: Rate = Rate {
    burst: 20,
    per_second: 1,
};
/// Lines about all callers together.
const TOTAL_RATE: Rate = Rate {
    burst: 100,
    per_second: 10,
};
/// Lines that say the same.
const REPEATED_LINE_RATE: Rate = Rate {
    burst: 1,
    per_second: 1,
};

/// Decides which lines about callers are written. A clone counts the same ones.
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
    /// Whether a line about this caller may be written now. The first one after some that may not is preceded by their
    /// number.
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
            tracing::info!(left_out, "more lines about callers were left out");
        }
        true
    }

    /// The same for `message` callers cause again and again in the same words: once a second, and the rest is not worth a
    /// number.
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
