//! Calling gRPC.
//!
//! Responsible for channels over the [`Network`] seam. Always holds: connecting is bounded in
//! time, TLS configuration is taken again for each connection (so a rotated certificate is used
//! from the next one on), and every call has a deadline for its response to begin. Not here:
//! retries, which only the caller can judge.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls_pki_types::CertificateDer;
use tonic::transport::{Channel, Endpoint};

use super::ALPN_H2;
pub use crate::dial::DialTarget;
use crate::dial::dial;
use crate::network::{BoxStream, Network};
#[cfg(doc)]
use crate::tls;

/// What a new TLS connection established.
#[derive(Clone)]
pub struct NewTlsConnection {
    /// What the server presented, leaf first; accepted by the verifier.
    pub peer_certificates: Arc<[CertificateDer<'static>]>,
    /// A value that both ends of this connection share and nobody else; see
    /// [`tls::EXPORTER_LABEL`].
    pub tls_exporter: Option<[u8; 32]>,
}

impl fmt::Debug for NewTlsConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connected")
            .field("peer_certificates", &self.peer_certificates.len())
            .finish_non_exhaustive()
    }
}

/// How a channel behaves.
#[derive(Clone)]
pub struct ChannelOptions {
    /// Time for connecting and, again, for the TLS handshake.
    pub connect_timeout: Duration,
    /// Time for a response to begin; a call may set a shorter one. When it is over, tonic answers
    /// `CANCELLED` with the message "Timeout expired".
    pub response_timeout: Duration,
    /// How often the peer is probed while calls are open.
    pub keep_alive_interval: Duration,
    /// How long a probed peer may take to answer.
    pub keep_alive_timeout: Duration,
    /// Probe also without open calls, to notice a dead peer before the next one.
    pub keep_alive_while_idle: bool,
    /// Told about each new TLS connection.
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

/// A channel that connects on first use and again whenever its connection is lost. To be called
/// from inside a runtime: tonic runs a task for each channel, which ends with its last clone.
#[must_use]
pub fn create_channel(
    network: Arc<dyn Network>,
    target: DialTarget,
    options: ChannelOptions,
) -> Channel {
    let endpoint = endpoint(&target)
        // The dialer bounds its two steps; this bounds HTTP/2's beginning as well.
        .connect_timeout(options.connect_timeout.saturating_mul(3))
        .timeout(options.response_timeout)
        .http2_keep_alive_interval(options.keep_alive_interval)
        .keep_alive_timeout(options.keep_alive_timeout)
        .keep_alive_while_idle(options.keep_alive_while_idle);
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

/// The endpoint only carries what requests say about their authority; the dialer ignores it.
fn endpoint(target: &DialTarget) -> Endpoint {
    let (authority, scheme) = match target {
        DialTarget::Tcp { address, tls } => {
            let scheme = if tls.is_some() { "https" } else { "http" };
            (address.to_string(), scheme)
        }
        // As gRPC's own clients name a Unix target.
        DialTarget::Unix(_) => (String::from("localhost"), "http"),
    };
    // An `Address` is a valid authority; were it not, the name in the request is all that is lost.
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
        let is_secure = matches!(&self.target, DialTarget::Tcp { tls: Some(_), .. });
        if let Some(on_connected) = self.options.on_connected.as_ref().filter(|_| is_secure) {
            on_connected(NewTlsConnection {
                peer_certificates: established.peer_certificates.into(),
                tls_exporter: established.tls_exporter,
            });
        }
        Ok(established.stream)
    }
}
