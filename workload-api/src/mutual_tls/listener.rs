//! A listener that hands out finished connections.
//!
//! Responsible for: accepting connections and running their handshakes beside each other, so that a client that says
//! nothing keeps nobody waiting. Always holds: handshakes are limited in number and in time before anything of them
//! is looked at; when there is no room for another, the host that has most slow ones loses them; one that fails is
//! logged and concerns nobody else; all of it ends with the [`Listener`].
#![expect(
    clippy::disallowed_types,
    reason = "applications link this crate without our runtime"
)]

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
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

use super::Connection;

/// How long a client may take over its handshake.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);
/// Most clients in their handshakes or waiting to be accepted. Those beyond it wait in the kernel.
const CLIENTS_MAX: usize = 512;
/// A handshake that takes longer may have to give its place to another client.
const SLOW: Duration = Duration::from_secs(1);
/// How often to look for such ones while no place is free.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long to wait when the system has no socket to give. It may have some by then.
const EXHAUSTED_PAUSE: Duration = Duration::from_secs(1);

/// The connections of the peers that a server admits.
///
/// It is a stream as well, which tonic's `serve_with_incoming` takes.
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
    ) -> io::Result<Self> {
        let tcp = TcpListener::bind(address).await?;
        let address = tcp.local_addr()?;
        let (sender, ready) = mpsc::channel(1);
        let tls = TlsAcceptor::from(Arc::new(config));
        let accepting = accept_all(tcp, tls, sender, CLIENTS_MAX);
        Ok(Self {
            ready,
            address,
            task: Handle::current().spawn(accepting),
        })
    }

    /// The next client that was admitted. There is always a next one, until the runtime shuts down.
    pub async fn accept(&mut self) -> Option<Connection> {
        self.ready.recv().await
    }

    /// The address, with the port that the system chose if none was named.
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

/// A client in its handshake.
struct Greeting {
    host: IpAddr,
    since: Instant,
    /// Ends the handshake when it is dropped; closed once that is over.
    ends: oneshot::Sender<()>,
}

async fn accept_all(
    tcp: TcpListener,
    tls: TlsAcceptor,
    ready: mpsc::Sender<Connection>,
    clients_max: usize,
) {
    let places = Arc::new(Semaphore::new(clients_max));
    let mut clients = JoinSet::new();
    let mut greetings = Vec::new();
    loop {
        let (client, address) = match tcp.accept().await {
            Ok(accepted) => accepted,
            Err(error) if is_of_one_client(&error) => continue,
            Err(error) => {
                tracing::warn!(%error, "no connection can be accepted now");
                tokio::time::sleep(EXHAUSTED_PAUSE).await;
                continue;
            }
        };
        while clients.try_join_next().is_some() {}
        greetings.retain(|greeting: &Greeting| !greeting.ends.is_closed());
        let place = loop {
            let place = Arc::clone(&places).acquire_owned();
            match tokio::time::timeout(LOOK_EVERY, place).await {
                Ok(Ok(place)) => break place,
                Ok(Err(_)) => return,
                Err(_) => make_room(&mut greetings),
            }
        };
        let (ends, ended) = oneshot::channel();
        let host = address.ip();
        let since = Instant::now();
        greetings.push(Greeting { host, since, ends });
        let (tls, ready) = (tls.clone(), ready.clone());
        clients.spawn(async move {
            let greeted = tokio::select! {
                greeted = handshake(client, tls) => greeted,
                _ = ended => Err(io::Error::other("too many handshakes at once")),
            };
            match greeted {
                // It fails when nobody accepts any more.
                Ok(connection) => drop(ready.send(connection).await),
                Err(error) => tracing::debug!(%address, %error, "a TLS handshake failed"),
            }
            drop(place);
        });
    }
}

/// Ends the slow handshakes of the host that has most of them, so that no host keeps all others out. Quick ones, as in a
/// rush of good clients, and clients that finished theirs keep their places.
fn make_room(greetings: &mut Vec<Greeting>) {
    greetings.retain(|greeting| !greeting.ends.is_closed());
    let is_slow = |greeting: &Greeting| greeting.since.elapsed() >= SLOW;
    let mut hosts: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for greeting in greetings.iter().filter(|greeting| is_slow(greeting)) {
        *hosts.entry(greeting.host).or_default() += 1;
    }
    if let Some((busiest, _)) = hosts.into_iter().max_by_key(|(_, count)| *count) {
        greetings.retain(|greeting| greeting.host != busiest || !is_slow(greeting));
    }
}

async fn handshake(client: TcpStream, tls: TlsAcceptor) -> io::Result<Connection> {
    client.set_nodelay(true)?;
    let stream = tokio::time::timeout(HANDSHAKE_LIMIT, tls.accept(client)).await??;
    Connection::from_tls_stream(stream.into())
}

/// Whether a client went away before it was accepted.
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
    use crate::Peers;
    use crate::testing::FakeTrustDomain;

    async fn from(host: [u8; 4], to: SocketAddr) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((host, 0).into()).unwrap();
        socket.connect(to).await.unwrap()
    }

    #[tokio::test]
    async fn a_host_that_fills_all_places_with_silence_keeps_nobody_else_out() {
        let domain = FakeTrustDomain::new("example.org");
        let agent = domain.agent(&["/web"]);
        let source = agent.source().await;
        let tls = source.mutual_tls(Peers::members_of(domain.name.clone()));
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap();
        let (sender, mut ready) = mpsc::channel(1);
        let acceptor = TlsAcceptor::from(Arc::new(tls.server_config().unwrap()));
        let _accepting = JoinSet::from_iter([accept_all(tcp, acceptor, sender, 3)]);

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
