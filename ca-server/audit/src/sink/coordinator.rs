//! Chooses which server delivers to a shared sink.
//!
//! Only the leader delivers events. The other servers receive its position once per second
//! (`mintmark_consensus::compare`) and persist it, so a new leader only resends the events delivered since the last
//! update. Delivery does not require consensus, so sinks add no entries to the Raft log.

use std::fmt::Debug;

use async_trait::async_trait;
use mintmark_consensus::{Consensus, RaftRole};

/// Coordinates the servers that share a sink.
#[async_trait]
pub trait SinkCoordinator: Send + Sync + Debug {
    /// Returns true if this server should deliver.
    fn is_sender(&self) -> bool;

    /// Waits until this server should deliver. Cancel safe.
    async fn wait_until_sender(&self);

    /// Returns the first leaf of the given log whose delivery to the sink has not been confirmed.
    fn next_leaf(&self, sink: &str, log_origin: &str) -> u64;

    /// Reports the sink's position to the other servers.
    fn report_next_leaf(&self, sink: &str, log_origin: &str, next_leaf_index: u64);
}

/// A coordinator that follows Raft leadership.
#[derive(Debug, Clone)]
pub struct ClusterSinkCoordinator(Consensus);

impl ClusterSinkCoordinator {
    #[must_use]
    pub fn new(consensus: Consensus) -> Self {
        Self(consensus)
    }
}

#[async_trait]
impl SinkCoordinator for ClusterSinkCoordinator {
    fn is_sender(&self) -> bool {
        self.0.role() == RaftRole::Leader
    }

    async fn wait_until_sender(&self) {
        let mut status = self.0.watch_roles();
        let leads = status.wait_for(|now| now.role == RaftRole::Leader);
        if leads.await.is_err() {
            // Consensus has shut down, so this server will never become the leader.
            std::future::pending::<()>().await;
        }
    }

    fn next_leaf(&self, sink: &str, log_origin: &str) -> u64 {
        self.0.sink_progress().next_leaf(sink, log_origin)
    }

    fn report_next_leaf(&self, sink: &str, log_origin: &str, next_leaf_index: u64) {
        self.0
            .sink_progress()
            .record(sink, log_origin, next_leaf_index);
    }
}
