//! Records which servers accept TCP connections, to tell a busy server from an unreachable one.

use std::{collections::BTreeMap, io, path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use mintmark_runtime::network::{Address, BoxStream, Listener, Network, SocketPermissions};
use parking_lot::Mutex;
use tokio::time::Instant;

/// For this long after a server accepted a connection, its silence is attributed to load.
const NEW_CONNECTION_AGE: Duration = Duration::from_secs(15);

/// When each server accepted the last attempt to connect, if it did. Clones share state.
#[derive(Clone, Debug, Default)]
pub(super) struct DialHistory(Arc<Mutex<BTreeMap<Address, Instant>>>);

impl DialHistory {
    /// Returns a network that records its connections here.
    pub(super) fn record(&self, inner: Arc<dyn Network>) -> Arc<dyn Network> {
        let history = self.clone();
        Arc::new(RecordingNetwork { inner, history })
    }

    pub(super) fn has_accepted_recently(&self, server: &Address) -> bool {
        let mut accepted = self.0.lock();
        accepted.retain(|_, at| at.elapsed() < NEW_CONNECTION_AGE);
        accepted.contains_key(server)
    }
}

#[derive(Debug)]
struct RecordingNetwork {
    inner: Arc<dyn Network>,
    history: DialHistory,
}

#[async_trait]
impl Network for RecordingNetwork {
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        self.history.0.lock().remove(address);
        let stream = self.inner.connect(address).await?;
        self.history
            .0
            .lock()
            .insert(address.clone(), Instant::now());
        Ok(stream)
    }

    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        self.inner.listen(address).await
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream> {
        self.inner.connect_unix(path).await
    }

    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        self.inner.listen_unix(path, mode).await
    }
}
