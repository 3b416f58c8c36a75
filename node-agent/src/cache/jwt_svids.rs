//! Caches JWT-SVIDs per entry and audience.
//!
//! A cached token is served while at least half of its TTL remains. A token in use is renewed before then. Otherwise,
//! the next caller fetches a new one, with the old one as a fallback while servers are unavailable.
//!
//! - A token is served only for the version of the entry that it was issued for, and never after it expires or its
//!   authority is withdrawn.
//! - Concurrent callers share one request.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use mintmark_identity::{clock::Timestamp, entry::EntryId, svid::jwt::Audience};
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::{caller_log::CallerLogLimiter, task::Tasks};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::DropGuard;

use self::{renewal::CONCURRENT_RENEWALS_MAX, schedule::Usage};
use super::{AgentCache, entries::CachedEntry, state::AgentState};
use crate::issuer::{IssueError, IssuedToken, SvidIssuer};

mod renewal;
mod schedule;

/// Fetch timeout when an older token is available as a fallback.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time between refresh attempts, during which the older token is served. It shrinks as expiry approaches.
const REFRESH_PAUSE: Duration = Duration::from_secs(10);
/// Fetch timeout when no token is cached.
const FETCH_TIMEOUT: Duration = Duration::from_secs(25);

// The order of audiences matters, because the token preserves it (WLA-27).
type JwtSvidKey = (EntryId, Audience);

struct CachedToken {
    token: IssuedToken,
    arrival_number: u64,
    refetch_at: Timestamp,
    used: u64,
    usage: Option<Usage>,
    /// Set once a renewal is scheduled. Removing or replacing the token cancels it.
    renewal: Option<DropGuard>,
}

impl CachedToken {
    fn is_valid(&self, id: &EntryId, state: &AgentState, now: Timestamp) -> bool {
        let issuer = state.defaults.jwt_issuer.as_deref();
        state.denial.is_none()
            && issuer.is_none_or(|current| self.token.issuer == current)
            && now < self.token.expires_at
            && !state.is_jwt_authority_withdrawn(&self.token.authority_id)
            && state
                .entries
                .get(id)
                .is_some_and(|held| held.arrival_number == self.arrival_number)
    }
}

fn half_life(token: &IssuedToken) -> Timestamp {
    let half = token.expires_at.since(token.issued_at) / 2;
    token.issued_at.saturating_add(half)
}

#[derive(Default)]
struct Inner {
    tokens: BTreeMap<JwtSvidKey, CachedToken>,
    fetching: BTreeMap<JwtSvidKey, Arc<tokio::sync::Mutex<()>>>,
    uses: u64,
}

impl Inner {
    /// Returns the least recently used token among the entries with the most tokens, so that a workload with many
    /// audiences cannot evict the tokens that others need during an outage.
    fn eviction_candidate(&self) -> Option<JwtSvidKey> {
        let tokens: Vec<_> = self.tokens.iter().collect();
        tokens
            .chunk_by(|(a, _), (b, _)| a.0 == b.0)
            .flat_map(|of_entry| of_entry.iter().map(move |token| (of_entry.len(), token)))
            .min_by_key(|(count, (_, cached))| (Reverse(*count), cached.used))
            .map(|(_, (key, _))| JwtSvidKey::clone(key))
    }
}

/// The token cache. Clones share state.
#[derive(Clone)]
pub struct JwtSvidCache {
    inner: Arc<Mutex<Inner>>,
    limit: usize,
    lines: CallerLogLimiter,
    agent_cache: AgentCache,
    tasks: Tasks,
    renewal_slots: Arc<Semaphore>,
}

impl std::fmt::Debug for JwtSvidCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tokens")
            .field("limit", &self.limit)
            .finish_non_exhaustive()
    }
}

enum CacheLookup {
    Fresh(IssuedToken),
    Old(IssuedToken),
    Nothing,
}

impl JwtSvidCache {
    /// An empty cache of at most `limit` tokens, whose renewals run in `tasks`.
    #[must_use]
    pub fn new(limit: usize, agent_cache: AgentCache, tasks: Tasks) -> Self {
        Self {
            inner: Arc::default(),
            limit,
            lines: CallerLogLimiter::default(),
            agent_cache,
            tasks,
            renewal_slots: Arc::new(Semaphore::new(CONCURRENT_RENEWALS_MAX)),
        }
    }

    fn with<R>(&self, look: impl FnOnce(&mut Inner) -> R) -> R {
        look(&mut self.inner.lock())
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.with(|inner| inner.tokens.len())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a token for this entry and audience.
    ///
    /// # Errors
    /// Returns the fetch error if there is no valid token to fall back on.
    pub async fn get(
        &self,
        issuer: &Arc<dyn SvidIssuer>,
        entry: &CachedEntry,
        audience: &Audience,
        now: impl Fn() -> Timestamp + Send + Sync + 'static,
    ) -> Result<IssuedToken, IssueError> {
        let token = self.find_or_fetch(&**issuer, entry, audience, &now).await?;
        self.record_fetch(issuer, (entry.entry.id.clone(), audience.clone()), now);
        Ok(token)
    }

    async fn find_or_fetch(
        &self,
        issuer: &dyn SvidIssuer,
        entry: &CachedEntry,
        audience: &Audience,
        now: impl Fn() -> Timestamp + Send + Sync,
    ) -> Result<IssuedToken, IssueError> {
        let fetch = |limit| {
            within(
                limit,
                issuer.issue_jwt(entry, audience, None, Urgency::Normal),
            )
        };
        if entry.entry.jwt_svid_include_jti {
            // Verifiers use the `jti` to accept each token only once, so never return the same token twice.
            return fetch(FETCH_TIMEOUT).await;
        }
        let key = (entry.entry.id.clone(), audience.clone());
        if let CacheLookup::Fresh(token) = self.find(&key, entry.arrival_number, now()) {
            return Ok(token);
        }
        let turn = self.with(|inner| Arc::clone(inner.fetching.entry(key.clone()).or_default()));
        let _done = FetchGuard {
            jwt_svid_cache: self,
            key: &key,
        };
        let _turn = turn.lock().await;
        // Another caller may have fetched the token while we were waiting.
        match self.find(&key, entry.arrival_number, now()) {
            CacheLookup::Fresh(token) => Ok(token),
            CacheLookup::Old(old) => {
                // Postpone the next refresh, so that other callers do not wait on an unresponsive server during this
                // fetch or shortly after a failure.
                self.postpone(&key, now());
                match fetch(REFRESH_TIMEOUT).await {
                    Ok(token) => Ok(self.put(key.clone(), entry.arrival_number, token)),
                    Err(error) if error.is_temporary() && now() < old.expires_at => {
                        let (spiffe_id, entry_id) = (&entry.entry.spiffe_id, &entry.entry.id);
                        // Limit logging, because callers can request any number of different audiences.
                        if self.lines.may_log(entry_id.as_str()) {
                            tracing::warn!(%error, %spiffe_id, %entry_id, "serving an older JWT-SVID");
                        }
                        Ok(old)
                    }
                    Err(error) => {
                        // The rejection is permanent, so stop serving the older token too.
                        self.with(|inner| inner.tokens.remove(&key));
                        Err(error)
                    }
                }
            }
            CacheLookup::Nothing => {
                let token = fetch(FETCH_TIMEOUT).await?;
                Ok(self.put(key.clone(), entry.arrival_number, token))
            }
        }
    }

    fn postpone(&self, key: &JwtSvidKey, now: Timestamp) {
        self.with(|inner| {
            if let Some(cached) = inner.tokens.get_mut(key) {
                let left = cached.token.expires_at.since(now);
                let pause = (left / 4).clamp(REFRESH_TIMEOUT, REFRESH_PAUSE);
                cached.refetch_at = now.saturating_add(pause);
                // The caller's request replaces one that a busy server has parked.
                cached.renewal = None;
            }
        });
    }

    fn find(&self, key: &JwtSvidKey, arrival_number: u64, now: Timestamp) -> CacheLookup {
        self.with(|inner| {
            inner.uses = inner.uses.saturating_add(1);
            let uses = inner.uses;
            let Some(cached) = inner.tokens.get_mut(key) else {
                return CacheLookup::Nothing;
            };
            if cached.arrival_number != arrival_number || cached.token.expires_at <= now {
                inner.tokens.remove(key);
                return CacheLookup::Nothing;
            }
            cached.used = uses;
            let token = cached.token.clone();
            if now < cached.refetch_at {
                CacheLookup::Fresh(token)
            } else {
                CacheLookup::Old(token)
            }
        })
    }

    fn put(&self, key: JwtSvidKey, arrival_number: u64, token: IssuedToken) -> IssuedToken {
        self.with(|inner| {
            inner.uses = inner.uses.saturating_add(1);
            let used = inner.uses;
            let cached = CachedToken {
                token: token.clone(),
                arrival_number,
                refetch_at: half_life(&token),
                used,
                usage: inner.tokens.get(&key).and_then(|old| old.usage),
                renewal: None,
            };
            inner.tokens.insert(key, cached);
            while inner.tokens.len() > self.limit {
                let Some(least) = inner.eviction_candidate() else {
                    break;
                };
                inner.tokens.remove(&least);
            }
        });
        token
    }

    /// Removes a token if it has expired, its entry was changed or deleted, its authority was withdrawn, or its issuer
    /// is outdated.
    pub fn remove_invalid(&self, state: &AgentState, now: Timestamp) {
        self.with(|inner| {
            inner
                .tokens
                .retain(|(id, _), cached| cached.is_valid(id, state, now))
        });
    }
}

/// Removes a key from the fetching table when its last caller leaves.
struct FetchGuard<'a> {
    jwt_svid_cache: &'a JwtSvidCache,
    key: &'a JwtSvidKey,
}

impl Drop for FetchGuard<'_> {
    fn drop(&mut self) {
        self.jwt_svid_cache.with(|inner| {
            // If this is the last caller, only two handles remain: the table's and this guard's.
            if inner
                .fetching
                .get(self.key)
                .is_some_and(|turn| Arc::strong_count(turn) <= 2)
            {
                inner.fetching.remove(self.key);
            }
        });
    }
}

/// Fetches a token that is not cached, with the same timeout as a cache miss.
///
/// # Errors
/// Returns the server's error, or a timeout.
pub async fn fetch_uncached<T>(
    call: impl Future<Output = Result<T, IssueError>>,
) -> Result<T, IssueError> {
    within(FETCH_TIMEOUT, call).await
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, IssueError>>,
) -> Result<T, IssueError> {
    tokio::time::timeout(limit, call)
        .await
        .unwrap_or_else(|_| Err(IssueError::no_answer()))
}

#[cfg(test)]
mod tests;
