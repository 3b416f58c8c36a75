//! Calls to other members.
//!
//! Responsible for: connections, Hello before anything else, and deadlines. Always
//! holds: every call has a deadline; an answer is handed out only after its sender was
//! checked. Not here: what is said.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mintmark_identity::clock::Clock;
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_proto::mintmark::raft::v1::peer_client::PeerClient;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::network::{Address, AddressError, Network};
use thiserror::Error;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::auth::PeerAuth;
use super::config::SNAPSHOT_TIMEOUT_MAX;
use super::convert::ConvertError;
use super::links::RoundTrips;
use super::member_addresses::{MemberAddresses, RemoteMember};
use super::session::{HelloError, InstanceId, PeerRefusal, PeerSessions, asks_for_hello};
use super::type_config::NodeId;
use crate::store::StoreError;

/// Bound of one message between members: above the entries of one `AppendEntries` (2 MiB
/// and one batch of 1 MiB) and below what could hurt.
pub const MESSAGE_LEN_MAX: usize = 8 * 1024 * 1024;
/// Members are near; one that takes longer to connect to is down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A silent connection is given up after these two, so that calls move to a new one.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Generated client on one of our channels.
pub type Client = PeerClient<Channel>;

/// Why a call has no answer.
#[derive(Debug, Error)]
pub enum CallError {
    /// The membership has something that is not an address.
    #[error("the address of member {node} is not valid")]
    InvalidAddress {
        node: NodeId,
        /// What is wrong with it.
        source: AddressError,
    },
    /// It took too long.
    #[error("member {node} did not answer in time")]
    Timeout { node: NodeId },
    /// The peer, or the way to it, refused.
    #[error("member {node} did not accept the call")]
    Status {
        node: NodeId,
        /// What came back.
        source: Box<Status>,
    },
    /// We refuse the peer.
    #[error("the answer of member {node} is not accepted")]
    Refused { node: NodeId, source: PeerRefusal },
    /// The answer makes no sense.
    #[error("member {node} sent an answer that makes no sense")]
    InvalidResponse {
        node: NodeId,
        /// What is wrong with it.
        source: ConvertError,
    },
    /// What must be remembered of the peer cannot be written.
    #[error("the log cannot remember the peer")]
    Store(#[from] StoreError),
}

fn limited(channel: Channel) -> Client {
    Client::new(channel)
        .max_decoding_message_size(MESSAGE_LEN_MAX)
        .max_encoding_message_size(MESSAGE_LEN_MAX)
}

/// Everybody this member can call. A clone shares the connections.
#[derive(Clone)]
pub struct PeerClients(Arc<Inner>);

struct Inner {
    network: Arc<dyn Network>,
    auth: Arc<dyn PeerAuth>,
    clock: Arc<dyn Clock>,
    sessions: PeerSessions,
    addresses: MemberAddresses,
    round_trips: RoundTrips,
    channels: Mutex<BTreeMap<NodeId, PeerConnection>>,
}

/// A connection, and what it was made for.
struct PeerConnection {
    address: String,
    /// What this member showed then ([`PeerAuth::changes`]).
    changes: u64,
    channel: Channel,
}

impl PeerClients {
    /// Nobody is connected yet.
    #[must_use]
    pub fn new(
        network: Arc<dyn Network>,
        auth: Arc<dyn PeerAuth>,
        clock: Arc<dyn Clock>,
        sessions: PeerSessions,
        addresses: MemberAddresses,
    ) -> Self {
        Self(Arc::new(Inner {
            network,
            auth,
            clock,
            sessions,
            addresses,
            round_trips: RoundTrips::default(),
            channels: Mutex::new(BTreeMap::new()),
        }))
    }

    /// Sessions with the members that were met.
    #[must_use]
    pub fn sessions(&self) -> &PeerSessions {
        &self.0.sessions
    }

    /// Known addresses of the members.
    #[must_use]
    pub fn addresses(&self) -> &MemberAddresses {
        &self.0.addresses
    }

    /// Measured round-trip times to the members.
    #[must_use]
    pub fn round_trips(&self) -> &RoundTrips {
        &self.0.round_trips
    }

    /// Makes a call, after a Hello if one is due. `message` is asked again if the peer
    /// turns out to have restarted.
    ///
    /// # Errors
    /// When there is no acceptable answer in `timeout`.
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
        let calling = async {
            let mut greeted = false;
            loop {
                let session = match self.sessions().peer_instance(target.node) {
                    Some(session) => session,
                    None => self.say_hello(target, timeout).await?,
                };
                let request = self.request(message(), timeout, Some(session));
                match rpc(self.client(target)?, request).await {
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
    }

    /// Says Hello, and checks who answers.
    ///
    /// # Errors
    /// When the peer does not answer, refuses us, or is refused.
    pub async fn say_hello(
        &self,
        target: &RemoteMember,
        timeout: Duration,
    ) -> Result<InstanceId, CallError> {
        self.greet_over(self.client(target)?, target, timeout).await
    }

    /// Says Hello at each address where a member may be, until it answers.
    pub async fn find_member(&self, member: &RemoteMember, timeout: Duration) {
        for at in self.addresses().candidate_addresses(member) {
            let found = match self.dial(&at) {
                Ok(channel) => self.greet_over(limited(channel), &at, timeout).await,
                Err(error) => Err(error),
            };
            match found {
                Ok(_) if self.addresses().address_of(member) == at.address => return,
                Ok(_) => {
                    tracing::info!(node = at.node, address = at.address, "a member has moved");
                    return self.addresses().record_working_address(at);
                }
                Err(error) => tracing::debug!(address = at.address, %error, "nobody is there"),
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
                tracing::error!(error = %source, "a member of the cluster is refused");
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

    fn client(&self, to: &RemoteMember) -> Result<Client, CallError> {
        let mut channels = self
            .0
            .channels
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let (address, changes) = (
            self.addresses().address_of(to),
            self.0.auth.credentials_version(),
        );
        let is_current = |one: &&PeerConnection| one.address == address && one.changes == changes;
        let channel = match channels.get(&to.node).filter(is_current) {
            Some(known) => known.channel.clone(),
            None => {
                let channel = self.dial(&RemoteMember {
                    node: to.node,
                    address: address.clone(),
                })?;
                let connected = PeerConnection {
                    address,
                    changes,
                    channel: channel.clone(),
                };
                channels.insert(to.node, connected);
                channel
            }
        };
        Ok(limited(channel))
    }

    fn dial(&self, to: &RemoteMember) -> Result<Channel, CallError> {
        let address = Address::parse(&to.address).map_err(|source| CallError::InvalidAddress {
            node: to.node,
            source,
        })?;
        let tls = self.0.auth.client_tls(to.node);
        let options = ChannelOptions {
            connect_timeout: CONNECT_TIMEOUT,
            // Each call brings its own, shorter one.
            response_timeout: SNAPSHOT_TIMEOUT_MAX,
            keep_alive_interval: KEEP_ALIVE_INTERVAL,
            keep_alive_timeout: KEEP_ALIVE_TIMEOUT,
            keep_alive_while_idle: true,
            on_connected: None,
        };
        let target = DialTarget::Tcp { address, tls };
        Ok(create_channel(Arc::clone(&self.0.network), target, options))
    }
}
