//! Enforces the connection and memory quotas of [`ConnectionLimits`].
//!
//! A connection counts against several quotas at once, such as the total quota, the quota for clients without a
//! certificate, and the per-address quota, so that no client can starve the others. Anything that exceeds a quota is
//! rejected, either immediately or after a bounded wait. A quota holder is tracked only while it has a connection, so
//! the connection limit also bounds the bookkeeping.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mintmark_identity::svid::x509::Certificate;
use parking_lot::{Mutex, MutexGuard};
use rustls_pki_types::CertificateDer;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{ConnectionLimits, EstablishError, ListenerMetrics};
use crate::network::{ConnectionPeer, rate_limit_address};
use crate::work_queue::{Priority, QueueWaits, Shed, WorkQueue, WorkSlot};

/// Grace period during which a TLS handshake cannot be evicted. It allows for two round trips to the other side of the
/// world.
const HANDSHAKE_GRACE: Duration = Duration::from_secs(2);
/// Interval between eviction checks after the grace period.
const HANDSHAKE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The cost of a handshake in a [`WorkQueue`].
const HANDSHAKE_COST: usize = 8;
/// How long a client without a certificate may wait for a free slot after its handshake. Closing the connection
/// immediately would waste the handshake.
const ANONYMOUS_WAIT: Duration = Duration::from_secs(5);
/// Number of TLS connections without a certificate allowed per address. An address may exceed this only while half of
/// the pool is free, so that a few addresses cannot exhaust the pool.
const ANONYMOUS_BASE_SHARE: usize = 128;

/// Size of a UID range, in bits. Containers and user namespaces are allocated UIDs in ranges of this size, so a single
/// user may control a whole range.
const USER_RANGE_BITS: u32 = 16;

/// How the peer is identified.
#[derive(Clone, Debug)]
enum PeerIdentity {
    /// Not identified yet: the TLS handshake is in progress.
    Newcomer(IpAddr),
    /// Presented no certificate.
    Stranger(IpAddr),
    /// The connection does not use TLS, so the client was not asked for a certificate.
    Plain(IpAddr),
    /// Presented a certificate with this name.
    Certified(Box<str>),
    /// A local process with this UID.
    Local(u32),
    /// A local process in the pod with this UID.
    Pod(Arc<str>),
}

/// A group of connections that shares a quota.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum QuotaHolder {
    /// All open connections.
    All,
    /// Connections in the handshake.
    Handshakes,
    /// Handshakes from one address.
    HandshakesFrom(IpAddr),
    /// Network clients without a certificate.
    Strangers,
    /// Clients without a certificate from one address.
    StrangersFrom(IpAddr),
    /// A single connection without a client certificate, on a listener that requests one.
    Stranger(u64),
    /// Clients whose certificate has this name.
    Identity(Box<str>),
    /// A local user.
    User(u32),
    /// A pod, which has the same limits as a user.
    Pod(Arc<str>),
    /// The local users of one range.
    UserRange(u32),
    /// Any other connection.
    Connection(u64),
}

/// A quota holder's usage or limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Quota {
    connections: usize,
    /// Buffered request bytes.
    bytes: usize,
}

impl QuotaHolder {
    /// Returns the quota's metric label.
    const fn name(&self) -> &'static str {
        match self {
            Self::All => "listener",
            Self::Handshakes | Self::HandshakesFrom(_) => "handshakes",
            Self::Strangers => "no_certificate",
            Self::StrangersFrom(_) => "address",
            Self::Identity(_) => "identity",
            Self::User(_) | Self::Pod(_) => "user",
            Self::UserRange(_) => "user_range",
            Self::Stranger(_) | Self::Connection(_) => "connection",
        }
    }

    fn bound(&self, limits: &ConnectionLimits) -> Quota {
        let all = limits.max_request_bytes;
        let client = limits.max_request_bytes_per_client;
        let (connections, bytes) = match self {
            Self::All => (limits.max_connections, all),
            // No request is read before the handshake completes.
            Self::Handshakes => (limits.max_handshakes, 0),
            // Leaves room for other addresses.
            Self::HandshakesFrom(_) => (limits.max_handshakes.div_ceil(2), 0),
            Self::Strangers => (limits.max_anonymous_connections, all / 4),
            Self::StrangersFrom(_) => (
                limits.max_anonymous_connections_per_ip,
                client.min(all / 16),
            ),
            Self::Identity(_) => (limits.max_connections_per_identity, client),
            Self::User(_) | Self::Pod(_) => (limits.max_connections_per_uid, client),
            Self::UserRange(_) => (limits.max_connections.div_ceil(4), all / 4),
            Self::Stranger(_) => (1, limits.max_bytes_per_anonymous_connection),
            Self::Connection(_) => (1, limits.max_request_bytes_per_connection),
        };
        Quota { connections, bytes }
    }
}

impl PeerIdentity {
    /// Returns the quotas that connection `id` counts against, narrowest first.
    fn parties(&self, id: u64) -> Vec<QuotaHolder> {
        match self {
            Self::Newcomer(from) => {
                vec![
                    QuotaHolder::HandshakesFrom(*from),
                    QuotaHolder::Handshakes,
                    QuotaHolder::All,
                ]
            }
            Self::Stranger(from) => vec![
                QuotaHolder::Stranger(id),
                QuotaHolder::StrangersFrom(*from),
                QuotaHolder::Strangers,
                QuotaHolder::All,
            ],
            Self::Plain(from) => vec![
                QuotaHolder::Connection(id),
                QuotaHolder::StrangersFrom(*from),
                QuotaHolder::Strangers,
                QuotaHolder::All,
            ],
            Self::Certified(name) => vec![
                QuotaHolder::Connection(id),
                QuotaHolder::Identity(name.clone()),
                QuotaHolder::All,
            ],
            Self::Pod(uid) => vec![
                QuotaHolder::Connection(id),
                QuotaHolder::Pod(Arc::clone(uid)),
                QuotaHolder::All,
            ],
            Self::Local(uid) => {
                let mut parties = vec![
                    QuotaHolder::Connection(id),
                    QuotaHolder::User(*uid),
                    QuotaHolder::All,
                ];
                // The first range holds the host's own users, which are independent of each other.
                let range = uid >> USER_RANGE_BITS;
                parties.extend((range > 0).then_some(QuotaHolder::UserRange(range)));
                parties
            }
        }
    }
}

/// Returns the name of a verified certificate: an SVID's single URI, or otherwise the serial number.
pub(super) fn uri_or_serial(certificate: &CertificateDer<'_>) -> Box<str> {
    let Ok(certificate) = Certificate::parse(certificate) else {
        return Box::default();
    };
    let uri = certificate.content.names.uris.first().copied();
    uri.unwrap_or(&certificate.content.serial).into()
}

/// Tracks connections and their buffered bytes. Clones share state.
#[derive(Clone)]
pub(crate) struct ConnectionAdmission(Arc<Inner>);

struct Inner {
    limits: ConnectionLimits,
    metrics: ListenerMetrics,
    ledger: Mutex<QuotaLedger>,
    work_queue: WorkQueue,
}

#[derive(Default)]
struct QuotaLedger {
    shares: BTreeMap<QuotaHolder, Quota>,
    next_connection: u64,
    /// Clients without a certificate that are waiting for a free slot, keyed by address and connection.
    waiting: BTreeMap<(IpAddr, u64), oneshot::Sender<()>>,
}

impl QuotaLedger {
    /// Atomically charges all of `parties`. On failure, nothing is charged and the party whose quota would be exceeded
    /// is returned.
    fn add(
        &mut self,
        parties: &[QuotaHolder],
        more: Quota,
        limits: &ConnectionLimits,
    ) -> Option<QuotaHolder> {
        let exceeds = |party: &&QuotaHolder| {
            let (has, bound) = (self.share(party), party.bound(limits));
            let over =
                |has: usize, more: usize, bound| more > 0 && has.saturating_add(more) > bound;
            over(has.connections, more.connections, bound.connections)
                || over(has.bytes, more.bytes, bound.bytes)
        };
        if let Some(full) = parties.iter().find(exceeds) {
            return Some(full.clone());
        }
        for party in parties {
            let share = self.shares.entry(party.clone()).or_default();
            share.connections = share.connections.saturating_add(more.connections);
            share.bytes = share.bytes.saturating_add(more.bytes);
        }
        None
    }

    fn subtract(&mut self, parties: &[QuotaHolder], less: Quota) {
        for party in parties {
            if let Some(share) = self.shares.get_mut(party) {
                share.connections = share.connections.saturating_sub(less.connections);
                share.bytes = share.bytes.saturating_sub(less.bytes);
                if *share == Quota::default() {
                    self.shares.remove(party);
                }
            }
        }
    }

    /// Wakes one waiting client after a connection from this address has closed. A client from the same address is
    /// guaranteed to fit within the quotas.
    fn wake_one(&mut self, from: IpAddr) {
        let same_address = self.waiting.range((from, 0)..=(from, u64::MAX));
        let next = same_address.chain(&self.waiting).next();
        let next = next.map(|(key, _)| *key);
        if let Some(wake) = next.and_then(|key| self.waiting.remove(&key)) {
            let _ = wake.send(());
        }
    }

    fn share(&self, party: &QuotaHolder) -> Quota {
        self.shares.get(party).copied().unwrap_or_default()
    }
}

const ONE_CONNECTION: Quota = Quota {
    connections: 1,
    bytes: 0,
};

impl ConnectionAdmission {
    pub(crate) fn new(limits: &ConnectionLimits, metrics: ListenerMetrics) -> Self {
        Self(Arc::new(Inner {
            limits: limits.clone(),
            metrics,
            ledger: Mutex::default(),
            work_queue: limits
                .work_queue
                .clone()
                .unwrap_or_else(|| WorkQueue::new(QueueWaits::default())),
        }))
    }

    pub(crate) fn metrics(&self) -> &ListenerMetrics {
        &self.0.metrics
    }

    fn ledger(&self) -> MutexGuard<'_, QuotaLedger> {
        self.0.ledger.lock()
    }

    /// Reserves a slot for a newly accepted connection, if the quotas allow it. `expects_tls_handshake` is true if a
    /// handshake will identify the peer.
    pub(crate) fn admit(
        &self,
        peer: &ConnectionPeer,
        expects_tls_handshake: bool,
    ) -> Option<ConnectionSlot> {
        let standing = match peer {
            ConnectionPeer::Unix(peer) => match &peer.quota_pod_uid {
                Some(uid) => PeerIdentity::Pod(Arc::clone(uid)),
                None => PeerIdentity::Local(peer.uid),
            },
            ConnectionPeer::Tcp(address) if expects_tls_handshake => {
                PeerIdentity::Newcomer(rate_limit_address(address.ip()))
            }
            ConnectionPeer::Tcp(address) => PeerIdentity::Plain(rate_limit_address(address.ip())),
        };
        let mut ledger = self.ledger();
        let id = ledger.next_connection;
        ledger.next_connection = id.wrapping_add(1);
        let parties = standing.parties(id);
        if let Some(full) = ledger.add(&parties, ONE_CONNECTION, &self.0.limits) {
            self.0.metrics.count_refused_connection(full.name());
            return None;
        }
        self.0.metrics.accepted.inc();
        self.0.metrics.open.inc();
        Some(ConnectionSlot {
            id,
            peer_identity: standing,
            parties,
            admission: self.clone(),
        })
    }
}

/// One connection's share of the quotas, released on drop.
pub(crate) struct ConnectionSlot {
    id: u64,
    peer_identity: PeerIdentity,
    parties: Vec<QuotaHolder>,
    admission: ConnectionAdmission,
}

impl ConnectionSlot {
    /// Waits until CPU capacity is available for this handshake. Addresses are served round-robin.
    pub(super) async fn wait_for_handshake_turn(
        &self,
        priority: Priority,
    ) -> Result<WorkSlot, EstablishError> {
        let from = match self.peer_identity {
            PeerIdentity::Newcomer(from) => from.to_string(),
            _ => String::new(),
        };
        let admitted = self
            .admission
            .0
            .work_queue
            .admit(priority, &from, HANDSHAKE_COST);
        // If waiting handshakes filled the quota, an operator would be refused before its hello is read.
        let turn = if priority == Priority::Handshake && self.is_crowded() {
            admitted.now_or_never().unwrap_or(Err(Shed))
        } else {
            admitted.await
        };
        turn.map_err(|_| {
            self.metrics().count_refused_connection("overload");
            EstablishError::QuotaExceeded
        })
    }

    /// Runs a step of the handshake that waits for the client.
    pub(super) async fn unless_evicted<T>(
        &self,
        step: impl Future<Output = std::io::Result<T>>,
    ) -> Result<T, EstablishError> {
        tokio::select! {
            biased;
            output = step => Ok(output?),
            () = self.wait_until_evicted() => Err(EstablishError::QuotaExceeded),
        }
    }

    /// Completes when a handshake has outlasted its grace period while slots are scarce, so that slow clients cannot
    /// block others.
    async fn wait_until_evicted(&self) {
        tokio::time::sleep(HANDSHAKE_GRACE).await;
        while !self.is_crowded() {
            tokio::time::sleep(HANDSHAKE_CHECK_INTERVAL).await;
        }
        self.admission
            .0
            .metrics
            .count_refused_connection("handshakes");
    }

    fn is_crowded(&self) -> bool {
        let ledger = self.admission.ledger();
        self.parties.iter().any(|party| {
            let bound = party.bound(&self.admission.0.limits).connections;
            ledger.share(party).connections > bound.saturating_mul(7) / 8
        })
    }

    /// Moves the connection to its peer's quota once the handshake has identified the peer. A client without a
    /// certificate waits for a free slot. Returns false if no slot is available.
    pub(super) async fn move_to_peer_quota(&mut self, certificates: &[CertificateDer<'_>]) -> bool {
        let started = Instant::now();
        let may_wait = |slot: &Self| {
            let waited = started.elapsed();
            waited < ANONYMOUS_WAIT && (waited < HANDSHAKE_GRACE || !slot.is_crowded())
        };
        while certificates.is_empty() && may_wait(self) {
            let (wake, woken) = oneshot::channel();
            if self.change_quota(certificates, Some(wake)).is_ok() {
                return true;
            }
            let _ = tokio::time::timeout(HANDSHAKE_CHECK_INTERVAL, woken).await;
        }
        self.try_move_to_peer_quota(certificates)
    }

    /// Like `move_to_peer_quota`, but does not wait.
    fn try_move_to_peer_quota(&mut self, certificates: &[CertificateDer<'_>]) -> bool {
        let changed = self.change_quota(certificates, None);
        changed
            .inspect_err(|full| self.metrics().count_refused_connection(full.name()))
            .is_ok()
    }

    /// If the peer's quota is full, the connection stays in the handshake quota, and `wake` is notified when there is
    /// room.
    fn change_quota(
        &mut self,
        certificates: &[CertificateDer<'_>],
        wake: Option<oneshot::Sender<()>>,
    ) -> Result<(), QuotaHolder> {
        let PeerIdentity::Newcomer(from) = self.peer_identity else {
            return Ok(());
        };
        let identity = match certificates.first() {
            Some(certificate) => PeerIdentity::Certified(uri_or_serial(certificate)),
            None => PeerIdentity::Stranger(from),
        };
        let (next, limits) = (identity.parties(self.id), &self.admission.0.limits);
        let mut ledger = self.admission.ledger();
        ledger.subtract(&self.parties, ONE_CONNECTION);
        let is_reserved = certificates.is_empty()
            && ledger.share(&QuotaHolder::StrangersFrom(from)).connections >= ANONYMOUS_BASE_SHARE
            && ledger.share(&QuotaHolder::Strangers).connections
                >= limits.max_anonymous_connections / 2;
        let full = if is_reserved {
            Some(QuotaHolder::Strangers)
        } else {
            ledger.add(&next, ONE_CONNECTION, limits)
        };
        if let Some(full) = full {
            // Adding it back cannot exceed the quota, because the lock has been held since it was subtracted.
            ledger.add(&self.parties, ONE_CONNECTION, limits);
            ledger
                .waiting
                .extend(wake.map(|wake| ((from, self.id), wake)));
            return Err(full);
        }
        ledger.waiting.remove(&(from, self.id));
        (self.peer_identity, self.parties) = (identity, next);
        Ok(())
    }

    pub(crate) fn metrics(&self) -> &ListenerMetrics {
        self.admission.metrics()
    }

    /// Returns true if the peer was asked for a certificate and presented none.
    pub(crate) const fn is_anonymous(&self) -> bool {
        matches!(self.peer_identity, PeerIdentity::Stranger(_))
    }

    /// Reserves bytes for a request on this connection, or returns the name of the exceeded quota.
    pub(crate) fn reserve_bytes(
        self: &Arc<Self>,
        bytes: usize,
    ) -> Result<ReservedBytes, &'static str> {
        let mut held = ReservedBytes {
            slot: Arc::clone(self),
            bytes: 0,
        };
        held.grow_to(bytes)?;
        Ok(held)
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut ledger = self.admission.ledger();
        ledger.subtract(&self.parties, ONE_CONNECTION);
        match self.peer_identity {
            PeerIdentity::Newcomer(from) => drop(ledger.waiting.remove(&(from, self.id))),
            PeerIdentity::Stranger(from) => ledger.wake_one(from),
            _ => {}
        }
        self.admission.0.metrics.open.dec();
    }
}

/// Bytes reserved for a request, released on drop.
pub(crate) struct ReservedBytes {
    slot: Arc<ConnectionSlot>,
    bytes: usize,
}

impl ReservedBytes {
    /// Grows the reservation to at least `bytes`, or returns the name of the exceeded quota.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> Result<(), &'static str> {
        let Some(more) = bytes.checked_sub(self.bytes).filter(|more| *more > 0) else {
            return Ok(());
        };
        let more = Quota {
            connections: 0,
            bytes: more,
        };
        let admission = &self.slot.admission;
        let full = admission
            .ledger()
            .add(&self.slot.parties, more, &admission.0.limits);
        match full {
            Some(full) => Err(full.name()),
            None => {
                self.bytes = bytes;
                Ok(())
            }
        }
    }
}

impl Drop for ReservedBytes {
    fn drop(&mut self) {
        let less = Quota {
            connections: 0,
            bytes: self.bytes,
        };
        self.slot
            .admission
            .ledger()
            .subtract(&self.slot.parties, less);
    }
}

#[cfg(test)]
mod tests;
