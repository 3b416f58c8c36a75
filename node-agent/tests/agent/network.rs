//! The network of the tests: TCP in memory, and real Unix sockets, whose peers the agent attests through the kernel.
//!
//! The kernel may deliver loopback TCP late, which paused time would turn into a timeout. A write to a Unix socket is
//! readable at once.

use std::{cell::RefCell, io, net::IpAddr, path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use mintmark_runtime::{
    Host,
    network::{Address, BoxStream, Listener, Network, OsNetwork, SocketPermissions},
    testing::MemoryNetwork,
};

thread_local! {
    /// Each test runs on one thread, so it has all addresses to itself.
    static TCP: MemoryNetwork = MemoryNetwork::new();
    /// The answer for every name. Without one, hosts are addressed by name.
    pub static DNS: RefCell<Option<DnsAnswer>> = const { RefCell::new(None) };
}

#[derive(Clone)]
pub struct DnsAnswer {
    pub delay: Duration,
    pub ips: Vec<IpAddr>,
}

/// The real machine, except for TCP.
pub fn test_host() -> Host {
    Host {
        network: Arc::new(TestNetwork(TCP.with(Clone::clone))),
        ..Host::os()
    }
}

#[derive(Debug)]
struct TestNetwork(MemoryNetwork);

#[async_trait]
impl Network for TestNetwork {
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        self.0.connect(address).await
    }

    async fn resolve(&self, _: &Address) -> io::Result<Vec<IpAddr>> {
        let answer = DNS
            .with_borrow(Clone::clone)
            .ok_or(io::ErrorKind::Unsupported)?;
        tokio::time::sleep(answer.delay).await;
        if answer.ips.is_empty() {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(answer.ips)
    }

    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream> {
        OsNetwork.connect_unix(path).await
    }

    async fn connect_unix_with_peer_uid(&self, path: &Path) -> io::Result<(BoxStream, u32)> {
        OsNetwork.connect_unix_with_peer_uid(path).await
    }

    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        OsNetwork.listen_unix(path, mode).await
    }

    async fn listen_unix_in_existing_directory(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        OsNetwork
            .listen_unix_in_existing_directory(path, mode)
            .await
    }
}
