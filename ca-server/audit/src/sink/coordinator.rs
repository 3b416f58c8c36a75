//! Decides which server of the cluster sends to a shared sink.
//!
//! Always: the leader does. The others hear once a second how far it is, and note it, so that the next leader goes on
//! there; what it repeats is what the last one sent in the meantime. Nobody is asked before something is sent: a sink
//! costs the replicated log nothing.
//!
//! Not here: how servers tell each other (`mintmark_consensus::compare`).

use std::fmt::Debug;

use async_trait::async_trait;
use mintmark_consensus::{Consensus, RaftRole};

/// The servers that share a sink.
#[async_trait]
pub trait SinkCoordinator: Send + Sync + Debug {
    /// Whether this server sends.
    fn is_sender(&self) -> bool;

    /// Waits until it does. Cancel safe.
    async fn wait_until_sender(&self);

    /// The first leaf of a log that the sink does not have, as far as this server heard.
    fn next_leaf(&self, sink: &str, log_origin: &str) -> u64;

    /// Tells the others which leaf that is.
    fn report_next_leaf(&self, sink: &str, log_origin: &str, next_leaf_index: u64);
}

/// The members of a cluster.
#[derive(Debug, Clone)]
pub struct ClusterSinkCoordinator(Consensus);

impl ClusterSinkCoordinator {
    /// Those that agree through `consensus`.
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
        let mut status = self.0.watch_status();
        let leads = status.wait_for(|now| now.role == RaftRole::Leader);
        if leads.await.is_err() {
            // Consensus has ended: nobody leads any more.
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
