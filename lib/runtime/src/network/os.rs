//! The operating system's network: TCP through tokio, and Unix sockets through [`UnixListener`].
//!
//! Nagle's algorithm is disabled on all TCP connections. Callers apply their own timeouts.
#![expect(
    clippy::disallowed_types,
    reason = "this is where the real network enters"
)]

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::path::Path;

use async_trait::async_trait;

use super::unix_listener::UnixListener;
use super::{
    Address, BoxStream, ConnectionPeer, Listener, Network, NotPublicError, SocketPermissions,
    TcpAckTracker, is_public_address,
};
use crate::platform::LISTEN_BACKLOG_MAX;
use crate::task::Executor;

/// tokio's default, which [`Network::listen`] then raises.
const INITIAL_BACKLOG: u32 = 128;

/// The operating system's [`Network`] implementation.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsNetwork;

#[async_trait]
impl Network for OsNetwork {
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        Ok(Box::new(tcp(address).await?))
    }

    fn priority_executor(&self) -> Executor {
        Executor::priority()
    }

    async fn connect_public(&self, address: &Address) -> io::Result<BoxStream> {
        let found = tokio::net::lookup_host((address.host(), address.port())).await?;
        // Connect to the addresses that were checked, because a second lookup could return different addresses.
        let public: Vec<SocketAddr> = found.filter(|one| is_public_address(one.ip())).collect();
        if public.is_empty() {
            return Err(NotPublicError::new(address).into());
        }
        Ok(Box::new(connect_to_any(public).await?))
    }

    async fn resolve(&self, address: &Address) -> io::Result<Vec<IpAddr>> {
        let found = tokio::net::lookup_host((address.host(), address.port())).await?;
        Ok(found.map(|one| one.ip()).collect())
    }

    async fn connect_with_delivery_tracker(
        &self,
        address: &Address,
    ) -> io::Result<(BoxStream, TcpAckTracker)> {
        let stream = tcp(address).await?;
        let arrival = TcpAckTracker::for_socket(stream.as_fd().try_clone_to_owned()?);
        Ok((Box::new(stream), arrival))
    }

    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>> {
        let listener = bind(address).await.map_err(|error| {
            io::Error::new(
                error.kind(),
                ListenError {
                    address: address.clone(),
                    source: error,
                },
            )
        })?;
        // With tokio's backlog of 128, the kernel would drop most SYNs when many agents reconnect at once.
        if let Err(error) = nix::sys::socket::listen(&listener, LISTEN_BACKLOG_MAX) {
            tracing::warn!(%error, %address, "cannot raise the listen backlog");
        }
        Ok(Box::new(TcpListener(listener)))
    }

    async fn local_address_towards(&self, address: &Address) -> io::Result<IpAddr> {
        let mut last = io::Error::from(io::ErrorKind::NotFound);
        for remote in tokio::net::lookup_host((address.host(), address.port())).await? {
            let any: IpAddr = match remote {
                SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            let route = async {
                let socket = tokio::net::UdpSocket::bind((any, 0)).await?;
                // Connecting a datagram socket only selects the route.
                socket.connect(remote).await?;
                socket.local_addr()
            };
            match route.await {
                Ok(own) => return Ok(own.ip()),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream> {
        Ok(Box::new(tokio::net::UnixStream::connect(path).await?))
    }

    async fn connect_unix_with_peer_uid(&self, path: &Path) -> io::Result<(BoxStream, u32)> {
        let stream = tokio::net::UnixStream::connect(path).await?;
        let uid = stream.peer_cred()?.uid();
        Ok((Box::new(stream), uid))
    }

    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        let listener = UnixListener::bind(path, mode)
            .await
            .map_err(|error| io::Error::new(error.kind(), error))?;
        Ok(Box::new(listener))
    }

    async fn listen_unix_across_restarts(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        let listener = UnixListener::inherit_or_bind(path, mode)
            .await
            .map_err(|error| io::Error::new(error.kind(), error))?;
        Ok(Box::new(listener))
    }

    async fn listen_unix_in_existing_directory(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        let listener = UnixListener::bind_on_blocking_thread(path.to_owned(), mode, true)
            .await
            .map_err(|error| io::Error::new(error.kind(), error))?;
        Ok(Box::new(listener))
    }
}

async fn tcp(address: &Address) -> io::Result<tokio::net::TcpStream> {
    let found = tokio::net::lookup_host((address.host(), address.port())).await?;
    connect_to_any(found.collect()).await
}

/// Reports the first error, because the resolver sorts last the addresses of a family that this host cannot use.
async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<tokio::net::TcpStream> {
    let mut first_error = None;
    for address in addresses {
        match tokio::net::TcpStream::connect(address).await {
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| io::ErrorKind::NotFound.into()))
}

async fn bind(address: &Address) -> io::Result<tokio::net::TcpListener> {
    let port = address.port();
    if address.host().parse() != Ok(Ipv6Addr::UNSPECIFIED) {
        return tokio::net::TcpListener::bind((address.host(), port)).await;
    }
    match bind_dual_stack(port) {
        // Kernels and sandboxes report the lack of IPv6 in many ways. Any other cause fails again below.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            let listener = tokio::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
            tracing::info!(%error, port, "IPv6 is unavailable; listening on IPv4 only");
            Ok(listener)
        }
        bound => bound,
    }
}

fn bind_dual_stack(port: u16) -> io::Result<tokio::net::TcpListener> {
    let socket = tokio::net::TcpSocket::new_v6()?;
    // The default depends on `net.ipv6.bindv6only`.
    socket2::SockRef::from(&socket).set_only_v6(false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(INITIAL_BACKLOG)
}

/// Adds the address to a listen error, since the OS error does not include it.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}")]
struct ListenError {
    address: Address,
    source: io::Error,
}

struct TcpListener(tokio::net::TcpListener);

#[async_trait]
impl Listener for TcpListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, ConnectionPeer)> {
        let (stream, mut address) = self.0.accept().await?;
        // Audit events and limits must see the same address on a dual-stack listener as on an IPv4 one.
        address.set_ip(address.ip().to_canonical());
        // This fails if the peer has already disconnected. The error will surface when the stream is first used.
        let _ = stream.set_nodelay(true);
        Ok((Box::new(stream), ConnectionPeer::Tcp(address)))
    }

    fn local_address(&self) -> String {
        self.0
            .local_addr()
            .map_or_else(|_| String::from("unknown"), |address| address.to_string())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[tokio::test]
    async fn this_machine_sees_itself_under_its_loopback_address() {
        let address = Address::parse("127.0.0.1:1").unwrap();
        let own = OsNetwork.local_address_towards(&address).await.unwrap();
        assert!(own.is_loopback(), "{own}");
        let everybody = Address::parse("255.255.255.255:1").unwrap();
        assert!(OsNetwork.local_address_towards(&everybody).await.is_err());
    }

    #[tokio::test]
    async fn a_name_of_this_machine_is_no_public_address() {
        let mut listener = OsNetwork
            .listen(&Address::parse("127.0.0.1:0").unwrap())
            .await
            .unwrap();
        let port = Address::parse(&listener.local_address()).unwrap().port();
        let by_name = Address::new("localhost", port).unwrap();
        let refused = OsNetwork.connect_public(&by_name).await.err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
        let (accepted, connected) = tokio::join!(listener.accept(), OsNetwork.connect(&by_name));
        assert!(accepted.is_ok() && connected.is_ok());
    }

    #[tokio::test]
    async fn the_ipv6_wildcard_accepts_ipv4_clients_under_their_ipv4_address() {
        let wildcard = Address::parse("[::]:0").unwrap();
        let mut listener = OsNetwork.listen(&wildcard).await.unwrap();
        let port = Address::parse(&listener.local_address()).unwrap().port();
        let ipv4 = Address::new("127.0.0.1", port).unwrap();
        let _client = OsNetwork.connect(&ipv4).await.unwrap();
        let (_, peer) = listener.accept().await.unwrap();
        assert!(peer.to_string().starts_with("127.0.0.1:"), "{peer}");

        let taken = OsNetwork.listen(&Address::new("::", port).unwrap()).await;
        assert_eq!(taken.err().unwrap().kind(), io::ErrorKind::AddrInUse);
    }
}
