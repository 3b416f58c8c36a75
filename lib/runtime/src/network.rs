//! The network abstraction: addresses, byte streams and listeners.
//!
//! Every daemon opens and accepts all connections through a [`Network`], so that a simulator can replace it.
//! [`crate::tls`], [`crate::grpc`] and [`crate::http`] run on top of a [`BoxStream`].

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::str::FromStr;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use crate::task::Executor;
use crate::unix;

mod delivery;
mod os;
mod public;
mod socket_watch;
pub mod unix_listener;

pub use self::delivery::TcpAckTracker;
pub use self::os::OsNetwork;
pub(crate) use self::public::PublicNetwork;
pub use self::public::{NotPublicError, is_public_address};

/// A bidirectional byte stream: a TCP or Unix connection, or a simulated one.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// An owned [`Stream`] of any kind.
pub type BoxStream = Box<dyn Stream>;

/// The peer of an accepted connection.
#[derive(Clone, Debug)]
pub enum ConnectionPeer {
    /// A network peer; the address proves nothing about identity.
    Tcp(SocketAddr),
    /// A local process, as identified by the kernel.
    Unix(unix::UnixPeer),
}

impl ConnectionPeer {
    /// The local process, when the connection came over a Unix socket.
    #[must_use]
    pub fn unix(&self) -> Option<&unix::UnixPeer> {
        match self {
            Self::Unix(peer) => Some(peer),
            Self::Tcp(_) => None,
        }
    }
}

impl fmt::Display for ConnectionPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => write!(f, "{address}"),
            Self::Unix(peer) => write!(f, "{peer}"),
        }
    }
}

/// Returns the address used as a host's rate-limiting key. IPv6 addresses are truncated to their /64, and IPv4-mapped
/// addresses are converted to IPv4.
#[must_use]
pub fn rate_limit_address(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        address @ IpAddr::V4(_) => address,
    }
}

/// Opens and accepts connections.
#[async_trait]
pub trait Network: Send + Sync + fmt::Debug {
    /// Opens a TCP connection. Names are resolved; every resolved address is tried in turn.
    ///
    /// # Errors
    /// Returns the error for the first address tried, or a resolver error such as `NotFound`. There is no timeout, so
    /// the caller must apply one.
    async fn connect(&self, address: &Address) -> io::Result<BoxStream>;

    /// An executor with its own thread and I/O driver. Simulated networks work only on the caller's runtime.
    fn priority_executor(&self) -> Executor {
        Executor::default()
    }

    /// Like [`Self::connect`], but rejects loopback and private addresses, including those that a name resolves to. Use
    /// this for addresses from untrusted input. Simulated host names are treated as public.
    ///
    /// # Errors
    /// Fails like [`Self::connect`], or with `PermissionDenied` wrapping [`NotPublicError`].
    async fn connect_public(&self, address: &Address) -> io::Result<BoxStream> {
        let literal = address.host().parse::<IpAddr>();
        if address.is_loopback() || literal.is_ok_and(|ip| !is_public_address(ip)) {
            return Err(NotPublicError::new(address).into());
        }
        self.connect(address).await
    }

    /// Resolves a name without connecting.
    ///
    /// # Errors
    /// Fails if the name is unknown. Unsupported on simulated networks, which address hosts by name.
    async fn resolve(&self, address: &Address) -> io::Result<Vec<IpAddr>> {
        let _ = address;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Like [`Self::connect`], but also returns a tracker that reports whether all sent data has arrived. Simulated
    /// networks do not need a tracker.
    ///
    /// # Errors
    /// See [`Self::connect`].
    async fn connect_with_delivery_tracker(
        &self,
        address: &Address,
    ) -> io::Result<(BoxStream, TcpAckTracker)> {
        Ok((self.connect(address).await?, TcpAckTracker::default()))
    }

    /// Listens on a TCP address. Port 0 picks a free port; see [`Listener::local_address`]. `[::]` accepts both
    /// families, or IPv4 on a host without IPv6. `0.0.0.0` accepts only IPv4.
    ///
    /// # Errors
    /// `AddrInUse`, `AddrNotAvailable`, `PermissionDenied`, with the address in the message.
    async fn listen(&self, address: &Address) -> io::Result<Box<dyn Listener>>;

    /// Returns the local address that would be used to connect to `address`. Nothing is sent.
    ///
    /// # Errors
    /// Fails if there is no route or the name is unknown. Unsupported on simulated networks, which address hosts by
    /// name.
    async fn local_address_towards(&self, address: &Address) -> io::Result<IpAddr> {
        let _ = address;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Connects to a Unix socket.
    ///
    /// # Errors
    /// `NotFound`, `ConnectionRefused` (no listener), or `PermissionDenied`.
    async fn connect_unix(&self, path: &Path) -> io::Result<BoxStream>;

    /// Connects to a Unix socket, and also returns the user ID that the kernel reports for the listening process.
    ///
    /// # Errors
    /// As [`Self::connect_unix`], or `Unsupported` if this network has no peer credentials.
    async fn connect_unix_with_peer_uid(&self, path: &Path) -> io::Result<(BoxStream, u32)> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Listens on a Unix socket. A stale socket with no listener is replaced. Any other file at the path causes an
    /// error and is left untouched. The socket is removed when the listener is dropped, unless it has been replaced.
    ///
    /// # Errors
    /// The error's source is a [`unix_listener::BindError`].
    async fn listen_unix(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>>;

    /// Like [`Self::listen_unix`], but a service manager may keep the socket open while the daemon restarts. A process
    /// can have one such socket.
    ///
    /// # Errors
    /// See [`Self::listen_unix`].
    async fn listen_unix_across_restarts(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        self.listen_unix(path, mode).await
    }

    /// Like [`Self::listen_unix`], in an existing directory that clients mount as a volume under another path. `path`
    /// may therefore exceed the length limit of a socket address.
    ///
    /// # Errors
    /// See [`Self::listen_unix`].
    async fn listen_unix_in_existing_directory(
        &self,
        path: &Path,
        mode: SocketPermissions,
    ) -> io::Result<Box<dyn Listener>> {
        self.listen_unix(path, mode).await
    }
}

/// Accepts connections one by one. Dropping it stops listening.
#[async_trait]
pub trait Listener: Send {
    /// Accepts the next connection. Cancel safe.
    ///
    /// # Errors
    /// Errors are transient, such as too many open files. The caller should back off and retry.
    async fn accept(&mut self) -> io::Result<(BoxStream, ConnectionPeer)>;

    /// The address that peers may connect to (`127.0.0.1:4431`, or the socket's path).
    fn local_address(&self) -> String;

    /// Returns a watch on whether the socket file still exists, or `None` if the listener has no socket file.
    fn watch_socket_file(&self) -> Option<watch::Receiver<bool>> {
        None
    }
}

/// File modes of a Unix socket and its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketPermissions {
    /// Mode of the socket file. Clients need write permission to connect.
    pub socket: u32,
    /// Mode of the parent directory, if it has to be created. An existing directory is left unchanged.
    pub directory: u32,
}

impl SocketPermissions {
    /// Accessible to all local users. Used for the Workload API.
    pub const PUBLIC: Self = Self {
        socket: 0o777,
        directory: 0o755,
    };
    /// Accessible only to this process's user and root. Used for administration.
    pub const PRIVATE: Self = Self {
        socket: 0o600,
        directory: 0o700,
    };
}

/// A validated TCP address, `host:port`, where the host is a name, an IPv4 address, or an IPv6 address in brackets.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    host: String,
    port: u16,
}

/// Longest host name, RFC 1035 section 2.3.4.
const HOST_LEN_MAX: usize = 253;

impl Address {
    /// Parses `host:port`.
    ///
    /// # Errors
    /// Fails if the host or the port is missing or malformed.
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        let (host, port) = text.rsplit_once(':').ok_or(AddressError::PortMissing)?;
        let port = parse_port(port)?;
        let host = match host.strip_prefix('[') {
            Some(rest) => {
                let inner = rest.strip_suffix(']').ok_or(AddressError::InvalidHost)?;
                match inner.parse::<IpAddr>() {
                    Ok(IpAddr::V6(_)) => inner,
                    _ => return Err(AddressError::InvalidHost),
                }
            }
            None => host,
        };
        Self::new(host, port)
    }

    /// Creates an address from a host (name or IP address, without brackets) and a port.
    ///
    /// # Errors
    /// Returns [`AddressError::InvalidHost`] if the host is neither an IP address nor a host name.
    pub fn new(host: &str, port: u16) -> Result<Self, AddressError> {
        let is_address = host.parse::<IpAddr>().is_ok();
        let is_name = !host.is_empty()
            && host.len() <= HOST_LEN_MAX
            && !host.starts_with(['-', '.'])
            && host
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_'));
        if is_address || is_name {
            Ok(Self {
                host: host.to_owned(),
                port,
            })
        } else {
            Err(AddressError::InvalidHost)
        }
    }

    /// The name or IP address, without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port; 0 means "any free one" when listening.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns true for a loopback address or `localhost`.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }
}

fn parse_port(text: &str) -> Result<u16, AddressError> {
    if text.is_empty() {
        return Err(AddressError::PortMissing);
    }
    if !text.bytes().all(|b| b.is_ascii_digit()) {
        return Err(AddressError::InvalidPort);
    }
    text.parse().map_err(|_| AddressError::InvalidPort)
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self {
            host: address.ip().to_string(),
            port: address.port(),
        }
    }
}

impl FromStr for Address {
    type Err = AddressError;
    fn from_str(text: &str) -> Result<Self, AddressError> {
        Self::parse(text)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Address({self})")
    }
}

impl serde::Serialize for Address {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for Address {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).map_err(serde::de::Error::custom)
    }
}

/// A failure to parse an [`Address`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// No `:port` at the end.
    #[error("the address has no port: expected host:port")]
    PortMissing,
    /// The port is not a number from 0 to 65535.
    #[error("invalid port: expected a number from 0 to 65535")]
    InvalidPort,
    /// The host is not a name, an IPv4 address or a bracketed IPv6 address.
    #[error("invalid host: expected a name, an IPv4 address or an IPv6 address in square brackets")]
    InvalidHost,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn addresses_round_trip() {
        for text in [
            "127.0.0.1:0",
            "localhost:8081",
            "[::1]:443",
            "ca-1.example_x.org:65535",
        ] {
            assert_eq!(Address::parse(text).unwrap().to_string(), text);
        }
        let address = Address::parse("[::1]:443").unwrap();
        assert_eq!((address.host(), address.port()), ("::1", 443));
    }

    #[test]
    fn malformed_addresses_say_what_is_wrong() {
        for (text, error) in [
            ("", AddressError::PortMissing),
            ("localhost", AddressError::PortMissing),
            ("localhost:", AddressError::PortMissing),
            ("localhost:+1", AddressError::InvalidPort),
            ("localhost:65536", AddressError::InvalidPort),
            ("localhost:http", AddressError::InvalidPort),
            (":1", AddressError::InvalidHost),
            ("[::1:1", AddressError::InvalidHost),
            ("[127.0.0.1]:1", AddressError::InvalidHost),
            ("[]:1", AddressError::InvalidHost),
            ("https://a:1", AddressError::InvalidHost),
            ("a b:1", AddressError::InvalidHost),
            ("-a:1", AddressError::InvalidHost),
        ] {
            assert_eq!(Address::parse(text), Err(error), "{text}");
        }
        assert_eq!(
            Address::new(&"a".repeat(254), 1),
            Err(AddressError::InvalidHost),
            "longer than any DNS name"
        );
    }

    #[test]
    fn loopback_is_recognised() {
        assert!(Address::parse("127.8.8.8:1").unwrap().is_loopback());
        assert!(Address::parse("[::1]:1").unwrap().is_loopback());
        assert!(Address::parse("localhost:1").unwrap().is_loopback());
        assert!(!Address::parse("0.0.0.0:1").unwrap().is_loopback());
        assert!(!Address::parse("localhost.evil:1").unwrap().is_loopback());
    }

    proptest::proptest! {
        #[test]
        fn any_text_parses_or_fails_cleanly(text in ".{0,40}") {
            if let Ok(address) = Address::parse(&text) {
                proptest::prop_assert_eq!(Address::parse(&address.to_string()), Ok(address));
            }
        }
    }
}
