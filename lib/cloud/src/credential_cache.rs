//! Caches a short-lived credential, and refreshes it on demand.
//!
//! Concurrent callers share a single fetch. Failures are cached briefly, so that the request rate to the source does
//! not depend on the number of callers.

use std::fmt;
use std::time::Duration;

use mintmark_identity::clock::{Clock, Timestamp};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::CloudError;

/// EC2 publishes new credentials at least this long before the old ones expire.
const REFRESH_MARGIN: Duration = Duration::from_secs(5 * 60);
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(5);

pub struct CredentialCache<T>(Mutex<Cached<T>>);

struct Cached<T> {
    /// The credential and its expiry.
    current: Option<(T, Timestamp)>,
    /// When the last fetch ended, and its result.
    last_fetch: Option<(Instant, Result<T, CloudError>)>,
}

impl<T> Default for CredentialCache<T> {
    fn default() -> Self {
        Self(Mutex::new(Cached {
            current: None,
            last_fetch: None,
        }))
    }
}

impl<T> fmt::Debug for CredentialCache<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CredentialCache(..)")
    }
}

impl<T: Clone> CredentialCache<T> {
    /// Returns the cached credential, or awaits `fetch` to obtain a new credential and its expiry.
    ///
    /// # Errors
    /// The error from `fetch`, unless the previous credential is still valid.
    pub async fn get(
        &self,
        clock: &dyn Clock,
        fetch: impl Future<Output = Result<(T, Timestamp), CloudError>>,
    ) -> Result<T, CloudError> {
        let mut cached = self.0.lock().await;
        if let Some(fresh) = cached.valid_at(clock.now().saturating_add(REFRESH_MARGIN)) {
            return Ok(fresh);
        }
        let result = match &cached.last_fetch {
            Some((at, result)) if at.elapsed() < FETCH_INTERVAL_MIN => result.clone(),
            _ => {
                let result = fetch.await.map(|(credential, expiry)| {
                    cached.current = Some((credential.clone(), expiry));
                    credential
                });
                cached.last_fetch = Some((Instant::now(), result.clone()));
                result
            }
        };
        result.or_else(|error| cached.valid_at(clock.now()).ok_or(error))
    }

    /// Discards the credential after a service has rejected it.
    pub async fn invalidate(&self) {
        self.0.lock().await.current = None;
    }
}

impl<T: Clone> Cached<T> {
    fn valid_at(&self, time: Timestamp) -> Option<T> {
        let (credential, expiry) = self.current.as_ref()?;
        (time < *expiry).then(|| credential.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use mintmark_runtime::testing::MemoryHost;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_credential_outlives_an_outage_of_its_source_which_is_not_flooded() {
        let clock = MemoryHost::new(Timestamp::UNIX_EPOCH, 1).clock;
        let (cache, fetches, is_up) = (CredentialCache::default(), Cell::new(0), Cell::new(true));
        let down = CloudError::Unavailable("down".to_owned());
        let get = || {
            cache.get(&clock, async {
                fetches.set(fetches.get() + 1);
                let expiry = clock.now().saturating_add(Duration::from_secs(3600));
                let credential = is_up.get().then(|| (fetches.get(), expiry));
                credential.ok_or_else(|| down.clone())
            })
        };
        assert_eq!((get().await, get().await), (Ok(1), Ok(1)));
        is_up.set(false);
        sleep(Duration::from_secs(3400)).await;
        assert_eq!((get().await, get().await, fetches.get()), (Ok(1), Ok(1), 2));
        sleep(Duration::from_secs(200)).await;
        for _ in 0..100 {
            assert_eq!(get().await, Err(down.clone()));
        }
        is_up.set(true);
        sleep(FETCH_INTERVAL_MIN).await;
        assert_eq!(get().await, Ok(4));
        cache.invalidate().await;
        sleep(FETCH_INTERVAL_MIN).await;
        assert_eq!(get().await, Ok(5));
    }
}
