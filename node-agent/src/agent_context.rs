//! What the parts of a running agent share.
//!
//! Always holds: a clone is another handle of the same agent. Not here: making and starting the parts (`app`).

use std::sync::Arc;

use mintmark_identity::clock::Timestamp;
use tokio::sync::watch;

use crate::{
    agent_svid::refusal::CurrentServerRefusal,
    cache::{AgentCache, cache_file::SavedCachePosition},
    local_api::LocalApiState,
    log_check::AuditLogCheckQueue,
    metrics::Metrics,
    server_client::ServerClient,
    server_tls::{ClientTls, OwnSvid},
};

/// Handles of the parts.
#[derive(Clone, Debug)]
pub struct AgentContext {
    /// What local APIs stand on.
    pub local_api: LocalApiState,
    /// Entries, bundles and SVIDs that the agent serves.
    pub cache: AgentCache,
    /// Up to where the disk agrees with that.
    pub saved_cache_position: watch::Receiver<Option<SavedCachePosition>>,
    /// The agent's own SVID as TLS shows it.
    pub own_svid: OwnSvid,
    /// Why servers do not accept the agent, while they do not.
    pub server_refusal: CurrentServerRefusal,
    pub servers: ServerClient,
    /// Whether a stream of updates is open.
    pub connected: Arc<watch::Sender<bool>>,
    /// What is counted.
    pub metrics: Arc<Metrics>,
    /// When the agent started.
    pub started_at: Timestamp,
    /// Issued SVIDs, some of which are looked up in the audit log.
    pub audit_log_checks: AuditLogCheckQueue,
    /// TLS towards servers.
    pub tls: ClientTls,
}
