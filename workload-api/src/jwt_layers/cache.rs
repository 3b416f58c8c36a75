//! The current token for one audience, refreshed on use.
//!
//! A token outlasts an unavailable agent, but not its expiry, the removal of its key or the withdrawal of its identity.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::jwt::{Audience, UnverifiedJwtSvid};
use tokio::time::{Instant, timeout};

use crate::JwtSource;
use crate::client::jwt::JwtToken;
use crate::error::{ClientError, SourceError};
use crate::source::bundles::JwtBundles;

/// The agent does not push changes to an entry, such as its claims, so they apply after at most this long.
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// How long a refresh may delay a request that could use the cached token.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a request waits if there is no token.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long such a request retries an unavailable agent. It covers a restart, without queuing requests through an outage.
const RESTART_WAIT: Duration = Duration::from_secs(5);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct TokenCache {
    pub(super) source: JwtSource,
    pub(super) audience: Audience,
    hint: Option<String>,
    cached: Mutex<Option<CachedToken>>,
    /// Lets concurrent requests share one call to the agent.
    fetching: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct CachedToken {
    token: JwtToken,
    refresh_at: Instant,
    /// Shortly before the expiry, so that the token is still valid on arrival.
    usable_until: Timestamp,
    bundles: Arc<JwtBundles>,
}

impl TokenCache {
    pub(super) fn new(source: JwtSource, audience: Audience, hint: Option<String>) -> Self {
        Self {
            source,
            audience,
            hint,
            cached: Mutex::default(),
            fetching: tokio::sync::Mutex::default(),
        }
    }

    pub(super) async fn token(&self) -> Result<JwtToken, SourceError> {
        if self.claim_refresh() {
            match timeout(REFRESH_TIMEOUT, self.fetch()).await {
                Ok(Ok(token)) => return Ok(token),
                // The bundles are denied too, so the token shares their grace period.
                Ok(Err(_)) if self.source.bundles().is_err() => {}
                Ok(Err(error))
                    if error.is_no_identity() || matches!(error, SourceError::NoSuchHint(_)) =>
                {
                    *self.cached() = None;
                    return Err(error);
                }
                outcome => tracing::debug!(?outcome, "failed to refresh a JWT-SVID"),
            }
        }
        if let Some(token) = self.usable()? {
            return Ok(token);
        }
        let retry_until = Instant::now() + RESTART_WAIT;
        let fetched = timeout(FETCH_TIMEOUT, async {
            let _fetching = self.fetching.lock().await;
            match self.usable()? {
                Some(token) => Ok(token),
                None => self.fetch_with_retries(retry_until).await,
            }
        });
        fetched
            .await
            .map_err(|_| ClientError::Timeout(FETCH_TIMEOUT))?
    }

    /// Returns true for the one caller that must refresh the token.
    fn claim_refresh(&self) -> bool {
        let now = Instant::now();
        match &mut *self.cached() {
            Some(cached) if cached.refresh_at <= now => {
                cached.refresh_at = now + RETRY_INTERVAL;
                true
            }
            _ => false,
        }
    }

    fn usable(&self) -> Result<Option<JwtToken>, SourceError> {
        let mut slot = self.cached();
        let cached = slot.take();
        let (bundles, now) = (self.source.bundles_with_grace()?, self.source.now());
        let is_trusted = |cached: &CachedToken| {
            Arc::ptr_eq(&cached.bundles, &bundles)
                || bundles
                    .verify(&cached.token.token, &self.audience, now, Duration::ZERO)
                    .is_ok()
        };
        *slot = cached
            .filter(|cached| now < cached.usable_until && is_trusted(cached))
            .map(|cached| CachedToken { bundles, ..cached });
        Ok(slot.as_ref().map(|cached| cached.token.clone()))
    }

    async fn fetch_with_retries(&self, until: Instant) -> Result<JwtToken, SourceError> {
        loop {
            match self.fetch().await {
                Err(error)
                    if error.is_retryable()
                        && !error.is_no_identity()
                        && Instant::now() < until => {}
                result => return result,
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    }

    async fn fetch(&self) -> Result<JwtToken, SourceError> {
        let bundles = self.source.bundles_with_grace()?;
        let token = match &self.hint {
            Some(hint) => self.source.fetch_with_hint(&self.audience, hint).await?,
            None => self.source.fetch(&self.audience).await?,
        };
        let expires_at = UnverifiedJwtSvid::parse(&token.token)?.expires_at;
        let remaining = expires_at.since(self.source.now());
        *self.cached() = Some(CachedToken {
            token: token.clone(),
            refresh_at: Instant::now() + REFRESH_INTERVAL_MAX.min(remaining / 2),
            usable_until: expires_at.saturating_sub(remaining / 10),
            bundles,
        });
        Ok(token)
    }

    fn cached(&self) -> MutexGuard<'_, Option<CachedToken>> {
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
