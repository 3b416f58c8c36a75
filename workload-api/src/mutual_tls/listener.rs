//! A listener that yields connections after their TLS handshake.
//!
//! Handshakes run concurrently, so a stalled client does not block others. Limits on the number and duration of
//! handshakes apply before any input is read. At capacity, the listener aborts the slow handshakes of the host that has
//! the most of them. A failed handshake is logged and does not affect other clients. All tasks stop when the
//! [`Listener`] is dropped.
#![expect(
    clippy::disallowed_types,
    reason = "applications link this crate without our runtime"
)]

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Once};
use std::task::{Context, Poll};
use std::time::Duration;

use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream, ToSocketAddrs};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;

use super::Connection;
use super::lease::LocalIdentity;
use crate::X509Source;

const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);
/// Maximum number of clients that are in a handshake or waiting to be accepted. Further clients wait in the kernel's
/// backlog.
const CLIENTS_MAX: usize = 512;
/// A handshake that takes longer than this may be aborted to make room for another client.
const SLOW: Duration = Duration::from_secs(1);
/// How often to check for slow handshakes while at capacity.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before accepting again after the system runs out of sockets.
const EXHAUSTED_PAUSE: Duration = Duration::from_secs(1);

/// Accepts connections from authorized peers.
///
/// The listener also implements `Stream`, so it can be passed to tonic's `serve_with_incoming`.
#[derive(Debug)]
pub struct Listener {
    ready: mpsc::Receiver<Connection>,
    address: SocketAddr,
    task: JoinHandle<()>,
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Listener {
    pub(super) async fn bind(
        address: impl ToSocketAddrs,
        config: ServerConfig,
        supervisor: Option<X509Source>,
    ) -> io::Result<Self> {
        let tcp = TcpListener::bind(address).await?;
        let address = tcp.local_addr()?;
        let (sender, ready) = mpsc::channel(1);
        let tls = TlsAcceptor::from(Arc::new(config));
        let accepting = accept_all(tcp, tls, supervisor, sender, CLIENTS_MAX);
        Ok(Self {
            ready,
            address,
            task: Handle::current().spawn(accepting),
        })
    }

    /// Waits for the next authorized client. Returns `None` only when the runtime shuts down.
    pub async fn accept(&mut self) -> Option<Connection> {
        self.ready.recv().await
    }

    /// Returns the bound address, including the assigned port if port 0 was requested.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

impl Stream for Listener {
    type Item = io::Result<Connection>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.ready.poll_recv(context).map(|next| next.map(Ok))
    }
}

/// A handshake in progress.
struct PendingHandshake {
    host: IpAddr,
    since: Instant,
    /// Dropping this aborts the handshake. The channel closes when the handshake is over.
    ends: oneshot::Sender<()>,
}

async fn accept_all(
    tcp: TcpListener,
    tls: TlsAcceptor,
    supervisor: Option<X509Source>,
    ready: mpsc::Sender<Connection>,
    clients_max: usize,
) {
    let places = Arc::new(Semaphore::new(clients_max));
    let mut clients = JoinSet::new();
    let mut handshakes = Vec::new();
    loop {
        let (client, address) = match tcp.accept().await {
            Ok(accepted) => accepted,
            Err(error) if is_of_one_client(&error) => continue,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(EXHAUSTED_PAUSE).await;
                continue;
            }
        };
        while clients.try_join_next().is_some() {}
        handshakes.retain(|pending: &PendingHandshake| !pending.ends.is_closed());
        let place = loop {
            let place = Arc::clone(&places).acquire_owned();
            match tokio::time::timeout(CHECK_INTERVAL, place).await {
                Ok(Ok(place)) => break place,
                Ok(Err(_)) => return,
                Err(_) => make_room(&mut handshakes),
            }
        };
        let (ends, ended) = oneshot::channel();
        let host = address.ip();
        let since = Instant::now();
        handshakes.push(PendingHandshake { host, since, ends });
        let (tls, supervisor, ready) = (tls.clone(), supervisor.clone(), ready.clone());
        clients.spawn(async move {
            let result = tokio::select! {
                result = handshake(client, tls, supervisor) => result,
                _ = ended => Err(io::Error::other("too many concurrent handshakes")),
            };
            match result {
                // Sending fails only if the listener was dropped.
                Ok(connection) => drop(ready.send(connection).await),
                Err(error) => log_failure(address, &error),
            }
            drop(place);
        });
    }
}

fn log_failure(address: SocketAddr, error: &io::Error) {
    // Unauthenticated clients must not be able to fill the log.
    static WARNING: Once = Once::new();
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    if let Some(rustls::Error::PeerIncompatible(_)) = cause {
        WARNING.call_once(|| {
            tracing::warn!(%address, %error, "rejected a client with incompatible TLS settings: enable TLS 1.3 in it (logged once)");
        });
    }
    tracing::debug!(%address, %error, "a TLS handshake failed");
}

/// Finds the host with the most slow handshakes and aborts them, so that one host cannot lock out the others. Completed
/// handshakes and fast ones, as in a burst of legitimate clients, are unaffected.
fn make_room(handshakes: &mut Vec<PendingHandshake>) {
    handshakes.retain(|pending| !pending.ends.is_closed());
    let is_slow = |pending: &PendingHandshake| pending.since.elapsed() >= SLOW;
    let mut hosts: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for pending in handshakes.iter().filter(|pending| is_slow(pending)) {
        *hosts.entry(pending.host).or_default() += 1;
    }
    if let Some((busiest, _)) = hosts.into_iter().max_by_key(|(_, count)| *count) {
        handshakes.retain(|pending| pending.host != busiest || !is_slow(pending));
    }
}

async fn handshake(
    client: TcpStream,
    tls: TlsAcceptor,
    supervisor: Option<X509Source>,
) -> io::Result<Connection> {
    let local = supervisor.as_ref().map(LocalIdentity::capture);
    let local = local.transpose().map_err(io::Error::other)?;
    client.set_nodelay(true)?;
    let stream = tokio::time::timeout(HANDSHAKE_LIMIT, tls.accept(client)).await??;
    let connection = Connection::from_tls_stream(stream.into())?;
    match local {
        Some(local) => connection.supervise(local, CancellationToken::new()),
        None => Ok(connection),
    }
}

/// Returns true if the error only means that a client disconnected before it was accepted.
fn is_of_one_client(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionReset
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpSocket;

    use super::*;
    use crate::AllowedPeers;
    use crate::testing::FakeTrustDomain;

    async fn from(host: [u8; 4], to: SocketAddr) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((host, 0).into()).unwrap();
        socket.connect(to).await.unwrap()
    }

    #[tokio::test]
    async fn idle_connections_from_one_host_do_not_block_others() {
        let domain = FakeTrustDomain::new("example.org");
        let agent = domain.agent(&["/web"]);
        let source = agent.source().await;
        let tls = source.mutual_tls(AllowedPeers::members_of(domain.name.clone()));
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap();
        let (sender, mut ready) = mpsc::channel(1);
        let acceptor = TlsAcceptor::from(Arc::new(tls.server_config().unwrap()));
        let _accepting = JoinSet::from_iter([accept_all(tcp, acceptor, None, sender, 3)]);

        let other = from([127, 0, 0, 2], address).await;
        let first = from([127, 0, 0, 3], address).await;
        let second = from([127, 0, 0, 3], address).await;
        let (connected, accepted) = tokio::join!(tls.connect(address), ready.recv());
        assert_eq!(connected.unwrap().peer(), accepted.unwrap().peer());
        for mut silent in [first, second] {
            assert!(matches!(silent.read(&mut [0]).await, Ok(0) | Err(_)));
        }
        let undisturbed = other.try_read(&mut [0]).unwrap_err();
        assert_eq!(undisturbed.kind(), io::ErrorKind::WouldBlock);
    }
}
