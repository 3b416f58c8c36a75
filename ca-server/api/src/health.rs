//! The parts of a server's health that both the status RPC and the server's monitoring jobs use.

use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::{ClockState, Consensus};
use mintmark_proto::mintmark::cluster::v1::{Health, OtherPart, Replication};
use parking_lot::{Mutex, MutexGuard};

/// The servers that were found running in another epoch. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct OtherEpochs(Arc<Mutex<Vec<OtherPart>>>);

impl OtherEpochs {
    #[must_use]
    pub fn servers(&self) -> Vec<OtherPart> {
        self.lock().clone()
    }

    /// Replaces the list, and returns the previous one.
    pub fn replace(&self, servers: Vec<OtherPart>) -> Vec<OtherPart> {
        std::mem::replace(&mut *self.lock(), servers)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<OtherPart>> {
        self.0.lock()
    }
}

/// Refreshes the rapidly changing values in the report.
#[must_use]
pub fn with_current_figures(consensus: &Consensus, health: Health) -> Health {
    let links = consensus.link_statistics();
    let replication = links.replication_lag.iter().map(|(node, lag)| Replication {
        node_id: *node,
        round_trip_us: links.round_trips.get(node).copied().map(micros),
        lag_entries: Some(*lag),
    });
    Health {
        sync_latency_us: links.log_sync_latency.map(micros),
        replication: replication.collect(),
        missing_audit_events: consensus.missing_leaf_count(),
        lost_audit_events: consensus.lost_leaf_count(),
        ..health
    }
}

/// Converts a duration to microseconds for the wire.
#[must_use]
pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[must_use]
pub const fn clock_state_name(clock: ClockState) -> &'static str {
    match clock {
        ClockState::Unknown => "unknown",
        ClockState::Good(_) => "good",
        ClockState::Skewed(_) => "skewed",
    }
}

/// Returns how far the clock is ahead, or 0 if unknown.
#[must_use]
pub const fn clock_offset_ms(clock: ClockState) -> i64 {
    match clock {
        ClockState::Unknown => 0,
        ClockState::Good(offset) | ClockState::Skewed(offset) => offset.0,
    }
}
