//! How many entries each agent may serve, as limits need it.
//!
//! Always: the entries of an agent are counted once a minute at the most, however often it asks; the memory for the
//! numbers is bounded.
//!
//! Not here: what follows from the numbers (`limits`).

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mintmark_identity::spiffe_id::SpiffeId;
use tokio::time::Instant;

/// For how long a number is good enough.
const COUNT_TTL: Duration = Duration::from_secs(60);
/// Most agents whose numbers are kept. If there are more, counting starts again.
const AGENTS_MAX: usize = 16_384;

/// The numbers, by agent.
#[derive(Debug, Default)]
pub struct EntryCounts(Mutex<BTreeMap<SpiffeId, (usize, Instant)>>);

impl EntryCounts {
    /// The number of an agent's entries; `count` is asked if it is not known.
    pub fn get_or_count(&self, agent: &SpiffeId, count: impl FnOnce() -> usize) -> usize {
        let now = Instant::now();
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
