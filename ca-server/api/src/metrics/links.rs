//! Metrics for inter-server latency and Raft log latency.

use std::sync::atomic::{AtomicU64, Ordering};

use mintmark_consensus::LinkStatistics;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeerLabel {
    peer: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct LinkMetrics {
    round_trip: Family<PeerLabel, Gauge<f64, AtomicU64>>,
    log_sync: Gauge<f64, AtomicU64>,
    log_syncs: Counter,
    replication_lag: Family<PeerLabel, Gauge<u64, AtomicU64>>,
}

impl LinkMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        let help = "Smoothed round-trip time to another server";
        registry.register(
            "raft_peer_round_trip_seconds",
            help,
            self.round_trip.clone(),
        );
        let help = "Smoothed duration of a Raft log write, including its sync";
        registry.register("raft_log_sync_seconds", help, self.log_sync.clone());
        let help = "Synced writes to the Raft log";
        registry.register("raft_log_syncs", help, self.log_syncs.clone());
        let help = "On the leader: log entries that another server has yet to acknowledge";
        registry.register(
            "raft_replication_lag_entries",
            help,
            self.replication_lag.clone(),
        );
    }

    pub(super) fn set(&self, statistics: &LinkStatistics) {
        self.round_trip.clear();
        for (&peer, round_trip) in &statistics.round_trips {
            self.round_trip
                .get_or_create(&PeerLabel { peer })
                .set(round_trip.as_secs_f64());
        }
        self.log_sync.set(
            statistics
                .log_sync_latency
                .unwrap_or_default()
                .as_secs_f64(),
        );
        // Concurrent scrapes must not decrease the counter.
        let syncs = self.log_syncs.inner();
        syncs.fetch_max(statistics.log_sync_count, Ordering::Relaxed);
        self.replication_lag.clear();
        for (&peer, &lag) in &statistics.replication_lag {
            self.replication_lag
                .get_or_create(&PeerLabel { peer })
                .set(lag);
        }
    }
}
