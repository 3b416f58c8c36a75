//! Assigns each new connection to its pod, before any limit is applied to it.

use std::io;

use async_trait::async_trait;
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use mintmark_runtime::network::{BoxStream, ConnectionPeer, Listener};
use tokio::sync::watch;

use super::WorkloadAttestors;

/// Maximum number of connections that count against no quota yet. Further ones wait in the socket's backlog.
const LOOKUPS_MAX: usize = 16;

/// A listener whose peers use the quotas of their pods.
pub(crate) struct PodQuotaListener {
    inner: Box<dyn Listener>,
    attestors: WorkloadAttestors,
    /// Stored here so that a cancelled `accept` loses no connection.
    lookups: FuturesUnordered<BoxFuture<'static, (BoxStream, ConnectionPeer)>>,
}

impl PodQuotaListener {
    pub(crate) fn new(inner: Box<dyn Listener>, attestors: WorkloadAttestors) -> Self {
        Self {
            inner,
            attestors,
            lookups: FuturesUnordered::new(),
        }
    }
}

#[async_trait]
impl Listener for PodQuotaListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, ConnectionPeer)> {
        loop {
            let has_room = self.lookups.len() < LOOKUPS_MAX;
            let (stream, mut peer) = tokio::select! {
                biased;
                Some(assigned) = self.lookups.next() => return Ok(assigned),
                accepted = self.inner.accept(), if has_room => accepted?,
            };
            let attestors = self.attestors.clone();
            self.lookups.push(Box::pin(async move {
                if let ConnectionPeer::Unix(process) = &mut peer {
                    attestors.assign_pod_quota(process).await;
                }
                (stream, peer)
            }));
        }
    }

    fn local_address(&self) -> String {
        self.inner.local_address()
    }

    fn watch_socket_file(&self) -> Option<watch::Receiver<bool>> {
        self.inner.watch_socket_file()
    }
}
