//! The network of one simulated node: real TCP from its own loopback address, and Unix sockets in memory.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use async_trait::async_trait;
use mintmark_runtime::network::{Address, BoxStream, Listener, Network, SocketPermissions};
use mintmark_runtime::testing::MemoryNetwork;
use tokio::net::TcpSocket;

#[derive(Debug)]
pub struct NodeNetwork {
    source: Option<Ipv4Addr>,
    local: MemoryNetwork,
}

impl NodeNetwork {
    /// A node with a source address that no other node has, so that per-address limits apply to it alone.
    pub fn with_own_address() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(Ipv4Addr::new(127, 16, 0, 1).to_bits());
        Self {
            source: Some(NEXT.fetch_add(1, Ordering::Relaxed).into()),
            local: MemoryNetwork::new(),
        }
    }

    /// A node that connects from 127.0.0.1 like all others of its kind, as if behind NAT.
    pub fn with_shared_address() -> Self {
        Self {
            source: None,
            local: MemoryNetwork::new(),
        }
    }
}

#[async_trait]
impl Network for NodeNetwork {
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        let ip: Ipv4Addr = address.host().parse().map_err(io::Error::other)?;
        if !ip.is_loopback() {
            return Err(io::Error::other("benchmarks connect only to loopback"));
        }
        let socket = TcpSocket::new_v4()?;
        if let Some(source) = self.source {
            socket.bind(SocketAddr::from((source, 0)))?;
        }
        let stream = socket.connect((ip, address.port()).into()).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }

    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        self.local.listen(address).await
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream> {
        self.local.connect_unix(path).await
    }

    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        self.local.listen_unix(path, mode).await
    }
}
