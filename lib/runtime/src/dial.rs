//! Opens outgoing connections, optionally with TLS, for [`crate::grpc`] and [`crate::http`].
//!
//! Connecting and the handshake each have a timeout. The TLS configuration is fetched for each connection, so a rotated
//! certificate takes effect with the next one.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls_pki_types::ServerName;

use crate::network::{Address, BoxStream, Network};
use crate::tls::{self, ClientConfigSource, TlsClientStream};

/// The destination of a connection.
#[derive(Clone)]
pub enum DialTarget {
    /// A TCP address, optionally with TLS.
    Tcp {
        /// The address, whose host is also the TLS server name.
        address: Address,
        /// Provides the TLS configuration for each connection.
        tls: Option<ClientConfigSource>,
    },
    /// A TLS server whose name differs from the host in its address.
    NamedTls {
        /// The address to connect to.
        address: Address,
        /// The name to send and to verify.
        name: ServerName<'static>,
        /// The TLS configuration.
        config: Arc<ClientConfig>,
    },
    /// A Unix socket.
    Unix(PathBuf),
    /// A Unix socket whose listening process must run as the given user. Every connection is checked, because the
    /// socket can be replaced between connections.
    UnixOfUser(PathBuf, u32),
}

impl DialTarget {
    /// Creates a TCP target with an optional fixed TLS configuration.
    #[must_use]
    pub fn tcp(address: Address, tls: Option<ClientConfig>) -> Self {
        let tls = tls.map(Arc::new);
        Self::Tcp {
            address,
            tls: tls.map(|config| Arc::new(move || Arc::clone(&config)) as _),
        }
    }
}

impl fmt::Debug for DialTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for DialTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { address, .. } | Self::NamedTls { address, .. } => write!(f, "{address}"),
            Self::Unix(path) | Self::UnixOfUser(path, _) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// Connects, and performs the TLS handshake if the target uses TLS. `timeout` applies to each step.
///
/// # Errors
/// `TimedOut`, `InvalidInput` if the host is not a valid TLS server name, or an error from the OS or rustls.
pub(crate) async fn dial(
    network: &dyn Network,
    target: &DialTarget,
    alpn_protocol: &'static [u8],
    timeout: Duration,
) -> io::Result<TlsClientStream> {
    let connecting = async {
        match target {
            DialTarget::Tcp { address, .. } | DialTarget::NamedTls { address, .. } => {
                network.connect(address).await
            }
            DialTarget::Unix(path) => network.connect_unix(path).await,
            DialTarget::UnixOfUser(path, expected) => {
                let (stream, uid) = network.connect_unix_with_peer_uid(path).await?;
                if uid != *expected {
                    let message = format!("{target} is served by uid {uid}, not {expected}");
                    return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
                }
                Ok(stream)
            }
        }
    };
    let stream = match tokio::time::timeout(timeout, connecting).await {
        Ok(connected) => connected?,
        Err(_) => {
            let message = format!("timed out connecting to {target}");
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
    };
    match target {
        DialTarget::Tcp {
            address,
            tls: Some(source),
        } => secure(stream, address, source, alpn_protocol, timeout).await,
        DialTarget::NamedTls { name, config, .. } => {
            let with_alpn = tls::with_default_client_alpn(Arc::clone(config), alpn_protocol);
            tls::connect(stream, with_alpn, name.clone(), timeout).await
        }
        _ => Ok(plain(stream)),
    }
}

fn plain(stream: BoxStream) -> TlsClientStream {
    TlsClientStream {
        stream,
        peer_certificates: Vec::new(),
        tls_exporter: None,
    }
}

pub(crate) async fn secure(
    stream: BoxStream,
    address: &Address,
    source: &ClientConfigSource,
    protocol: &'static [u8],
    limit: Duration,
) -> io::Result<TlsClientStream> {
    let name = ServerName::try_from(address.host().to_owned()).map_err(|_| {
        let message = format!("{} is not a valid TLS server name", address.host());
        io::Error::new(io::ErrorKind::InvalidInput, message)
    })?;
    let config = tls::with_default_client_alpn(source(), protocol);
    tls::connect(stream, config, name, limit).await
}
