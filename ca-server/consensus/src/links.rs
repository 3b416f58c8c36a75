//! Measured latency of the network and of the local log.
//!
//! Round-trip times are sampled from the comparison request that every member sends once per second. That request
//! involves no disk I/O, so network and disk latency are measured separately.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::type_config::NodeId;

/// Smoothing factor for averages. Each new sample is weighted by the reciprocal of this value.
const SMOOTHING: u32 = 4;
/// Number of samples used to compute the median round-trip time.
const ROUND_TRIP_SAMPLES: usize = 5;
/// If a member has not responded for this long, its latency is no longer used to extend any limits.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);
/// Transit time that the fixed limits already include.
const LAN_TRANSIT: Duration = Duration::from_millis(200);
const ALLOWANCE_MAX: Duration = Duration::from_secs(2);

/// Latency and replication lag, as this server measures them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkStatistics {
    /// Smoothed round-trip time to each member that has responded. An unreachable member keeps its last value.
    pub round_trips: BTreeMap<NodeId, Duration>,
    /// Smoothed duration of this server's recent log writes, including the sync, or `None` before the first write. If
    /// the current write is taking longer than the average, its elapsed time is reported instead.
    pub log_sync_latency: Option<Duration>,
    /// Number of log writes since this server started. Each write ends with one sync.
    pub log_sync_count: u64,
    /// Log entries that each other member has yet to acknowledge. Empty unless this server is the leader.
    pub replication_lag: BTreeMap<NodeId, u64>,
}

/// Adds a sample to an exponentially weighted moving average.
pub fn smooth(average: Option<Duration>, sample: Duration) -> Duration {
    average.map_or(sample, |average| {
        average.saturating_mul(SMOOTHING - 1).saturating_add(sample) / SMOOTHING
    })
}

/// Extra time, compared to a LAN, that it may take for this server to learn of a commit.
///
/// Zero on a LAN with fast disks. The cap bounds how far a slow or hostile network can relax a staleness limit.
pub fn latency_allowance(round_trip: Duration, log_sync: Duration) -> Duration {
    let transit = round_trip.saturating_add(log_sync).saturating_mul(2);
    transit.saturating_sub(LAN_TRANSIT).min(ALLOWANCE_MAX)
}

/// Recent round-trip times to the other members. Clones share state.
///
/// The estimate is a median, so that one response from a paused process does not slow down the next failover.
#[derive(Debug, Clone, Default)]
pub struct RoundTrips(Arc<Mutex<BTreeMap<NodeId, Samples>>>);

#[derive(Debug)]
struct Samples {
    recent: VecDeque<Duration>,
    last_at: Instant,
    is_voter: bool,
}

impl RoundTrips {
    pub fn record(&self, node: NodeId, sample: Duration, is_voter: bool) {
        let mut known = self.lock();
        let earlier = known.remove(&node);
        let mut recent = earlier.map(|samples| samples.recent).unwrap_or_default();
        recent.truncate(ROUND_TRIP_SAMPLES - 1);
        recent.push_front(sample);
        let samples = Samples {
            recent,
            last_at: Instant::now(),
            is_voter,
        };
        known.insert(node, samples);
    }

    /// Forgets former members.
    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.lock().retain(|node, _| is_member(*node));
    }

    pub fn to(&self, node: NodeId) -> Option<Duration> {
        self.lock().get(&node).map(median)
    }

    /// Returns the longest round-trip time to any responsive voter, or zero. Other members are ignored because commits
    /// never wait for them.
    pub fn longest(&self) -> Duration {
        let counts =
            |samples: &&Samples| samples.is_voter && samples.last_at.elapsed() < SAMPLE_AGE_MAX;
        let known = self.lock();
        known
            .values()
            .filter(counts)
            .map(median)
            .max()
            .unwrap_or_default()
    }

    pub fn all(&self) -> BTreeMap<NodeId, Duration> {
        let known = self.lock();
        let estimates = known.iter().map(|(node, samples)| (*node, median(samples)));
        estimates.collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Samples>> {
        self.0.lock()
    }
}

fn median(samples: &Samples) -> Duration {
    let mut sorted: Vec<Duration> = samples.recent.iter().copied().collect();
    sorted.sort_unstable();
    let middle = sorted.len().saturating_sub(1) / 2;
    sorted.get(middle).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn the_round_trip_ignores_outliers_and_follows_a_lasting_change() {
        let round_trips = RoundTrips::default();
        for sample in [1, 1, 1, 4_000, 1, 1, 1, 1, 300, 300] {
            round_trips.record(2, ms(sample), true);
            assert_eq!(round_trips.to(2), Some(ms(1)));
        }
        round_trips.record(2, ms(300), true);
        assert_eq!(round_trips.longest(), ms(300));
    }

    #[tokio::test(start_paused = true)]
    async fn non_voters_and_silent_voters_do_not_extend_limits() {
        let round_trips = RoundTrips::default();
        round_trips.record(2, ms(1_200), true);
        tokio::time::advance(SAMPLE_AGE_MAX).await;
        round_trips.record(3, ms(1), true);
        round_trips.record(4, ms(1_200), false);
        assert_eq!(round_trips.longest(), ms(1));
        assert_eq!(round_trips.all().len(), 3);
    }

    #[test]
    fn the_allowance_is_zero_on_a_lan_and_is_capped() {
        assert_eq!(latency_allowance(ms(20), ms(80)), Duration::ZERO);
        assert_eq!(latency_allowance(ms(300), ms(500)), ms(1_400));
        assert_eq!(latency_allowance(Duration::MAX, ms(1)), ALLOWANCE_MAX);
    }
}
