//! Client for all servers of the cluster, with failover.
//!
//! - Calls are sent first to the server that responded most recently, and follow the rules in `hedged_call`.
//! - A denial takes effect if most servers agree, or if no other server serves the agent.
//! - Connections are re-established when the agent's SVID changes.
//! - Calls and the update stream use the same server.

use std::{convert::Infallible, sync::Arc, time::Duration};

use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_proto::mintmark::agent::v1::agent_client::AgentClient;
use mintmark_runtime::grpc::status::{describe_with_causes, is_unknown_authority};
use mintmark_runtime::{
    Host,
    backoff::Backoff,
    grpc::{ChannelOptions, DialTarget, create_channel},
    network::Address,
    task::periodic::LoopWaker,
    tls::ClientConfigSource,
};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Code, Status, transport::Channel};

pub use self::{connections::Connection, hedged_call::CallFailure};
use self::{
    connections::Connections,
    dial_history::DialHistory,
    hedge_delay::{HedgePostponement, ResponseTimes},
    hedged_call::{CALL_DEADLINE, ServerObservation, call_with_hedging},
    order::ServerOrder,
    placement::check_health,
    ranking::ServerRanking,
};
use crate::{grpc_status::agent_denial, metrics::Metrics};

mod connections;
mod dial_history;
mod hedge_delay;
mod hedged_call;
mod order;
mod placement;
mod ranking;

/// Maximum response size, large enough for the initial update of an agent with 100,000 entries of up to 2.5 KiB each.
pub const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Maximum delay between attempts that workloads depend on, so that service resumes within five seconds of an outage.
pub const OUTAGE_RETRY_MAX: Duration = Duration::from_secs(3);
/// How long a connection may be silent before the agent sends a ping.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(12);
/// Timeout for a ping response. Disconnecting from a server that is merely slow would add a handshake to its load.
/// Pending calls are hedged, so they do not wait for this timeout.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(15);
/// A patient call waits twice this long in any case, so an earlier health check would only add load.
const PATIENT_HEALTH_CHECK_DELAY: Duration = Duration::from_secs(5);
/// Minimum remaining validity at which an SVID can tolerate many slow renewal attempts.
const PATIENT_RENEWAL_REMAINING_MIN: Duration = Duration::from_mins(10);

#[derive(Debug, Default)]
struct KnownServers {
    order: ServerOrder,
    ranking: ServerRanking,
    response_times: ResponseTimes,
    connections: Connections,
    /// The server of the open update stream.
    stream_server: Option<Address>,
    /// The server that the update stream should move to.
    move_target: Option<Address>,
}

/// Creates the channel to a server.
type Connector = Arc<dyn Fn(&Address) -> Channel + Send + Sync>;

/// A client for all servers. Clones share state.
#[derive(Clone)]
pub struct ServerClient {
    connect: Connector,
    dial_history: DialHistory,
    entropy: Arc<dyn Entropy>,
    known: Arc<Mutex<KnownServers>>,
    connections_changed: LoopWaker,
    /// Woken when the update stream opens or the list of servers changes.
    placement_changed: LoopWaker,
    move_requested: LoopWaker,
    metrics: Arc<Metrics>,
    /// See [`ServerClient::for_enrolment`].
    is_patient: bool,
}

impl std::fmt::Debug for ServerClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Servers")
            .field("addresses", &self.addresses_in_order())
            .finish_non_exhaustive()
    }
}

impl ServerClient {
    /// Creates a client. The first server is chosen at random, to spread agents across servers.
    #[must_use]
    pub fn new(
        host: &Host,
        tls: ClientConfigSource,
        configured: Vec<Address>,
        metrics: Arc<Metrics>,
    ) -> Self {
        let dial_history = DialHistory::default();
        let network = dial_history.record(Arc::clone(&host.network));
        let connect = move |address: &Address| {
            let target = DialTarget::Tcp {
                address: address.clone(),
                tls: Some(Arc::clone(&tls)),
            };
            create_channel(Arc::clone(&network), target, channel_options())
        };
        let entropy = Arc::clone(&host.entropy);
        Self {
            dial_history,
            ..Self::with_connector(Arc::new(connect), entropy, configured, metrics)
        }
    }

    fn with_connector(
        connect: Connector,
        entropy: Arc<dyn Entropy>,
        configured: Vec<Address>,
        metrics: Arc<Metrics>,
    ) -> Self {
        let seed = draw_u64(entropy.as_ref());
        let ranking = ServerRanking::new(seed);
        let known = KnownServers {
            order: ServerOrder::new(ranking.by_affinity(&configured, &[])),
            ranking,
            ..KnownServers::default()
        };
        Self {
            connect,
            dial_history: DialHistory::default(),
            entropy,
            known: Arc::new(Mutex::new(known)),
            connections_changed: LoopWaker::new(),
            placement_changed: LoopWaker::new(),
            move_requested: LoopWaker::new(),
            metrics,
            is_patient: false,
        }
    }

    fn with<R>(&self, look: impl FnOnce(&mut KnownServers) -> R) -> R {
        look(&mut self.known.lock())
    }

    /// Reorders the servers, and records a failover if the preferred server changed.
    fn reorder(&self, change: impl FnOnce(&mut ServerOrder)) {
        let turned = self.with(|known| {
            let before = known.order.all().first().cloned();
            change(&mut known.order);
            before.as_ref() != known.order.all().first()
        });
        if turned {
            self.metrics.failovers.inc();
        }
    }

    /// Returns all servers in order of preference.
    #[must_use]
    pub fn addresses_in_order(&self) -> Vec<Address> {
        self.with(|known| known.order.all().to_vec())
    }

    /// Returns the preferred server.
    #[must_use]
    pub fn current(&self) -> Option<Address> {
        self.with(|known| known.order.all().first().cloned())
    }

    /// Moves a server to the front of the order.
    pub fn prefer(&self, address: &Address) {
        self.reorder(|order| order.prefer(address));
    }

    /// Moves a server to the back of the order.
    pub fn deprioritize(&self, address: &Address) {
        self.reorder(|order| order.deprioritize(address));
    }

    /// Replaces the configured addresses after a reload.
    pub fn set_configured_addresses(&self, configured: Vec<Address>) {
        self.reorder(|order| order.set_configured(configured));
        self.placement_changed.wake();
    }

    /// Records the addresses that a server advertises, ignoring malformed ones.
    pub fn add_learned_addresses(&self, servers: &[String]) {
        let learned = servers.iter().filter_map(|text| text.parse().ok());
        let learned: Vec<Address> = learned.collect();
        self.with(|known| {
            if known.order.learned() != learned {
                known.order.set_learned(learned);
                self.placement_changed.wake();
            }
        });
    }

    /// The last measured round-trip time to a server.
    #[must_use]
    pub fn round_trip(&self, address: &Address) -> Option<Duration> {
        self.with(|known| known.ranking.round_trip(address))
    }

    /// Closes all connections, so that later calls present the agent's new SVID.
    pub fn reconnect(&self) {
        self.with(|known| known.connections.close_all());
    }

    /// The connection to a server, which is opened on first use.
    #[must_use]
    pub fn connection(&self, address: &Address) -> Connection {
        self.with(|known| {
            known.connections.get_or_open(address, || {
                self.connections_changed.wake();
                (self.connect)(address)
            })
        })
    }

    /// Sends calls to this server over `channel` until the agent gets an SVID. The server must have been verified.
    pub fn use_channel(&self, address: &Address, channel: Channel) {
        self.with(|known| {
            let connection = known.connections.wrap(address, channel);
            known.connections.keep(&connection);
        });
        self.connections_changed.wake();
    }

    /// Opens an additional connection, which calls use only if the update stream moves to it.
    #[must_use]
    pub fn separate_connection(&self, address: &Address) -> Connection {
        self.with(|known| known.connections.wrap(address, (self.connect)(address)))
    }

    /// Returns true if the last connection to this server is new. If the server does not respond, it is then probably
    /// busy, and another handshake would add to its load.
    #[must_use]
    pub fn has_accepted_recently(&self, server: &Address) -> bool {
        self.dial_history.has_accepted_recently(server)
    }

    /// Closes a connection that may be dead. The update stream's connection is kept, because the next call would
    /// otherwise open a second connection to the same server.
    pub fn close_unresponsive(&self, server: &Address) {
        self.with(|known| {
            if known.stream_server.as_ref() != Some(server) {
                known.connections.close(server);
            }
        });
    }

    /// Returns true if the cluster has several servers, and this address does not identify one of them.
    #[must_use]
    pub fn may_be_load_balancer(&self, address: &Address) -> bool {
        self.with(|known| {
            let advertised = known.order.learned();
            advertised.len() > 1 && advertised.iter().filter(|one| *one == address).count() != 1
        })
    }

    #[must_use]
    pub fn channel(&self, address: &Address) -> Channel {
        self.connection(address).channel
    }

    /// Sets or clears the connection used by the update stream. This connection is kept open.
    pub fn set_stream(&self, connection: Option<&Connection>) {
        self.with(|known| {
            known.stream_server = connection.map(|connection| connection.address.clone());
            known.move_target = None;
            if let Some(connection) = connection {
                known.connections.keep(connection);
                self.placement_changed.wake();
            }
        });
        self.connections_changed.wake();
    }

    /// Waits until the update stream should switch servers, and returns the new server. Cancel safe.
    pub async fn next_move(&self) -> Address {
        loop {
            self.move_requested.wait().await;
            if let Some(target) = self.with(|known| known.move_target.take()) {
                return target;
            }
        }
    }

    fn request_move(&self, target: &Address) {
        self.with(|known| {
            if known.stream_server.as_ref().is_some_and(|at| at != target) {
                known.move_target = Some(target.clone());
                self.move_requested.wake();
            }
        });
    }

    /// Returns a handle whose calls wait much longer for an unresponsive server before they try another.
    ///
    /// During a mass enrolment, a server that has queued the connection is indistinguishable from a hung server. Each
    /// hedged request would add a handshake to the load, until no handshake completes in time. An agent that has no
    /// SVID yet can afford to wait.
    #[must_use]
    pub fn for_enrolment(&self) -> Self {
        Self {
            is_patient: true,
            ..self.clone()
        }
    }

    /// Returns a handle for renewing an SVID that is valid for `remaining`. If time permits, it uses the same long
    /// delays as [`ServerClient::for_enrolment`], because a CA rotation makes all agents renew at once.
    #[must_use]
    pub fn for_renewal(&self, remaining: Duration) -> Self {
        Self {
            is_patient: remaining >= PATIENT_RENEWAL_REMAINING_MIN,
            ..self.clone()
        }
    }

    /// Returns a client for Mintmark's agent service on a server.
    #[must_use]
    pub fn agent_client(&self, address: &Address) -> AgentClient<Channel> {
        agent_client(self.channel(address))
    }

    /// Makes a call on any available server. The call may be sent to several servers, so it must be idempotent.
    ///
    /// # Errors
    /// Returns the first error that is not specific to one server, or otherwise the last failure.
    pub async fn call<T, F>(&self, call: impl Fn(Address) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let ask = |address| self.once_more_if_renewed(&call, address);
        self.call_any(ask, classify_failure).await
    }

    /// Like [`ServerClient::call`], with a custom error type and classifier.
    ///
    /// # Errors
    /// See [`ServerClient::call`].
    pub async fn call_any<T, E, F>(
        &self,
        send_request: impl Fn(Address) -> F,
        classify_failure: impl Fn(&Address, &E) -> CallFailure,
    ) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<Status>,
    {
        let patience = self.with(|known| known.response_times);
        let mut waits = patience.delays(Arc::clone(&self.entropy));
        if self.is_patient {
            waits.lengthen();
        }
        let (servers, postponement) = (self.addresses_in_order(), waits.postponement());
        let (first, has_fallback) = (servers.first().cloned(), servers.len() > 1);
        let observe = |server: &Address, seen| self.observe(server, seen, first.as_ref());
        let send_request = |server: Address| {
            let (request, postponement) = (send_request(server.clone()), &postponement);
            async move {
                tokio::select! {
                    biased;
                    response = request => response,
                    never = self.postpone_hedging(&server, patience, postponement), if has_fallback => match never {},
                }
            }
        };
        call_with_hedging(servers, waits, send_request, classify_failure, observe).await
    }

    /// Uses a health check to distinguish a slow server from a hung server. If the server responds, it is still
    /// processing the call, and sending the call elsewhere would only add load.
    async fn postpone_hedging(
        &self,
        server: &Address,
        response_times: ResponseTimes,
        postponement: &HedgePostponement,
    ) -> Infallible {
        let started = Instant::now();
        let delay = match self.is_patient {
            true => PATIENT_HEALTH_CHECK_DELAY,
            false => response_times.liveness_check_delay(),
        };
        tokio::time::sleep(delay).await;
        if let Some(channel) = self.with(|known| known.connections.get(server))
            && Box::pin(check_health(channel)).await.is_ok()
        {
            let _hold = postponement.hold_until(started + response_times.responsive_delay());
            return std::future::pending().await;
        }
        std::future::pending().await
    }

    async fn once_more_if_renewed<T, F>(
        &self,
        call: impl Fn(Address) -> F,
        address: Address,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let connections = || self.with(|known| known.connections.generation());
        let before = connections();
        let answer = call(address.clone()).await;
        if answer.as_ref().is_err_and(is_about_identity) && connections() != before {
            // The agent's SVID was renewed while the call was using a connection authenticated with the previous SVID.
            return call(address).await;
        }
        answer
    }

    fn observe(
        &self,
        server: &Address,
        server_observation: ServerObservation,
        asked_first: Option<&Address>,
    ) {
        match server_observation {
            ServerObservation::HedgedRequestSent => {
                tracing::debug!(%server, "sending a hedged request: another server has not responded");
                self.metrics.hedged_calls.inc();
            }
            ServerObservation::Answered(took) => {
                self.with(|known| known.response_times.record(took));
                // A call that started before the agent switched servers must not switch it back.
                if asked_first != Some(server) || self.current().as_ref() == Some(server) {
                    self.prefer(server);
                    self.request_move(server);
                }
            }
            ServerObservation::Failed => self.deprioritize(server),
            ServerObservation::SlowerThanOtherServer => {
                tracing::debug!(%server, "did not respond in time");
                self.deprioritize(server);
                self.close_unresponsive(server);
            }
        }
    }
}

/// Returns 50 to 100% of [`OUTAGE_RETRY_MAX`], so that agents that failed together do not retry together.
pub(crate) fn outage_retry_delay(jitter_seed: u64) -> Duration {
    Backoff::new(OUTAGE_RETRY_MAX, OUTAGE_RETRY_MAX).next_delay(jitter_seed)
}

fn channel_options() -> ChannelOptions {
    ChannelOptions {
        response_timeout: CALL_DEADLINE,
        keep_alive_interval: KEEP_ALIVE_INTERVAL,
        keep_alive_timeout: KEEP_ALIVE_TIMEOUT,
        ..ChannelOptions::default()
    }
}

/// The agent service on a connection.
#[must_use]
pub fn agent_client<T>(channel: T) -> AgentClient<T> {
    AgentClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

fn classify_failure(server: &Address, status: &Status) -> CallFailure {
    let reason = || describe_with_causes(status);
    if is_server_failure(status) {
        tracing::debug!(%server, reason = reason(), "trying the next server");
        if is_unknown_authority(status) {
            CallFailure::UnverifiedServer
        } else {
            CallFailure::ServerUnavailable
        }
    } else if agent_denial(status).is_some() {
        tracing::warn!(%server, reason = reason(), "denied; trying the next server");
        CallFailure::NeedsConfirmation
    } else {
        CallFailure::RequestRejected
    }
}

/// Whether this failure is specific to one server, rather than caused by the request.
#[must_use]
pub fn is_server_failure(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Cancelled
    )
}

fn is_about_identity(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::PermissionDenied | Code::Unauthenticated
    )
}

#[cfg(test)]
mod fleet_tests;
#[cfg(test)]
mod tests;
