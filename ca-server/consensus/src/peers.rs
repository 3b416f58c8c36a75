//! The client side of the peer protocol: connections, the initial Hello, and deadlines.
//!
//! Every call has a deadline, and a response is returned only after its sender is verified.

mod handshake_backoff;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mintmark_identity::clock::Clock;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_proto::mintmark::raft::v1::peer_client::PeerClient;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::network::{Address, AddressError, Network};
use parking_lot::Mutex;
use thiserror::Error;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use self::handshake_backoff::HandshakeBackoff;
use super::auth::PeerAuth;
use super::config::SNAPSHOT_TIMEOUT_MAX;
use super::convert::ConvertError;
use super::links::{RoundTrips, latency_allowance};
use super::log_conflict::LogConflicts;
use super::log_store::SyncTimer;
use super::member_addresses::{MemberAddresses, RemoteMember};
use super::session::{HelloError, InstanceId, PeerRefusal, PeerSessions, asks_for_hello};
use super::type_config::NodeId;
use crate::store::StoreError;

/// Maximum size of a peer message. It accommodates one `AppendEntries` (2 MiB plus one batch of 1 MiB) while limiting
/// memory use.
pub const MESSAGE_LEN_MAX: usize = 8 * 1024 * 1024;
/// Timeout for small calls. It allows for a TLS handshake and an initial Hello, which requires a disk sync on both
/// sides.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for connecting, also applied separately to the TLS handshake. It allows for one SYN retransmission on a
/// high-latency link.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// Selects one of the connections to a member. They are separate because TCP delivers data in order, so on a lossy link
/// a large message would delay the heartbeats queued behind it by seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Heartbeats, votes and other small calls.
    Control,
    /// Log entries and forwarded proposals.
    Log,
    /// Snapshots, audit leaves and agent presence.
    Bulk,
}

impl Lane {
    /// How long a ping may go unanswered before calls move to a new connection. Pings queue behind data.
    const fn keep_alive_timeout(self) -> Duration {
        Duration::from_secs(match self {
            Self::Control => 2,
            Self::Log => 4,
            Self::Bulk => 10,
        })
    }
}

/// Generated client on one of our channels.
pub type Client = PeerClient<Channel>;

/// A failed call to a peer.
#[derive(Debug, Error)]
pub enum CallError {
    /// The membership contains a malformed address.
    #[error("member {node} has an invalid address")]
    InvalidAddress {
        node: NodeId,
        /// The parse error.
        source: AddressError,
    },
    #[error("the request to member {node} timed out")]
    Timeout { node: NodeId },
    /// The peer or the transport returned an error.
    #[error("member {node} rejected the request")]
    Status {
        node: NodeId,
        /// The returned status.
        source: Box<Status>,
    },
    /// This member rejected the peer.
    #[error("the response of member {node} was rejected")]
    Refused { node: NodeId, source: PeerRefusal },
    /// The response is malformed.
    #[error("member {node} sent a malformed response")]
    InvalidResponse {
        node: NodeId,
        /// The conversion error.
        source: ConvertError,
    },
    /// The peer's record could not be persisted.
    #[error("cannot record the peer in the log store")]
    Store(#[from] StoreError),
}

fn limited(channel: Channel) -> Client {
    Client::new(channel)
        .max_decoding_message_size(MESSAGE_LEN_MAX)
        .max_encoding_message_size(MESSAGE_LEN_MAX)
}

/// Clients for all other members. Clones share the connections.
#[derive(Clone)]
pub struct PeerClients(Arc<Inner>);

struct Inner {
    network: Arc<dyn Network>,
    auth: Arc<dyn PeerAuth>,
    clock: Arc<dyn Clock>,
    sessions: PeerSessions,
    addresses: MemberAddresses,
    handshake_backoff: HandshakeBackoff,
    round_trips: RoundTrips,
    log_conflicts: LogConflicts,
    syncs: SyncTimer,
    snapshot_transfers: Mutex<BTreeMap<NodeId, Weak<AtomicBool>>>,
    channels: Mutex<BTreeMap<(NodeId, Lane), PeerConnection>>,
}

/// A connection, with the address and credentials that it was created for.
struct PeerConnection {
    address: String,
    /// The value of [`PeerAuth::credentials_version`] when the connection was created.
    changes: u64,
    channel: Channel,
}

impl PeerClients {
    #[must_use]
    pub fn new(
        network: Arc<dyn Network>,
        auth: Arc<dyn PeerAuth>,
        clock: Arc<dyn Clock>,
        sessions: PeerSessions,
        addresses: MemberAddresses,
        syncs: SyncTimer,
    ) -> Self {
        Self(Arc::new(Inner {
            network,
            auth,
            clock,
            sessions,
            addresses,
            handshake_backoff: HandshakeBackoff::default(),
            round_trips: RoundTrips::default(),
            log_conflicts: LogConflicts::default(),
            syncs,
            snapshot_transfers: Mutex::default(),
            channels: Mutex::new(BTreeMap::new()),
        }))
    }

    #[must_use]
    pub fn sessions(&self) -> &PeerSessions {
        &self.0.sessions
    }

    #[must_use]
    pub fn addresses(&self) -> &MemberAddresses {
        &self.0.addresses
    }

    #[must_use]
    pub fn log_conflicts(&self) -> &LogConflicts {
        &self.0.log_conflicts
    }

    /// Measured round-trip times to the members.
    #[must_use]
    pub fn round_trips(&self) -> &RoundTrips {
        &self.0.round_trips
    }

    /// Registers a snapshot transfer to `node`. It counts as in progress from when the flag is set until it is dropped.
    #[must_use]
    pub fn begin_snapshot_transfer(&self, node: NodeId) -> Arc<AtomicBool> {
        let transfer = Arc::new(AtomicBool::new(false));
        self.0
            .snapshot_transfers
            .lock()
            .insert(node, Arc::downgrade(&transfer));
        transfer
    }

    #[must_use]
    pub fn is_sending_snapshot_to(&self, node: NodeId) -> bool {
        let transfers = self.0.snapshot_transfers.lock();
        transfers
            .get(&node)
            .and_then(Weak::upgrade)
            .is_some_and(|has_advanced| has_advanced.load(Ordering::Relaxed))
    }

    /// See [`latency_allowance`].
    #[must_use]
    pub fn latency_allowance(&self) -> Duration {
        latency_allowance(self.0.round_trips.longest(), self.0.syncs.recent_average())
    }

    /// Extends a LAN timeout to account for the measured latency.
    #[must_use]
    pub fn extend_timeout(&self, timeout: Duration) -> Duration {
        timeout.saturating_add(self.latency_allowance().saturating_mul(2))
    }

    /// Like [`Self::call_on`], but on the control lane and with `timeout` extended for the measured latency.
    ///
    /// # Errors
    /// Fails if no valid response arrives in time.
    pub async fn call<M, A, F>(
        &self,
        target: &RemoteMember,
        timeout: Duration,
        message: impl Fn() -> M,
        rpc: impl Fn(Client, Request<M>) -> F,
    ) -> Result<A, CallError>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        // A non-voter may be farther away than any voter.
        let round_trip = self.0.round_trips.to(target.node).unwrap_or_default();
        let timeout = self.extend_timeout(timeout).saturating_add(round_trip);
        self.call_on(Lane::Control, target, timeout, message, rpc)
            .await
    }

    /// Makes a call, preceded by a Hello if necessary. `message` is invoked again if the peer has restarted.
    ///
    /// # Errors
    /// Fails if no valid response arrives within `timeout`.
    pub async fn call_on<M, A, F>(
        &self,
        lane: Lane,
        target: &RemoteMember,
        timeout: Duration,
        message: impl Fn() -> M,
        rpc: impl Fn(Client, Request<M>) -> F,
    ) -> Result<A, CallError>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        self.0.handshake_backoff.check(target.node)?;
        let calling = async {
            let mut greeted = false;
            loop {
                let session = match self.sessions().peer_instance(target.node) {
                    Some(session) => session,
                    None => self.say_hello(target, timeout).await?,
                };
                let request = self.request(message(), timeout, Some(session));
                match rpc(self.client(target, lane)?, request).await {
                    Ok(answer) => return self.check(target, answer, false),
                    Err(status) if asks_for_hello(&status) && !greeted => {
                        greeted = true;
                        self.say_hello(target, timeout).await?;
                    }
                    Err(status) => return Err(self.refused(target, status)),
                }
            }
        };
        tokio::time::timeout(timeout, calling)
            .await
            .unwrap_or(Err(CallError::Timeout { node: target.node }))
            .inspect_err(|error| self.0.handshake_backoff.record_failure(error))
    }

    /// Sends Hello and verifies the responder.
    ///
    /// # Errors
    /// Fails if the peer does not respond, or if either side rejects the other.
    pub async fn say_hello(
        &self,
        target: &RemoteMember,
        timeout: Duration,
    ) -> Result<InstanceId, CallError> {
        self.greet_over(self.client(target, Lane::Control)?, target, timeout)
            .await
    }

    /// Sends Hello to each of a member's candidate addresses until the member responds.
    pub async fn find_member(&self, member: &RemoteMember, timeout: Duration) {
        for at in self.addresses().candidate_addresses(member) {
            let found = match self.dial(&at, Lane::Control) {
                Ok(channel) => self.greet_over(limited(channel), &at, timeout).await,
                Err(error) => Err(error),
            };
            match found {
                Ok(_) if self.addresses().address_of(member) == at.address => return,
                Ok(_) => {
                    tracing::info!(
                        node = at.node,
                        address = at.address,
                        "a member's address has changed"
                    );
                    return self.addresses().record_working_address(at);
                }
                Err(error) => {
                    tracing::debug!(address = at.address, %error, "no member at this address")
                }
            }
        }
    }

    async fn greet_over(
        &self,
        mut client: Client,
        to: &RemoteMember,
        time: Duration,
    ) -> Result<InstanceId, CallError> {
        let hello = pb::HelloRequest {
            places: self.addresses().to_wire(),
            ..self
                .sessions()
                .hello_request(self.0.clock.now().unix_millis())
        };
        let request = self.request(hello, time, None);
        let answered = tokio::time::timeout(time, client.hello(request)).await;
        let answered = answered.map_err(|_| CallError::Timeout { node: to.node })?;
        let answer = answered.map_err(|status| self.refused(to, status))?;
        let answer: pb::HelloResponse = self.check(to, answer, true)?;
        let hello = pb::HelloRequest {
            node_id: answer.node_id,
            incarnation: answer.incarnation,
            last_log_id: answer.last_log_id,
            protocol: answer.protocol,
            clock_ms: answer.clock_ms,
            boot: answer.boot,
            vote: answer.vote,
            places: Vec::new(),
        };
        let met = self.sessions().accept_hello(to.node, hello).await;
        met.map_err(|error| match error {
            HelloError::Refused(source) => {
                tracing::error!(error = %source, "rejected a cluster member");
                CallError::Refused {
                    node: to.node,
                    source,
                }
            }
            HelloError::Store(source) => CallError::Store(source),
        })?;
        self.addresses().merge(to.node, answer.places);
        let refusal = PeerRefusal::NoSession { node: to.node };
        self.sessions()
            .peer_instance(to.node)
            .ok_or(CallError::Refused {
                node: to.node,
                source: refusal,
            })
    }

    fn request<M>(&self, message: M, time: Duration, session: Option<InstanceId>) -> Request<M> {
        let mut request = Request::new(message);
        request.set_timeout(time);
        self.sessions()
            .write_metadata(request.metadata_mut(), session);
        request
    }

    fn check<A>(
        &self,
        to: &RemoteMember,
        answer: Response<A>,
        is_hello: bool,
    ) -> Result<A, CallError> {
        self.0.handshake_backoff.reset(to.node);
        let checked = self
            .sessions()
            .check_answer(to.node, answer.metadata(), is_hello);
        checked.map_err(|source| {
            if matches!(source, PeerRefusal::NoSession { .. }) {
                self.sessions().forget(to.node);
            }
            CallError::Refused {
                node: to.node,
                source,
            }
        })?;
        Ok(answer.into_inner())
    }

    fn refused(&self, to: &RemoteMember, status: Status) -> CallError {
        self.sessions().record_if_expelled(&status);
        CallError::Status {
            node: to.node,
            source: Box::new(status),
        }
    }

    fn client(&self, to: &RemoteMember, lane: Lane) -> Result<Client, CallError> {
        let mut channels = self.0.channels.lock();
        let (address, changes) = (
            self.addresses().address_of(to),
            self.0.auth.credentials_version(to.node),
        );
        let is_current = |one: &&PeerConnection| one.address == address && one.changes == changes;
        let channel = match channels.get(&(to.node, lane)).filter(is_current) {
            Some(known) => known.channel.clone(),
            None => {
                let channel = self.dial(
                    &RemoteMember {
                        node: to.node,
                        address: address.clone(),
                    },
                    lane,
                )?;
                let connected = PeerConnection {
                    address,
                    changes,
                    channel: channel.clone(),
                };
                channels.insert((to.node, lane), connected);
                channel
            }
        };
        Ok(limited(channel))
    }

    fn dial(&self, to: &RemoteMember, lane: Lane) -> Result<Channel, CallError> {
        let address = Address::parse(&to.address).map_err(|source| CallError::InvalidAddress {
            node: to.node,
            source,
        })?;
        let tls = self.0.auth.client_tls(to.node);
        let options = ChannelOptions {
            connect_timeout: CONNECT_TIMEOUT,
            // Each call sets its own, shorter timeout.
            response_timeout: SNAPSHOT_TIMEOUT_MAX,
            keep_alive_interval: KEEP_ALIVE_INTERVAL,
            keep_alive_timeout: lane.keep_alive_timeout(),
            keep_alive_while_idle: true,
            on_connected: None,
        };
        let target = DialTarget::Tcp { address, tls };
        let network = Arc::clone(&self.0.network);
        // The channel's tasks run on the runtime that creates the channel, regardless of which task makes the first
        // call.
        let executor = network.priority_executor();
        Ok(executor.scope(|| create_channel(network, target, options)))
    }
}
