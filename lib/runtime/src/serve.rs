//! The protocol-independent connection lifecycle: accept, TLS handshake, maximum age and draining. [`crate::grpc`] and
//! [`crate::http`] build on it.
//!
//! No peer behavior can stop a listener, and every wait for a peer has a timeout. Handshakes queue for the CPU, and
//! connections over a limit are closed.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use tokio::io::AsyncReadExt as _;

use crate::backoff::Backoff;
use crate::drain::DrainWatch;
use crate::network::{BoxStream, ConnectionPeer, Listener, rate_limit_address};
use crate::sleep::sleep_or_forever;
use crate::tls::{self, ServerConfigSource};
use crate::work_queue::{Priority, WorkQueue};

mod admission;
mod connection_cache;
mod metrics;

pub(crate) use self::admission::{ConnectionAdmission, ConnectionSlot, ReservedBytes};
pub use self::connection_cache::ConnectionCache;
pub use self::metrics::ListenerMetrics;

/// Connection details, available to handlers in every request's extensions.
#[derive(Clone)]
pub struct ConnectionInfo {
    /// Address or local process of the peer.
    pub peer: ConnectionPeer,
    /// The certificates that the peer presented and the TLS verifier accepted, leaf first.
    pub peer_certificates: Arc<[CertificateDer<'static>]>,
    /// A secret shared only by the two ends of this TLS connection; see [`tls::EXPORTER_LABEL`].
    pub tls_exporter: Option<[u8; 32]>,
    /// Data that handlers cache between requests on this connection.
    pub cache: ConnectionCache,
}

impl ConnectionInfo {
    /// Returns true if the peer presented a certificate or is a local process.
    #[must_use]
    pub fn has_identity(&self) -> bool {
        !self.peer_certificates.is_empty() || self.peer.unix().is_some()
    }

    /// Returns the key for rate limiting: the certificate's name, the pod or user, or the IP address.
    #[must_use]
    pub fn rate_limit_key(&self) -> String {
        match (&self.peer, self.peer_certificates.first()) {
            (ConnectionPeer::Unix(peer), _) => peer.quota_key(),
            (ConnectionPeer::Tcp(_), Some(certificate)) => {
                admission::uri_or_serial(certificate).into()
            }
            (ConnectionPeer::Tcp(address), None) => {
                format!("address {}", rate_limit_address(address.ip()))
            }
        }
    }
}

impl fmt::Debug for ConnectionInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectInfo")
            .field("peer", &self.peer)
            .field("peer_certificates", &self.peer_certificates.len())
            .finish_non_exhaustive()
    }
}

/// Limits on a listener's connections, and on the request and response bytes buffered for them.
///
/// Network clients with a certificate are limited per certificate name, so that many agents can share an address. Other
/// clients are limited per address (per /64 for IPv6), and together can use only part of the listener's capacity.
/// Handshakes have a separate quota. The remaining capacity is reserved for clients with a certificate.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// Maximum concurrent connections.
    pub max_connections: usize,
    /// Maximum number of queued or running TLS handshakes. A single address may use half of this limit.
    pub max_handshakes: usize,
    /// Maximum concurrent connections from network clients without a certificate.
    pub max_anonymous_connections: usize,
    /// Maximum concurrent connections without a certificate from one address.
    pub max_anonymous_connections_per_ip: usize,
    /// Maximum concurrent connections per certificate name.
    pub max_connections_per_identity: usize,
    /// Maximum concurrent connections per local user (Unix sockets only). Each range of 65,536 UIDs, except the first,
    /// is limited to a quarter of the listener's capacity.
    pub max_connections_per_uid: usize,
    /// Maximum buffered bytes of requests and unsent responses. Clients without a certificate share a quarter, and one
    /// address may use a quarter of that.
    pub max_request_bytes: usize,
    /// Maximum buffered bytes per certificate name or local user.
    pub max_request_bytes_per_client: usize,
    /// Maximum buffered bytes per connection.
    pub max_request_bytes_per_connection: usize,
    /// Maximum buffered bytes per connection for clients that were asked for a certificate but did not present one.
    pub max_bytes_per_anonymous_connection: usize,
    /// Timeout for the TLS handshake, and separately for the first bytes of the protocol.
    pub handshake_timeout: Duration,
    /// Age at which a connection is drained, to rebalance load and verify certificates again. Up to 10% of jitter is
    /// added.
    pub max_connection_age: Option<Duration>,
    /// Time allowed for requests to finish after a connection reaches its maximum age.
    pub max_connection_age_grace: Duration,
    /// The queue in which handshakes wait for the CPU. By default, the listener has its own.
    pub work_queue: Option<WorkQueue>,
}

const MIB: usize = 1024 * 1024;

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            // File descriptors are the limiting resource. Services run with a limit of at least 65536.
            max_connections: 16_384,
            max_handshakes: 1024,
            max_anonymous_connections: 4096,
            // New nodes attest within a second, so this is enough for hundreds of nodes behind a single address.
            max_anonymous_connections_per_ip: 128,
            // An agent needs only two or three connections, but many replicas may share a name.
            max_connections_per_identity: 256,
            max_connections_per_uid: 1024,
            max_request_bytes: 256 * MIB,
            max_request_bytes_per_client: 64 * MIB,
            max_request_bytes_per_connection: 64 * MIB,
            // Room for several messages of the maximum size allowed without a certificate.
            max_bytes_per_anonymous_connection: MIB / 2,
            handshake_timeout: Duration::from_secs(10),
            max_connection_age: None,
            max_connection_age_grace: Duration::from_secs(30),
            work_queue: None,
        }
    }
}

/// Backoff limits after an accept error. They are short, because such errors clear when any connection closes.
const ACCEPT_RETRY_MIN: Duration = Duration::from_millis(10);
const ACCEPT_RETRY_MAX: Duration = Duration::from_secs(1);

/// Accepts connections until draining starts, and passes each admitted one to `spawn_connection`.
/// `expects_tls_handshake` is true if a handshake will identify the peer.
pub(crate) async fn accept_loop(
    listener: &mut dyn Listener,
    admission: &ConnectionAdmission,
    expects_tls_handshake: bool,
    drain: &DrainWatch,
    spawn_connection: impl Fn(BoxStream, ConnectionPeer, ConnectionSlot),
) {
    let mut backoff = Backoff::new(ACCEPT_RETRY_MIN, ACCEPT_RETRY_MAX);
    loop {
        let accepted = tokio::select! {
            biased;
            () = drain.wait_for_start() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                backoff.reset();
                match admission.admit(&peer, expects_tls_handshake) {
                    Some(place) => spawn_connection(stream, peer, place),
                    None => tracing::debug!(%peer, "connection refused: too many connections"),
                }
            }
            Err(error) => {
                admission.metrics().accept_errors.inc();
                // No jitter is needed, because only a single listener is retrying.
                let delay = backoff.next_delay(u64::MAX);
                if backoff.consecutive_failures() == 1 {
                    let listener = listener.local_address();
                    tracing::warn!(%error, listener, "cannot accept a connection");
                }
                tokio::select! {
                    () = drain.wait_for_start() => return,
                    () = tokio::time::sleep(delay) => {}
                }
            }
        }
    }
}

/// A connection that is ready for the application protocol.
pub(crate) struct EstablishedConnection {
    pub(crate) stream: BoxStream,
    pub(crate) info: ConnectionInfo,
    pub(crate) slot: ConnectionSlot,
}

/// A failure to establish a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EstablishError {
    /// The handshake failed, or took too long.
    #[error("the connection failed before the first request")]
    HandshakeFailed(#[from] io::Error),
    /// The peer's quota is exhausted. This has already been counted in the metrics.
    #[error("too many connections")]
    QuotaExceeded,
}

impl EstablishError {
    pub(crate) fn count_and_log(&self, metrics: &ListenerMetrics, peer: &str) {
        match self {
            Self::HandshakeFailed(error) => {
                metrics.handshakes_failed.inc();
                tracing::debug!(%error, peer, "connection failed before the first request");
            }
            Self::QuotaExceeded => {
                tracing::debug!(peer, "connection refused: too many connections")
            }
        }
    }
}

/// Prepares an accepted stream for the application protocol.
pub(crate) async fn establish_connection(
    stream: BoxStream,
    peer: ConnectionPeer,
    mut slot: ConnectionSlot,
    tls: Option<&ServerConfigSource>,
    alpn: &'static [u8],
    handshake_timeout: Duration,
) -> Result<EstablishedConnection, EstablishError> {
    let Some(source) = tls else {
        let info = ConnectionInfo {
            peer,
            peer_certificates: Arc::from([]),
            tls_exporter: None,
            cache: ConnectionCache::default(),
        };
        return Ok(EstablishedConnection { stream, info, slot });
    };
    // Box the handshake future, so that its memory is freed once the connection is established.
    let secured = Box::pin(async {
        let started = tokio::time::Instant::now();
        let hello = tls::read_client_hello(stream, handshake_timeout);
        let mut hello = slot.unless_evicted(hello).await?;
        let priority = if tls::claims_operator(&hello) {
            Priority::OperatorHandshake
        } else {
            Priority::Handshake
        };
        // A client that has given up must not cost a key exchange.
        let turn = tokio::select! {
            biased;
            error = wait_until_closed(&mut hello.io) => return Err(error.into()),
            turn = slot.wait_for_handshake_turn(priority) => turn?,
        };
        let config = tls::with_default_server_alpn(source(), alpn);
        let remaining = handshake_timeout.saturating_sub(started.elapsed());
        let finish = slot.unless_evicted(tls::answer_client_hello(hello, config, remaining));
        // The handshake slot is only held during the cryptographic work, so a slow or distant client does not delay
        // other clients.
        let (secured, ()) = futures_util::future::join(finish, turn.release_after_yield()).await;
        let secured = secured?;
        if slot.move_to_peer_quota(&secured.peer_certificates).await {
            Ok(secured)
        } else {
            Err(EstablishError::QuotaExceeded)
        }
    })
    .await?;
    let info = ConnectionInfo {
        peer,
        peer_certificates: secured.peer_certificates.into(),
        tls_exporter: secured.tls_exporter,
        cache: ConnectionCache::default(),
    };
    Ok(EstablishedConnection {
        stream: secured.stream,
        info,
        slot,
    })
}

/// Completes when the peer closes the connection. Anything that it sends first is left in `stream`, and ends the watch.
async fn wait_until_closed(stream: &mut BoxStream) -> io::Error {
    let byte = match stream.read_u8().await {
        Ok(byte) => byte,
        Err(error) => return error,
    };
    let inner = std::mem::replace(stream, Box::new(tokio::io::empty()));
    let (reader, writer) = tokio::io::split(inner);
    *stream = Box::new(tokio::io::join(
        io::Cursor::new([byte]).chain(reader),
        writer,
    ));
    std::future::pending().await
}

/// When a connection must end.
pub(crate) struct ConnectionLifetime {
    pub(crate) max_age: Option<Duration>,
    pub(crate) max_age_grace: Duration,
    pub(crate) drain: DrainWatch,
}

/// Grace period for shutting down an idle connection.
const IDLE_GRACE: Duration = Duration::from_secs(5);

/// Serves a connection until it closes, `close_signal` completes, it reaches its maximum age, or the process drains.
/// Running requests then get a grace period.
pub(crate) async fn serve_connection<C: Future>(
    connection: C,
    begin_shutdown: impl Fn(Pin<&mut C>),
    close_signal: impl Future<Output = ()>,
    lifetime: ConnectionLifetime,
) -> Option<C::Output> {
    let ConnectionLifetime {
        max_age,
        max_age_grace,
        drain,
    } = lifetime;
    let mut connection = pin!(connection);
    let _guard = drain.guard();
    let grace = tokio::select! {
        // Shutting down first would discard a request that has already arrived.
        biased;
        output = &mut connection => return Some(output),
        // A drain of the process has its own deadline.
        () = drain.wait_for_start() => None,
        () = sleep_or_forever(max_age) => Some(max_age_grace),
        () = close_signal => Some(IDLE_GRACE),
    };
    begin_shutdown(connection.as_mut());
    tokio::select! {
        output = &mut connection => Some(output),
        () = drain.wait_for_deadline() => None,
        () = sleep_or_forever(grace) => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use crate::drain::drain;
    use crate::unix::{self, ProcessLiveness};

    #[derive(Debug)]
    struct Alive;
    impl ProcessLiveness for Alive {
        fn is_alive(&self) -> bool {
            true
        }
    }

    fn local(uid: u32) -> ConnectionPeer {
        ConnectionPeer::Unix(unix::UnixPeer::new(Some(1), uid, uid, Arc::new(Alive)))
    }

    #[derive(Default)]
    struct Failing(usize);

    #[async_trait::async_trait]
    impl Listener for Failing {
        async fn accept(&mut self) -> io::Result<(BoxStream, ConnectionPeer)> {
            if self.0 == 0 {
                let (stream, _other) = tokio::io::duplex(1);
                self.0 = usize::MAX;
                return Ok((Box::new(stream), local(1)));
            }
            self.0 = self.0.saturating_sub(1);
            Err(io::Error::other("too many open files"))
        }
        fn local_address(&self) -> String {
            String::from("test")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn accept_errors_are_waited_out() {
        let (trigger, watch) = drain();
        let metrics = ListenerMetrics::default();
        let admission = ConnectionAdmission::new(&ConnectionLimits::default(), metrics.clone());
        let began = tokio::time::Instant::now();
        accept_loop(&mut Failing(12), &admission, false, &watch, |_, _, _| {
            trigger.start(Duration::ZERO);
        })
        .await;
        assert_eq!(metrics.accept_errors.get(), 12);
        assert_eq!(metrics.accepted.get(), 1);
        // 10, 20, … 640 ms, then five seconds of one each.
        let waited = began.elapsed();
        assert!(waited > Duration::from_secs(6) && waited < Duration::from_secs(7));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_has_left_costs_no_handshake() {
        let pki = tls::test_ca::TestCa::new();
        let (client, server) = tokio::io::duplex(16 << 10);
        let (name, timeout) = ("localhost".try_into().unwrap(), Duration::from_secs(1));
        // The client sends its hello, and gives up.
        tls::connect(Box::new(client), pki.client(None), name, timeout)
            .await
            .unwrap_err();
        let peer = ConnectionPeer::Tcp(([192, 0, 2, 1], 1).into());
        let admission =
            ConnectionAdmission::new(&ConnectionLimits::default(), ListenerMetrics::default());
        let slot = admission.admit(&peer, true).unwrap();
        let source: ServerConfigSource = Arc::new(|| unreachable!("the hello was answered"));
        let established =
            establish_connection(Box::new(server), peer, slot, Some(&source), b"h2", timeout);
        assert!(matches!(
            established.await,
            Err(EstablishError::HandshakeFailed(_))
        ));
    }

    #[tokio::test(start_paused = true)]
    async fn watching_for_a_close_consumes_no_data() {
        let mut stream: BoxStream = Box::new(io::Cursor::new(b"early".to_vec()));
        tokio::time::timeout(IDLE_GRACE, wait_until_closed(&mut stream))
            .await
            .unwrap_err();
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "early");
    }

    fn lifetime(max_age: Option<u64>, drain: &DrainWatch) -> ConnectionLifetime {
        ConnectionLifetime {
            max_age: max_age.map(Duration::from_secs),
            max_age_grace: Duration::from_secs(5),
            drain: drain.clone(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_connection_gets_its_grace_and_no_more() {
        let (_trigger, watch) = drain();
        let began = tokio::time::Instant::now();
        let asked = std::cell::Cell::new(0);
        let output = serve_connection(
            std::future::pending::<()>(),
            |_| asked.set(began.elapsed().as_secs()),
            std::future::pending(),
            lifetime(Some(60), &watch),
        )
        .await;
        assert_eq!((output, asked.get()), (None, 60));
        assert_eq!(began.elapsed(), Duration::from_secs(65));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unusable_connection_gets_a_shorter_grace_period() {
        let (_trigger, watch) = drain();
        let began = tokio::time::Instant::now();
        let output = serve_connection(
            std::future::pending::<()>(),
            |_| {},
            tokio::time::sleep(Duration::from_secs(10)),
            ConnectionLifetime {
                max_age_grace: Duration::from_secs(30),
                ..lifetime(Some(60), &watch)
            },
        )
        .await;
        assert_eq!(output, None);
        assert_eq!(began.elapsed(), Duration::from_secs(10) + IDLE_GRACE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_draining_process_waits_for_connections_until_its_deadline() {
        let (trigger, watch) = drain();
        let began = tokio::time::Instant::now();
        trigger.start(Duration::from_secs(20));
        let connection = std::future::pending::<()>();
        let (output, finished) = tokio::join!(
            serve_connection(
                connection,
                |_| {},
                std::future::pending(),
                lifetime(None, &watch)
            ),
            trigger.wait_until_finished()
        );
        assert_eq!((output, finished), (None, false));
        assert_eq!(began.elapsed(), Duration::from_secs(20));
    }
}
