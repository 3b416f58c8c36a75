//! Per-caller rate limiting with token buckets.
//!
//! Rejecting a caller costs one lookup, and the number of tracked callers is bounded.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of tracked callers. The least recently used are evicted first, and start again with a full bucket.
const CALLERS_MAX: usize = 16_384;

/// Maximum overdraft from [`RateLimiter::charge`], in seconds of refill.
const DEBT_SECONDS_MAX: f64 = 30.0;

/// The rate limit of one caller.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rate {
    /// Bucket capacity.
    pub burst: u32,
    /// Sustained rate.
    pub per_second: u32,
}

#[derive(Debug, Clone, Copy)]
struct Bucket {
    tokens: f64,
    at: Instant,
}

/// Token buckets, one for each caller.
#[derive(Debug)]
pub struct RateLimiter {
    rate: Rate,
    buckets: Mutex<BTreeMap<String, Bucket>>,
}

impl RateLimiter {
    /// Creates a limiter with no tracked callers.
    #[must_use]
    pub fn new(rate: Rate) -> Self {
        Self {
            rate,
            buckets: Mutex::new(BTreeMap::new()),
        }
    }

    /// Takes `count` tokens from the caller's bucket.
    ///
    /// # Errors
    /// Returns the time to wait if the bucket has too few tokens.
    pub fn try_acquire(&self, caller: &str, count: usize) -> Result<(), Duration> {
        self.try_acquire_at_rate(caller, count, self.rate.per_second)
    }

    /// Like [`Self::try_acquire`], with a caller-specific sustained rate.
    ///
    /// # Errors
    /// Returns the time to wait if the bucket has too few tokens.
    pub fn try_acquire_at_rate(
        &self,
        caller: &str,
        count: usize,
        per_second: u32,
    ) -> Result<(), Duration> {
        let per_second = f64::from(per_second.max(1));
        let wanted = f64::from(
            u32::try_from(count)
                .unwrap_or(u32::MAX)
                .min(self.rate.burst),
        );
        self.with_tokens(caller, per_second, |tokens| {
            wait_for(wanted, *tokens, per_second)?;
            *tokens -= wanted;
            Ok(())
        })
    }

    /// Checks that the caller has a token, without taking it.
    ///
    /// # Errors
    /// Returns the time until a token is available.
    pub fn check(&self, caller: &str) -> Result<(), Duration> {
        let per_second = f64::from(self.rate.per_second.max(1));
        self.with_tokens(caller, per_second, |tokens| {
            wait_for(1.0, *tokens, per_second)
        })
    }

    /// Takes a token for work that is already done. Concurrent work that passed [`Self::check`] may overdraw the bucket.
    pub fn charge(&self, caller: &str) {
        let per_second = f64::from(self.rate.per_second.max(1));
        self.with_tokens(caller, per_second, |tokens| {
            *tokens = (*tokens - 1.0).max(-per_second * DEBT_SECONDS_MAX);
        });
    }

    /// Refills the caller's bucket, and lets `spend` change it.
    fn with_tokens<R>(
        &self,
        caller: &str,
        per_second: f64,
        spend: impl FnOnce(&mut f64) -> R,
    ) -> R {
        let (now, burst) = (Instant::now(), f64::from(self.rate.burst));
        let mut buckets = self.buckets.lock();
        if let Some(bucket) = buckets.get_mut(caller) {
            let grown = now.saturating_duration_since(bucket.at).as_secs_f64() * per_second;
            bucket.tokens = (bucket.tokens + grown).min(burst);
            bucket.at = now;
            return spend(&mut bucket.tokens);
        }
        if buckets.len() >= CALLERS_MAX {
            forget_idle(&mut buckets);
        }
        let mut tokens = burst;
        let spent = spend(&mut tokens);
        buckets.insert(caller.to_owned(), Bucket { tokens, at: now });
        spent
    }
}

fn wait_for(wanted: f64, tokens: f64, per_second: f64) -> Result<(), Duration> {
    match tokens >= wanted {
        true => Ok(()),
        false => Err(Duration::from_secs_f64((wanted - tokens) / per_second)),
    }
}

/// Evicts an eighth of the callers at once, so that a flood of new callers does not trigger a scan for every caller.
fn forget_idle(buckets: &mut BTreeMap<String, Bucket>) {
    let mut last_used: Vec<Instant> = buckets.values().map(|bucket| bucket.at).collect();
    let mut remaining = last_used.len() / 8;
    let cutoff = *last_used.select_nth_unstable(remaining).1;
    buckets.retain(|_, bucket| {
        let is_forgotten = remaining > 0 && bucket.at <= cutoff;
        remaining -= usize::from(is_forgotten);
        !is_forgotten
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_passes_and_the_rest_waits() {
        let limiter = RateLimiter::new(Rate {
            burst: 3,
            per_second: 1,
        });
        assert_eq!(
            [limiter.try_acquire("a", 2), limiter.try_acquire("a", 1)],
            [Ok(()), Ok(())]
        );
        assert_eq!(limiter.try_acquire("a", 1), Err(Duration::from_secs(1)));
        assert_eq!(
            limiter.try_acquire("b", 3),
            Ok(()),
            "callers do not share a bucket"
        );
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(limiter.try_acquire("a", 1), Ok(()));
        assert!(limiter.try_acquire("a", 1).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn more_than_a_burst_empties_the_bucket_instead_of_waiting_for_ever() {
        let limiter = RateLimiter::new(Rate {
            burst: 2,
            per_second: 1,
        });
        assert_eq!(limiter.try_acquire("a", 500), Ok(()));
        assert_eq!(limiter.try_acquire("a", 500), Err(Duration::from_secs(2)));
    }

    #[tokio::test(start_paused = true)]
    async fn memory_is_bounded() {
        let limiter = RateLimiter::new(Rate {
            burst: 1,
            per_second: 1,
        });
        for caller in 0..CALLERS_MAX + 10 {
            let _ = limiter.try_acquire(&format!("caller {caller}"), 1);
        }
        let held = limiter.buckets.lock().len();
        assert_eq!(held, CALLERS_MAX - CALLERS_MAX / 8 + 10);
    }

    #[tokio::test(start_paused = true)]
    async fn charges_overdraw_the_bucket_up_to_a_bound() {
        let limiter = RateLimiter::new(Rate {
            burst: 2,
            per_second: 1,
        });
        assert!((0..100).all(|_| limiter.check("a").is_ok()));
        (0..5).for_each(|_| limiter.charge("a"));
        assert_eq!(limiter.check("a"), Err(Duration::from_secs(4)));
        (0..5_000).for_each(|_| limiter.charge("a"));
        assert_eq!(limiter.check("a"), Err(Duration::from_secs(31)));
    }
}
