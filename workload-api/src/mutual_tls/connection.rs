//! A TLS connection to an authenticated peer.
//!
//! [`Connection::peer`] is always the identity that was authenticated and authorized during the handshake.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::Certificate;
use mintmark_identity::svid::x509::verify::Usage;
use rustls::{AlertDescription, Error as TlsError};
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use super::lease::{Lease, LocalIdentity};

#[expect(
    clippy::disallowed_types,
    reason = "applications link this crate without our runtime"
)]
type Stream = TlsStream<tokio::net::TcpStream>;

/// A TLS connection to an authorized peer.
///
/// When tonic serves the connection, the peer's [`SpiffeId`] is available in the extensions of each request.
#[derive(Debug)]
pub struct Connection {
    stream: Stream,
    peer: SpiffeId,
    lease: Option<Lease>,
    // One for each direction, because different tasks may read and write.
    read_gate: Gate,
    write_gate: Gate,
}

/// Fails I/O once the lease has ended, and wakes the task that is waiting for it.
#[derive(Debug, Default)]
struct Gate(Option<Pin<Box<WaitForCancellationFutureOwned>>>);

impl Gate {
    fn new(lease: &Lease) -> Self {
        Self(Some(Box::pin(lease.ended.clone().cancelled_owned())))
    }

    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if let Some(ended) = &mut self.0
            && ended.as_mut().poll(context).is_ready()
        {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the peer's SVID has expired or is no longer trusted: reconnect",
            ));
        }
        Ok(())
    }
}

/// In TLS 1.3 the client completes its handshake before the server verifies its certificate, so a rejection surfaces on
/// a later read.
#[derive(thiserror::Error)]
#[error("the server rejected this process: check that the server authorizes its SPIFFE ID")]
struct RefusedByServer(#[source] TlsError);

/// Kept readable, because `main` prints errors with `Debug`.
impl fmt::Debug for RefusedByServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self} ({})", self.0)
    }
}

impl Connection {
    /// Wraps a stream whose handshake is complete, so the verifier has already accepted the peer.
    pub(super) fn from_tls_stream(stream: Stream) -> io::Result<Self> {
        let (_, session) = stream.get_ref();
        let leaf = session.peer_certificates().and_then(<[_]>::first);
        let peer = leaf.and_then(|leaf| {
            let certificate = Certificate::parse(leaf).ok()?;
            certificate.content.names.uris.first()?.parse().ok()
        });
        let peer = peer.ok_or_else(|| io::Error::other("the peer presented no SPIFFE ID"))?;
        Ok(Self {
            stream,
            peer,
            lease: None,
            read_gate: Gate::default(),
            write_gate: Gate::default(),
        })
    }

    pub(super) fn supervise(
        mut self,
        local: LocalIdentity,
        retiring: CancellationToken,
    ) -> io::Result<Self> {
        let usage = match self.stream {
            TlsStream::Client(_) => Usage::Server,
            TlsStream::Server(_) => Usage::Client,
        };
        let lease = Lease::start(local, self.peer_certificates().to_vec(), usage, retiring)?;
        (self.read_gate, self.write_gate) = (Gate::new(&lease), Gate::new(&lease));
        self.lease = Some(lease);
        Ok(self)
    }

    /// Completes when a [supervised](crate::MutualTls::supervised) connection should finish its work and be replaced.
    /// It never completes for other connections.
    pub fn retiring(&self) -> impl Future<Output = ()> + Send + use<> {
        self.retiring_token().cancelled_owned()
    }

    pub(crate) fn retiring_token(&self) -> CancellationToken {
        let token = self.lease.as_ref().map(|lease| lease.retiring.clone());
        token.unwrap_or_default()
    }

    /// Completes when a [supervised](crate::MutualTls::supervised) connection stops allowing I/O, or is dropped. It
    /// never completes for other connections.
    pub fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let token = self.lease.as_ref().map(|lease| lease.ended.clone());
        token.unwrap_or_default().cancelled_owned()
    }

    /// Returns the peer's chain, leaf first. [`X509Source::verify`](crate::X509Source::verify) returns its details,
    /// such as the expiry.
    #[must_use]
    pub fn peer_certificates(&self) -> &[CertificateDer<'static>] {
        self.stream
            .get_ref()
            .1
            .peer_certificates()
            .unwrap_or_default()
    }

    /// Returns the peer's network address.
    ///
    /// # Errors
    /// If the socket is no longer connected.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream.get_ref().0.peer_addr()
    }

    #[cfg(any(feature = "axum", feature = "tonic"))]
    pub(crate) fn addresses(&self) -> tonic::transport::server::TcpConnectInfo {
        self.stream.get_ref().0.connect_info()
    }

    /// Returns the peer's SPIFFE ID.
    #[must_use]
    pub const fn peer(&self) -> &SpiffeId {
        &self.peer
    }
}

/// Turns a certificate-related TLS alert into a descriptive error.
fn explained(error: io::Error) -> io::Error {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    match cause {
        Some(
            tls @ TlsError::AlertReceived(
                AlertDescription::AccessDenied
                | AlertDescription::BadCertificate
                | AlertDescription::CertificateExpired
                | AlertDescription::CertificateRequired
                | AlertDescription::CertificateUnknown
                | AlertDescription::UnknownCA,
            ),
        ) => io::Error::new(
            io::ErrorKind::PermissionDenied,
            RefusedByServer(tls.clone()),
        ),
        _ => error,
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.read_gate.check(context)?;
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        read.map_err(explained)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write_gate.check(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write_gate.check(context)?;
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write_gate.check(context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write_gate.check(context)?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Connected for Connection {
    type ConnectInfo = SpiffeId;

    fn connect_info(&self) -> SpiffeId {
        self.peer.clone()
    }
}
