//! The network of a simulated machine.
//!
//! TCP goes through the simulator, which delays, drops and partitions it. The bytes written between
//! two flushes form one segment. Unix sockets are local to the machine and carry simulated peer
//! processes. Each send counts as an effect of the machine, and a machine without power neither
//! sends nor receives.
//!
//! The simulation injects faults into the links, and into the disk, which tracks the power state.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};

use async_trait::async_trait;
use mintmark_runtime::network::{
    Address, BoxStream, ConnectionPeer, Listener, Network, SocketPermissions,
};
use mintmark_runtime::testing::MemoryNetwork;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};
use turmoil::net::TcpStream;

use super::disk::SimDisk;
use super::local_faults::SharedLocalFaults;
use super::server::FIRST_SERVER;

/// The maximum number of bytes that a connection buffers until it is flushed. Signature lengths
/// vary randomly by a few bytes, and HTTP/2 splits a write above a certain size in two. If each
/// write were its own segment, with a delay drawn from the seed, one seed would have several
/// histories.
const GATHERED_MAX: usize = 64 * 1024;

/// How one machine reaches the others, and its own sockets.
#[derive(Debug, Clone)]
pub struct SimNetwork {
    name: String,
    sockets: MemoryNetwork,
    disk: SimDisk,
    faults: SharedLocalFaults,
}

impl SimNetwork {
    /// The network of the machine `name`, whose processes share `sockets`, and which has power as long as its disk.
    pub fn new(
        name: &str,
        sockets: MemoryNetwork,
        disk: SimDisk,
        faults: SharedLocalFaults,
    ) -> Self {
        Self {
            name: name.to_owned(),
            sockets,
            disk,
            faults,
        }
    }

    fn powered(&self, stream: BoxStream, to: impl std::fmt::Display) -> Box<Powered> {
        let kind = format!("Send to {to}");
        Box::new(Powered::new(stream, self.disk.clone(), kind))
    }

    async fn dial(&self, address: &Address) -> io::Result<TcpStream> {
        let backends = self.faults.borrow().balancer_backends.clone();
        if backends.is_empty() {
            return TcpStream::connect((address.host(), address.port())).await;
        }
        if address.host() == FIRST_SERVER {
            self.faults
                .send_modify(|local| local.balancer_backends.rotate_left(1));
            for backend in backends {
                if let Ok(stream) = TcpStream::connect((backend.as_str(), address.port())).await {
                    return Ok(stream);
                }
            }
        }
        Err(io::ErrorKind::ConnectionRefused.into())
    }

    fn listener(&self, bound: Box<dyn Listener>) -> Box<dyn Listener> {
        Box::new(PoweredListener {
            kind: format!("Answer from {}", bound.local_address()),
            bound,
            disk: self.disk.clone(),
        })
    }
}

#[async_trait]
impl Network for SimNetwork {
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        let firewall = Firewall {
            faults: self.faults.clone(),
            host: address.host().to_owned(),
        };
        firewall.check()?;
        let stream = gathering(self.dial(address).await?);
        let mut stream = self.powered(stream, address.host());
        stream.firewall = Some(firewall);
        Ok(stream)
    }

    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        let bound = turmoil::net::TcpListener::bind(("0.0.0.0", address.port())).await?;
        let port = bound.local_addr()?.port();
        Ok(self.listener(Box::new(SimListener {
            address: format!("{}:{port}", self.name),
            bound,
        })))
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream> {
        let stream = self.sockets.connect_unix(path).await?;
        Ok(self.powered(stream, path.display()))
    }

    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        Ok(self.listener(self.sockets.listen_unix(path, mode).await?))
    }
}

fn gathering(stream: TcpStream) -> BoxStream {
    Box::new(BufWriter::with_capacity(GATHERED_MAX, stream))
}

struct SimListener {
    address: String,
    bound: turmoil::net::TcpListener,
}

#[async_trait]
impl Listener for SimListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, ConnectionPeer)> {
        let (stream, from): (_, SocketAddr) = self.bound.accept().await?;
        Ok((gathering(stream), ConnectionPeer::Tcp(from)))
    }

    fn local_address(&self) -> String {
        self.address.clone()
    }
}

/// A listener whose connections end with the machine's power.
struct PoweredListener {
    bound: Box<dyn Listener>,
    disk: SimDisk,
    kind: String,
}

#[async_trait]
impl Listener for PoweredListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, ConnectionPeer)> {
        let (stream, peer) = self.bound.accept().await?;
        let stream = Powered::new(stream, self.disk.clone(), self.kind.clone());
        Ok((Box::new(stream), peer))
    }

    fn local_address(&self) -> String {
        self.bound.local_address()
    }
}

/// The rule for outgoing connections to one host.
struct Firewall {
    faults: SharedLocalFaults,
    host: String,
}

impl Firewall {
    fn check(&self) -> io::Result<()> {
        match self.faults.borrow().rejected_hosts.contains(&self.host) {
            true => Err(io::ErrorKind::ConnectionRefused.into()),
            false => Ok(()),
        }
    }
}

/// A connection that stalls while the machine has no power.
struct Powered {
    stream: BoxStream,
    disk: SimDisk,
    kind: String,
    /// Whether anything was written since the last flush. The writes between two flushes are one
    /// effect.
    is_sending: bool,
    firewall: Option<Firewall>,
}

impl Powered {
    fn new(stream: BoxStream, disk: SimDisk, kind: String) -> Self {
        Self {
            stream,
            disk,
            kind,
            is_sending: false,
            firewall: None,
        }
    }

    /// The stream to write to, if there is power.
    fn sending(&mut self) -> Option<Pin<&mut BoxStream>> {
        let can_send = if self.is_sending {
            self.disk.is_alive()
        } else {
            self.disk.record_send(&self.kind)
        };
        self.is_sending = true;
        can_send.then(|| Pin::new(&mut self.stream))
    }

    fn powered(&mut self) -> Option<Pin<&mut BoxStream>> {
        self.disk.is_alive().then(|| Pin::new(&mut self.stream))
    }
}

impl AsyncRead for Powered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let stream = self.powered();
        stream.map_or(Poll::Pending, |stream| stream.poll_read(context, buffer))
    }
}

impl AsyncWrite for Powered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let stream = self.sending();
        stream.map_or(Poll::Pending, |stream| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let stream = self.sending();
        stream.map_or(Poll::Pending, |stream| {
            stream.poll_write_vectored(context, parts)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.firewall.as_ref().map_or(Ok(()), Firewall::check)?;
        let flushed = self
            .powered()
            .map_or(Poll::Pending, |stream| stream.poll_flush(context));
        if flushed.is_ready() {
            self.is_sending = false;
        }
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let stream = self.powered();
        stream.map_or(Poll::Pending, |stream| stream.poll_shutdown(context))
    }
}
