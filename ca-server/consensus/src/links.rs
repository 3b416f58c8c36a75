//! Measured latency of the network and of the local log.
//!
//! Round trips are sampled from the comparison that every member requests once a second. It touches no disk, so
//! network and disk latency are measured separately.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::type_config::NodeId;

/// A new sample contributes one part in this many to an average.
const SMOOTHING: u32 = 4;

/// Latency and replication lag, as this server measures them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkStatistics {
    /// Smoothed round-trip time to each member that has responded. An unreachable member keeps its last value.
    pub round_trips: BTreeMap<NodeId, Duration>,
    /// Smoothed duration of this server's recent log writes, sync included. `None` before the first write. While a
    /// write is taking longer than that, its duration so far.
    pub log_sync_latency: Option<Duration>,
    /// Log entries that each other member has yet to acknowledge. Empty unless this server is the leader.
    pub replication_lag: BTreeMap<NodeId, u64>,
}

/// Adds a sample to an exponentially weighted moving average.
pub fn smooth(average: Option<Duration>, sample: Duration) -> Duration {
    average.map_or(sample, |average| {
        average.saturating_mul(SMOOTHING - 1).saturating_add(sample) / SMOOTHING
    })
}

/// Smoothed round-trip times to the other members. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct RoundTrips(Arc<Mutex<BTreeMap<NodeId, Duration>>>);

impl RoundTrips {
    pub fn record(&self, node: NodeId, sample: Duration) {
        let mut known = self.lock();
        let smoothed = smooth(known.get(&node).copied(), sample);
        known.insert(node, smoothed);
    }

    /// Forgets former members.
    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.lock().retain(|node, _| is_member(*node));
    }

    pub fn all(&self) -> BTreeMap<NodeId, Duration> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Duration>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
