//! Caches the number of entries per agent, for rate limits.
//!
//! An agent's entries are counted at most once a minute, and the cache is bounded.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_identity::spiffe_id::SpiffeId;
use parking_lot::Mutex;
use tokio::time::Instant;

const COUNT_TTL: Duration = Duration::from_secs(60);
/// Maximum number of cached agents. The cache is cleared when it is full.
const AGENTS_MAX: usize = 16_384;

#[derive(Debug, Default)]
pub struct EntryCounts(Mutex<BTreeMap<SpiffeId, (usize, Instant)>>);

impl EntryCounts {
    /// Returns an agent's entry count, calling `count` on a cache miss.
    pub fn get_or_count(&self, agent: &SpiffeId, count: impl FnOnce() -> usize) -> usize {
        let now = Instant::now();
        let lock = || self.0.lock();
        let known = lock().get(agent).copied();
        if let Some((count, at)) = known
            && now.saturating_duration_since(at) < COUNT_TTL
        {
            return count;
        }
        let count = count();
        let mut counts = lock();
        if counts.len() >= AGENTS_MAX {
            counts.clear();
        }
        counts.insert(agent.clone(), (count, now));
        count
    }
}
