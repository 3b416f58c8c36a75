//! gRPC client channels over the [`Network`] abstraction.
//!
//! Connection attempts have a timeout, and every call has a deadline for the start of its response. The TLS
//! configuration is fetched for each connection, so a rotated certificate takes effect on the next connection. Retries
//! are left to the caller.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls_pki_types::CertificateDer;
use tonic::transport::{Channel, Endpoint};

use super::ALPN_H2;
pub use crate::dial::DialTarget;
use crate::dial::{dial, secure};
use crate::network::{Address, BoxStream, Network};
#[cfg(doc)]
use crate::tls;
use crate::tls::ClientConfigSource;

/// Information about a newly established TLS connection.
#[derive(Clone)]
pub struct NewTlsConnection {
    /// The server's verified certificate chain, leaf first.
    pub peer_certificates: Arc<[CertificateDer<'static>]>,
    /// A secret that only the two ends of this connection share; see [`tls::EXPORTER_LABEL`].
    pub tls_exporter: Option<[u8; 32]>,
}

impl fmt::Debug for NewTlsConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connected")
            .field("peer_certificates", &self.peer_certificates.len())
            .finish_non_exhaustive()
    }
}

/// Timeouts and hooks of a channel.
#[derive(Clone)]
pub struct ChannelOptions {
    /// Timeout for connecting, and separately for the TLS handshake.
    pub connect_timeout: Duration,
    /// Timeout for the start of a response; a call may set a shorter one. On expiry, tonic returns `CANCELLED` with the
    /// message "Timeout expired".
    pub response_timeout: Duration,
    /// Interval between keepalive pings while calls are open.
    pub keep_alive_interval: Duration,
    /// Timeout for a keepalive response.
    pub keep_alive_timeout: Duration,
    /// Whether to send keepalives while idle, to detect a dead peer before the next call.
    pub keep_alive_while_idle: bool,
    /// Called for each new TLS connection.
    pub on_connected: Option<Arc<dyn Fn(NewTlsConnection) + Send + Sync>>,
}

impl Default for ChannelOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(5),
            response_timeout: Duration::from_secs(30),
            keep_alive_interval: Duration::from_secs(20),
            keep_alive_timeout: Duration::from_secs(10),
            keep_alive_while_idle: false,
            on_connected: None,
        }
    }
}

impl fmt::Debug for ChannelOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChannelOptions")
            .field("connect_timeout", &self.connect_timeout)
            .field("response_timeout", &self.response_timeout)
            .finish_non_exhaustive()
    }
}

/// Creates a channel that connects lazily and reconnects automatically. Must be called within a runtime, because tonic
/// spawns a task that lives until the channel's last clone is dropped.
#[must_use]
pub fn create_channel(
    network: Arc<dyn Network>,
    target: DialTarget,
    options: ChannelOptions,
) -> Channel {
    let endpoint = with_timeouts(endpoint(&target), &options);
    let dialer = Arc::new(Dialer {
        network,
        target,
        options,
    });
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
        let dialer = Arc::clone(&dialer);
        async move { dialer.dial().await.map(TokioIo::new) }
    }))
}

/// Performs the TLS handshake on `stream`, and returns a channel that fails once that connection has closed. Use it if
/// the caller decides when to reconnect, or relies on the peer staying the same.
///
/// # Errors
/// `TimedOut`, or an error from the OS or rustls.
pub fn single_connection_channel<'a>(
    stream: BoxStream,
    address: &'a Address,
    tls: &'a ClientConfigSource,
    options: ChannelOptions,
) -> BoxFuture<'a, io::Result<(Channel, NewTlsConnection)>> {
    Box::pin(async move {
        let secured = secure(stream, address, tls, ALPN_H2, options.connect_timeout).await?;
        let target = DialTarget::Tcp {
            address: address.clone(),
            tls: Some(Arc::clone(tls)),
        };
        let mut stream = Some(TokioIo::new(secured.stream));
        let connector = tower::service_fn(move |_: http::Uri| {
            let closed = || {
                io::Error::new(
                    io::ErrorKind::NotConnected,
                    "the server closed the connection",
                )
            };
            std::future::ready(stream.take().ok_or_else(closed))
        });
        let connection = NewTlsConnection {
            peer_certificates: secured.peer_certificates.into(),
            tls_exporter: secured.tls_exporter,
        };
        let endpoint = with_timeouts(endpoint(&target), &options);
        Ok((endpoint.connect_with_connector_lazy(connector), connection))
    })
}

fn with_timeouts(endpoint: Endpoint, options: &ChannelOptions) -> Endpoint {
    endpoint
        // The dialer has a timeout for each of its two steps. This overall timeout also covers the HTTP/2 handshake.
        .connect_timeout(options.connect_timeout.saturating_mul(3))
        .timeout(options.response_timeout)
        .http2_keep_alive_interval(options.keep_alive_interval)
        .keep_alive_timeout(options.keep_alive_timeout)
        .keep_alive_while_idle(options.keep_alive_while_idle)
}

/// Builds the endpoint. It is only used to set the authority of requests, and is ignored by the dialer.
fn endpoint(target: &DialTarget) -> Endpoint {
    let (authority, scheme) = match target {
        DialTarget::Tcp { address, tls } => {
            let scheme = if tls.is_some() { "https" } else { "http" };
            (address.to_string(), scheme)
        }
        DialTarget::NamedTls { address, .. } => (address.to_string(), "https"),
        // The authority that gRPC's own clients use for a Unix target.
        DialTarget::Unix(_) | DialTarget::UnixOfUser(..) => (String::from("localhost"), "http"),
    };
    // An `Address` is always a valid authority. If it were not, only the request's authority would be affected.
    let endpoint = Endpoint::from_shared(format!("http://{authority}"))
        .unwrap_or_else(|_| Endpoint::from_static("http://localhost"));
    match format!("{scheme}://{authority}").parse() {
        Ok(origin) => endpoint.origin(origin),
        Err(_) => endpoint,
    }
}

struct Dialer {
    network: Arc<dyn Network>,
    target: DialTarget,
    options: ChannelOptions,
}

impl Dialer {
    async fn dial(&self) -> io::Result<BoxStream> {
        let limit = self.options.connect_timeout;
        let established = dial(&*self.network, &self.target, ALPN_H2, limit).await?;
        let is_secure = matches!(
            &self.target,
            DialTarget::Tcp { tls: Some(_), .. } | DialTarget::NamedTls { .. }
        );
        if let Some(on_connected) = self.options.on_connected.as_ref().filter(|_| is_secure) {
            on_connected(NewTlsConnection {
                peer_certificates: established.peer_certificates.into(),
                tls_exporter: established.tls_exporter,
            });
        }
        Ok(established.stream)
    }
}
