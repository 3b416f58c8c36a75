//! Routes every TCP connection to one Unix socket, so that channels that support TLS only over TCP can use it.
//! Listening is not supported.

use std::io;
use std::path::{Path, PathBuf};

use async_trait::async_trait;

use crate::network::{Address, BoxStream, Listener, Network, OsNetwork, SocketPermissions};

/// A network in which every TCP address leads to this socket.
#[derive(Debug)]
pub struct SocketNetwork(pub PathBuf);

#[async_trait]
impl Network for SocketNetwork {
    async fn connect(&self, _address: &Address) -> io::Result<BoxStream> {
        OsNetwork.connect_unix(&self.0).await
    }

    async fn listen(&self, _address: &Address) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn connect_unix(&self, _path: &Path) -> io::Result<BoxStream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn listen_unix(
        &self,
        _path: &Path,
        _mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
