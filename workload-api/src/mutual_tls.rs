//! Mutual TLS in which both sides present an SVID and accept only explicitly allowed peers.
//!
//! [`MutualTls`] listens, connects and builds configurations for other libraries. Every handshake uses the latest SVID
//! and bundles, so rotation is handled automatically. Only TLS 1.3 is enabled, without session resumption. The
//! verification rules are in `mintmark_identity::tls`.
#![expect(
    clippy::disallowed_types,
    reason = "applications link this crate without our runtime"
)]

use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::VerificationPolicy;
use mintmark_identity::tls::{self, BundleTrustPolicy, ClientAuth};
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use crate::error::Error;
use crate::peers::AllowedPeers;
use crate::source::x509::X509Source;

mod connection;
mod lease;
mod listener;

pub use connection::Connection;
use lease::LocalIdentity;
pub use listener::Listener;

/// Timeout for connecting, including the TLS handshake.
pub(crate) const CONNECT_LIMIT: Duration = Duration::from_secs(10);

/// Mutual TLS between this process and a set of allowed peers.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use mintmark_workload_api::{AllowedPeers, X509Source};
///
/// let web = AllowedPeers::only("spiffe://example.org/web".parse()?);
/// let tls = X509Source::from_env().await?.mutual_tls(web);
/// let connection = tls.connect("web.example.org:8443").await?;
/// // Or, for a library that opens connections itself:
/// let config: rustls::ClientConfig = tls.client_config()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct MutualTls {
    source: X509Source,
    peers: AllowedPeers,
    protocols: Vec<Vec<u8>>,
    is_supervised: bool,
}

impl X509Source {
    /// Sets up mutual TLS that presents this source's identity and accepts only `peers`.
    #[must_use]
    pub fn mutual_tls(&self, peers: AllowedPeers) -> MutualTls {
        MutualTls {
            source: self.clone(),
            peers,
            protocols: Vec::new(),
            is_supervised: false,
        }
    }
}

impl MutualTls {
    /// Sets the ALPN protocols in order of preference, such as `h2` for gRPC or `http/1.1`. By default none are
    /// offered, which works with all peers except some gRPC libraries.
    #[must_use]
    pub fn protocols<'a>(mut self, names: impl IntoIterator<Item = &'a str>) -> Self {
        self.protocols = names.into_iter().map(|name| name.into()).collect();
        self
    }

    /// Ties the connections of [`listen`](Self::listen) and [`connect`](Self::connect) to the peer's SVID. Reads and
    /// writes fail once it has expired, and within a second after its root leaves the bundle.
    /// [`Connection::retiring`] gives notice beforehand.
    ///
    /// The [adapters](crate::adapters) always do this. It has no effect on rustls configurations.
    #[must_use]
    pub const fn supervised(mut self) -> Self {
        self.is_supervised = true;
        self
    }

    /// Builds a server configuration that accepts the allowed peers as clients. It picks up rotations automatically.
    ///
    /// # Errors
    /// [`Error::Tls`], which does not happen in practice.
    pub fn server_config(&self) -> Result<ServerConfig, Error> {
        let (clock, source) = (self.source.clock(), Arc::new(self.source.clone()));
        let trust = self.trust(log_refusal(&self.peers));
        let mut config = tls::server_config(clock, source, trust, ClientAuth::Required)?;
        config.alpn_protocols.clone_from(&self.protocols);
        Ok(config)
    }

    /// Builds a client configuration that accepts the allowed peers as servers, regardless of their host names. It
    /// picks up rotations automatically.
    ///
    /// # Errors
    /// [`Error::Tls`], which does not happen in practice.
    pub fn client_config(&self) -> Result<ClientConfig, Error> {
        self.client(log_refusal(&self.peers))
    }

    fn client(
        &self,
        refused: impl Fn(&SpiffeId) + Send + Sync + 'static,
    ) -> Result<ClientConfig, Error> {
        let (clock, source) = (self.source.clock(), Arc::new(self.source.clone()));
        let mut config = tls::mtls_client_config(clock, source, self.trust(refused))?;
        config.alpn_protocols.clone_from(&self.protocols);
        Ok(config)
    }

    fn trust(&self, refused: impl Fn(&SpiffeId) + Send + Sync + 'static) -> BundleTrustPolicy {
        BundleTrustPolicy {
            bundles: Arc::new(self.source.clone()),
            policy: VerificationPolicy::default(),
            authorizer: self.peers.authorizer(refused),
        }
    }

    /// Only supervised connections may open during a denial, because they close if it lasts.
    fn for_connections(&self) -> Self {
        let mut tls = self.clone();
        if self.is_supervised {
            tls.source = self.source.with_grace();
        }
        tls
    }

    /// Listens on a TCP address. Only connections from the allowed peers are accepted.
    ///
    /// # Errors
    /// [`Error::Listen`] if the address cannot be bound.
    pub async fn listen(&self, address: impl ToSocketAddrs + Display) -> Result<Listener, Error> {
        let place = address.to_string();
        let tls = self.for_connections();
        let supervisor = self.is_supervised.then(|| tls.source.clone());
        Listener::bind(address, tls.server_config()?, supervisor)
            .await
            .map_err(|cause| Error::Listen {
                address: place,
                cause,
            })
    }

    /// Connects to a peer at a TCP address, and sends its host name in the handshake (SNI).
    ///
    /// # Errors
    /// [`Error::Identity`] if this process has no SVID, [`Error::WrongPeer`] if the server is not an allowed peer, or
    /// [`Error::Connect`] if the connection or the handshake fails.
    pub async fn connect(
        &self,
        address: impl ToSocketAddrs + Display,
    ) -> Result<Connection, Error> {
        self.connect_over(address.to_string(), dial(address), CancellationToken::new())
            .await
    }

    /// Secures the connection that `tcp` opens to `place`. Cancels `retiring` when a supervised connection retires.
    pub(crate) async fn connect_over(
        &self,
        place: String,
        tcp: impl Future<Output = io::Result<TcpStream>>,
        retiring: CancellationToken,
    ) -> Result<Connection, Error> {
        let tls = self.for_connections();
        let local = LocalIdentity::capture(&tls.source)?;
        let unauthorized = Arc::new(OnceLock::new());
        let seen = Arc::clone(&unauthorized);
        let config = tls.client(move |id| drop(seen.set(id.clone())))?;
        let opened =
            tokio::time::timeout(CONNECT_LIMIT, open(tcp, server_name(&place), config)).await;
        let mut opened = opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        if self.is_supervised {
            opened = opened.and_then(|connection| connection.supervise(local, retiring));
        }
        match opened {
            Ok(connection) => Ok(connection),
            Err(cause) => Err(match unauthorized.get() {
                Some(found) => Error::WrongPeer {
                    address: place,
                    found: found.clone(),
                    expected: self.peers.clone(),
                },
                None => Error::Connect {
                    address: place,
                    cause,
                },
            }),
        }
    }
}

/// Returns the name to send for `HOST:PORT`. Proxies route by it, but the peer is verified only by its SPIFFE ID.
pub(crate) fn server_name(address: &str) -> ServerName<'static> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    ServerName::try_from(host.to_owned()).unwrap_or_else(|_| no_server_name())
}

/// rustls requires a name, but does not send an IP address.
pub(crate) fn no_server_name() -> ServerName<'static> {
    IpAddr::V4(Ipv4Addr::LOCALHOST).into()
}

async fn open(
    tcp: impl Future<Output = io::Result<TcpStream>>,
    name: ServerName<'static>,
    config: ClientConfig,
) -> io::Result<Connection> {
    let socket = tcp.await?;
    socket.set_nodelay(true)?;
    let stream = TlsConnector::from(Arc::new(config))
        .connect(name, socket)
        .await?;
    Connection::from_tls_stream(stream.into())
}

/// Tries each resolved address in turn. An unresponsive address uses up only its share of the timeout.
async fn dial(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let addresses: Vec<SocketAddr> = tokio::net::lookup_host(address).await?.collect();
    let Some((last, others)) = addresses.split_last() else {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "the host name did not resolve to an address",
        ));
    };
    // Reserve one share for the handshake.
    let share = CONNECT_LIMIT / u32::try_from(addresses.len() + 1).unwrap_or(u32::MAX);
    for address in others {
        if let Ok(Ok(stream)) = tokio::time::timeout(share, TcpStream::connect(address)).await {
            return Ok(stream);
        }
    }
    TcpStream::connect(last).await
}

/// Logs rejected peers, because libraries that use these configurations do not identify the peer in their errors.
fn log_refusal(peers: &AllowedPeers) -> impl Fn(&SpiffeId) + Send + Sync + 'static {
    let peers = peers.clone();
    move |id| peers.log_refusal(id)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    /// The paused clock advances only while the runtime is idle.
    #[tokio::test(start_paused = true)]
    async fn an_address_that_does_not_answer_leaves_time_for_the_next() {
        let silent = TcpSocket::new_v4().unwrap();
        silent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        // Once the backlog is full, the kernel drops further connection attempts.
        let silent = silent.listen(0).unwrap();
        let _queued = TcpStream::connect(silent.local_addr().unwrap())
            .await
            .unwrap();
        let good = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [&silent, &good].map(|one| one.local_addr().unwrap());
        let started = tokio::time::Instant::now();
        let connected = dial(&addresses[..]).await.unwrap();
        assert_eq!(connected.peer_addr().unwrap(), good.local_addr().unwrap());
        assert!(started.elapsed() < CONNECT_LIMIT);
    }
}
