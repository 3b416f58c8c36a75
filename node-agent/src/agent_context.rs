//! Handles shared by the components of a running agent. Clones refer to the same agent.

use std::sync::Arc;

use mintmark_identity::clock::Timestamp;
use tokio::sync::watch;

use crate::{
    agent_svid::refusal::CurrentServerRefusal,
    cache::{AgentCache, cache_file::SavedCachePosition},
    connection::ServerClient,
    local_api::LocalApiState,
    log_check::AuditLogCheckQueue,
    metrics::Metrics,
    remote_issuer::BackgroundSlot,
    server_tls::OwnSvid,
    storage_health::StorageHealth,
};

#[derive(Clone, Debug)]
pub struct AgentContext {
    /// State shared by the local APIs.
    pub local_api: LocalApiState,
    /// Entries, bundles and SVIDs that the agent serves.
    pub cache: AgentCache,
    /// The position up to which the cache is persisted.
    pub saved_cache_position: watch::Receiver<Option<SavedCachePosition>>,
    pub storage: StorageHealth,
    /// The agent's own SVID, as presented in TLS.
    pub own_svid: OwnSvid,
    /// The reason that servers currently reject the agent, if any.
    pub server_refusal: CurrentServerRefusal,
    pub servers: ServerClient,
    /// Whether an update stream is open.
    pub connected: watch::Sender<bool>,
    /// Whether the kubelet has accepted the CSI driver.
    pub csi_registered: watch::Sender<bool>,
    pub background_slot: BackgroundSlot,
    pub metrics: Arc<Metrics>,
    pub started_at: Timestamp,
    /// Issued SVIDs, a sample of which is checked against the audit log.
    pub audit_log_checks: AuditLogCheckQueue,
}
