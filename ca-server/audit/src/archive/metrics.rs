//! Metrics of the archive and of the local window.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use mintmark_archive::{Created, ObjectError, ObjectStore};
use mintmark_consensus::Consensus;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::AuditLog;

#[derive(Debug, Clone, Default)]
pub struct ArchiveMetrics {
    healthy: Gauge,
    pending: Gauge,
    local: Gauge,
    requests: Counter,
}

impl ArchiveMetrics {
    pub fn register(&self, registry: &mut Registry) {
        let healthy =
            "0 if this server cannot use the audit archive or an object is damaged, otherwise 1";
        registry.register("audit_archive_healthy", healthy, self.healthy.clone());
        let pending = "Audit events that are not archived yet, or 0 without an archive";
        registry.register(
            "audit_archive_pending_events",
            pending,
            self.pending.clone(),
        );
        let local = "Audit events that the servers store on their own disks";
        registry.register("audit_local_events", local, self.local.clone());
        let requests = "Requests from this server to the audit archive";
        registry.register("audit_archive_requests", requests, self.requests.clone());
    }

    pub fn update(&self, audit: &AuditLog, consensus: &Consensus) {
        let health = audit.archive_health(consensus).unwrap_or_default();
        let size = audit.leaves.head().size;
        let events_from = |first| i64::try_from(size.saturating_sub(first)).unwrap_or(i64::MAX);
        self.healthy.set(i64::from(
            health.problem.is_empty() && health.damaged.is_empty(),
        ));
        self.local.set(events_from(health.released));
        if let Some(store) = &audit.archive.store {
            self.pending.set(events_from(health.archived));
            self.requests
                .inc_by(store.requests.swap(0, Ordering::Relaxed));
        }
    }
}

#[derive(Debug)]
pub(super) struct CountingStore {
    store: Arc<dyn ObjectStore>,
    /// Since the last update of the metrics.
    requests: AtomicU64,
}

impl CountingStore {
    pub(super) fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self {
            store,
            requests: AtomicU64::new(0),
        }
    }

    fn counted(&self) -> &dyn ObjectStore {
        self.requests.fetch_add(1, Ordering::Relaxed);
        &*self.store
    }
}

#[async_trait]
impl ObjectStore for CountingStore {
    async fn get(&self, path: &str) -> Result<Option<Bytes>, ObjectError> {
        self.counted().get(path).await
    }

    async fn create(&self, path: &str, content: Bytes) -> Result<Created, ObjectError> {
        self.counted().create(path, content).await
    }

    async fn replace(&self, path: &str, content: Bytes) -> Result<(), ObjectError> {
        self.counted().replace(path, content).await
    }

    async fn delete(&self, path: &str) -> Result<(), ObjectError> {
        self.counted().delete(path).await
    }

    async fn list_after(
        &self,
        directory: &str,
        after: &str,
        limit: usize,
    ) -> Result<Vec<String>, ObjectError> {
        self.counted().list_after(directory, after, limit).await
    }
}
