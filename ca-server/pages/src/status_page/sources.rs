//! The parts of the server that the status page reads.

use std::sync::Arc;

use mintmark_audit::AuditLog;
use mintmark_consensus::Consensus;
use mintmark_identity::clock::Clock;
use mintmark_proto::mintmark::cluster::v1::Status;
use mintmark_runtime::readiness::Readiness;

pub struct StatusSources {
    pub clock: Arc<dyn Clock>,
    pub consensus: Consensus,
    pub audit: AuditLog,
    pub readiness: Readiness,
    /// Returns the cluster's status, and the number of agents connected to this server.
    pub live_status: Box<dyn Fn() -> (Status, usize) + Send + Sync>,
}
