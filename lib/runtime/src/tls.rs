//! TLS handshakes, with a timeout, over any [`Stream`](crate::network::Stream).
//!
//! A handshake yields the peer's certificates and a channel binding value. The caller's configuration is read for each
//! connection, so certificates rotate without restarting a listener. The verifiers are in `mintmark_identity::tls`.
//!
//! rustls's state is boxed, because each future that wraps it would reserve room for another copy, and a busy server queues
//! thousands of handshakes.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rustls::server::Acceptor;
use rustls::{ClientConfig, ConnectionCommon, ServerConfig};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake, TlsConnector};

use crate::network::BoxStream;

pub mod client_certificate;
pub mod failure;
pub mod system_roots;
pub mod web;

/// Label of the exported value (RFC 8446 section 7.5) that binds a message to its connection.
pub const EXPORTER_LABEL: &[u8] = b"EXPORTER-mintmark-resume";

/// An ALPN name that operators' clients offer, and that no server selects. A server has to order handshakes before it
/// sees any certificate.
const OPERATOR_ALPN: &[u8] = b"mintmark-operator";

/// Supplies the server configuration of the next connection.
pub type ServerConfigSource = Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>;

/// Supplies the client configuration of the next connection.
pub type ClientConfigSource = Arc<dyn Fn() -> Arc<ClientConfig> + Send + Sync>;

/// An established TLS connection.
pub struct TlsStream {
    /// The plaintext stream.
    pub stream: BoxStream,
    /// The peer's verified certificate chain, leaf first. Empty if the peer did not present a certificate.
    pub peer_certificates: Vec<CertificateDer<'static>>,
    /// A channel binding value, identical on both sides and unique to this connection.
    pub tls_exporter: Option<[u8; 32]>,
}

/// The server's side of a connection.
pub type TlsServerStream = TlsStream;
/// The client's side of a connection.
pub type TlsClientStream = TlsStream;

impl fmt::Debug for TlsStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsStream")
            .field("peer_certificates", &self.peer_certificates.len())
            .finish_non_exhaustive()
    }
}

/// Accepts a TLS connection.
///
/// # Errors
/// Returns `TimedOut`, or `InvalidData` wrapping a [`rustls::Error`].
pub fn accept(
    stream: BoxStream,
    config: Arc<ServerConfig>,
    handshake_timeout: Duration,
) -> BoxFuture<'static, io::Result<TlsServerStream>> {
    Box::pin(async move {
        let started = tokio::time::Instant::now();
        let hello = read_client_hello(stream, handshake_timeout).await?;
        let remaining = handshake_timeout.saturating_sub(started.elapsed());
        answer_client_hello(hello, config, remaining).await
    })
}

/// The first half of [`accept`], which involves no cryptography.
pub(crate) async fn read_client_hello(
    stream: BoxStream,
    timeout: Duration,
) -> io::Result<Box<StartHandshake<BoxStream>>> {
    let hello = Box::pin(LazyConfigAcceptor::new(Acceptor::default(), stream));
    within(timeout, hello).await.map(Box::new)
}

/// Makes a gRPC client ask busy servers for [priority](crate::work_queue::Priority::OperatorHandshake).
#[must_use]
pub fn with_operator_priority(mut config: ClientConfig) -> ClientConfig {
    config.alpn_protocols = vec![crate::grpc::ALPN_H2.to_vec(), OPERATOR_ALPN.to_vec()];
    config
}

/// Returns true if the client used [`with_operator_priority`], which anyone can do.
pub(crate) fn claims_operator(hello: &StartHandshake<BoxStream>) -> bool {
    let hello = hello.client_hello();
    hello
        .alpn()
        .into_iter()
        .flatten()
        .any(|name| name == OPERATOR_ALPN)
}

/// The second half of [`accept`]. The key exchange and signing happen on the first poll.
pub(crate) async fn answer_client_hello(
    hello: Box<StartHandshake<BoxStream>>,
    config: Arc<ServerConfig>,
    handshake_timeout: Duration,
) -> io::Result<TlsServerStream> {
    let handshake = flush_alert(Box::pin(hello.into_stream(config).into_fallible()));
    let stream = within(handshake_timeout, handshake).await?;
    let (peer_certificates, tls_exporter) = established(stream.get_ref().1);
    Ok(TlsStream {
        stream: Box::new(stream),
        peer_certificates,
        tls_exporter,
    })
}

/// Opens a TLS connection to the server called `name`.
///
/// # Errors
/// Returns `TimedOut`, or `InvalidData` wrapping a [`rustls::Error`].
pub fn connect(
    stream: BoxStream,
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    handshake_timeout: Duration,
) -> BoxFuture<'static, io::Result<TlsClientStream>> {
    Box::pin(async move {
        let handshake = TlsConnector::from(config).connect(name, stream);
        let finishing = flush_alert(Box::pin(handshake.into_fallible()));
        let stream = within(handshake_timeout, finishing).await?;
        let (peer_certificates, tls_exporter) = established(stream.get_ref().1);
        Ok(TlsStream {
            stream: Box::new(stream),
            peer_certificates,
            tls_exporter,
        })
    })
}

/// Sets `protocol` as the server's ALPN protocol, unless ALPN protocols are already configured.
pub(crate) fn with_default_server_alpn(
    config: Arc<ServerConfig>,
    protocol: &'static [u8],
) -> Arc<ServerConfig> {
    if config.alpn_protocols.is_empty() {
        let mut config = ServerConfig::clone(&config);
        config.alpn_protocols = vec![protocol.to_vec()];
        Arc::new(config)
    } else {
        config
    }
}

/// Sets `protocol` as the client's ALPN protocol, unless ALPN protocols are already configured.
pub(crate) fn with_default_client_alpn(
    config: Arc<ClientConfig>,
    protocol: &'static [u8],
) -> Arc<ClientConfig> {
    if config.alpn_protocols.is_empty() {
        let mut config = ClientConfig::clone(&config);
        config.alpn_protocols = vec![protocol.to_vec()];
        Arc::new(config)
    } else {
        config
    }
}

/// tokio-rustls writes the alert of a failed handshake without flushing it. On a buffered stream, the peer would see only a
/// closed connection, and could not tell a rejection from overload.
async fn flush_alert<T>(
    handshake: impl Future<Output = Result<T, (io::Error, BoxStream)>>,
) -> io::Result<T> {
    let (error, mut stream) = match handshake.await {
        Ok(established) => return Ok(established),
        Err(failed) => failed,
    };
    // The handshake's error explains more than this one.
    let _ = stream.flush().await;
    Err(error)
}

async fn within<T>(
    limit: Duration,
    handshake: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    match tokio::time::timeout(limit, handshake).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the TLS handshake timed out",
        )),
    }
}

/// Returns the peer's certificates and the connection's exporter value.
fn established<D>(
    connection: &ConnectionCommon<D>,
) -> (Vec<CertificateDer<'static>>, Option<[u8; 32]>) {
    let certificates = connection.peer_certificates().unwrap_or_default();
    let tls_exporter = connection.export_keying_material([0; 32], EXPORTER_LABEL, None);
    (certificates.to_vec(), tls_exporter.ok())
}

#[cfg(any(test, feature = "testing"))]
pub(crate) mod test_ca;
#[cfg(test)]
mod tests;
