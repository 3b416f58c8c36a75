//! Renews a token that is in use before a caller has to wait for it.
//!
//! Only a fetch schedules a renewal, and each token gets one attempt. If it fails, the next caller after half of the TTL
//! requests a token as usual, and so discovers a rejection.

use std::sync::Arc;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::urgency::Urgency;

use super::{JwtSvidCache, JwtSvidKey, half_life, schedule::Usage};
use crate::{cache::entries::CachedEntry, issuer::SvidIssuer};

/// Servers may park these requests, so they must leave room on the connection for those that a workload waits for.
pub(super) const CONCURRENT_RENEWALS_MAX: usize = 16;

impl JwtSvidCache {
    /// Records that a caller received the cached token, and schedules its renewal once it counts as in use.
    pub(super) fn record_fetch(
        &self,
        issuer: &Arc<dyn SvidIssuer>,
        key: JwtSvidKey,
        now: impl Fn() -> Timestamp + Send + Sync + 'static,
    ) {
        let node_seed = self.agent_cache.current().node_jitter_seed;
        let scheduled = self.with(|inner| {
            // More tokens would only queue behind each other if they were due together.
            let node_seed = (inner.tokens.len() <= CONCURRENT_RENEWALS_MAX).then_some(node_seed);
            let cached = inner.tokens.get_mut(&key)?;
            let usage = Usage::after_fetch(cached.usage, &cached.token, now());
            cached.usage = Some(usage);
            if cached.renewal.is_some() || now() >= half_life(&cached.token) {
                return None;
            }
            let due = usage.renewal_time(&cached.token, node_seed)?;
            let cancelled = self.tasks.cancellation_token().child_token();
            cached.renewal = Some(cancelled.clone().drop_guard());
            Some((due, cancelled))
        });
        let Some((due, cancelled)) = scheduled else {
            return;
        };
        let cache = self.clone();
        let issuer = Arc::clone(issuer);
        self.tasks.spawn_isolated("token renewal", async move {
            tokio::select! {
                biased;
                () = cancelled.cancelled() => {}
                () = cache.renew_at(due, &*issuer, key, now) => {}
            }
        });
    }

    async fn renew_at(
        &self,
        due: Timestamp,
        issuer: &dyn SvidIssuer,
        key: JwtSvidKey,
        now: impl Fn() -> Timestamp,
    ) {
        tokio::time::sleep(due.since(now())).await;
        let _slot = self.renewal_slots.acquire().await;
        // Invalid tokens are removed only periodically, and the servers would record a denial.
        let Some(entry) = self.entry_of_valid_token(&key, now()) else {
            return;
        };
        match issuer
            .issue_jwt(&entry, &key.1, None, Urgency::Background)
            .await
        {
            Ok(token) => {
                self.put(key, entry.arrival_number, token);
            }
            Err(error) => tracing::debug!(%error, entry_id = %key.0, "JWT-SVID not renewed"),
        }
    }

    fn entry_of_valid_token(&self, key: &JwtSvidKey, now: Timestamp) -> Option<CachedEntry> {
        let state = self.agent_cache.current();
        let entry = state.entries.get(&key.0)?;
        let is_valid =
            self.with(|inner| Some(inner.tokens.get(key)?.is_valid(&key.0, &state, now)))?;
        (is_valid && entry.is_served(now)).then(|| entry.clone())
    }
}
