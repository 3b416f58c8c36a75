//! Client for all servers of the cluster, with failover.
//!
//! Responsible for: connections to servers, and calls on whichever of them answers. Always holds: a
//! call goes to the server first that answered last, and its rules are those of `hedged_call`; a denial
//! counts when most servers agree, or when no other server serves the agent; there is a new
//! connection after the agent's SVID has changed, and to a server that did not answer. Not here:
//! the push stream (`sync`), whom to trust (`server_tls`).

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_proto::mintmark::agent::v1::agent_client::AgentClient;
use mintmark_runtime::{
    Host,
    grpc::{ChannelOptions, DialTarget, create_channel},
    network::{Address, Network},
    tls::ClientConfigSource,
};
use tonic::{Code, Status, transport::Channel};

pub use self::hedged_call::CallFailure;
use self::{
    hedge_delay::ResponseTimes,
    hedged_call::{CALL_DEADLINE, ServerObservation, call_with_hedging},
    order::ServerOrder,
};
use crate::{
    grpc_status::{agent_denial, describe_with_causes, is_unknown_authority},
    metrics::Metrics,
};

mod hedge_delay;
mod hedged_call;
mod order;

/// The largest answer: an update with every entry of a large agent.
pub const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// How often a server is probed while calls or the stream of updates are open, and how long it may
/// take to answer: after twice that a connection that was cut is noticed.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// What is known of servers.
#[derive(Debug, Default)]
struct KnownServers {
    order: ServerOrder,
    response_times: ResponseTimes,
    channels: BTreeMap<Address, Channel>,
    /// Rises whenever all connections are made again.
    connections: u64,
}

/// The servers. A clone is another handle of the same.
#[derive(Clone)]
pub struct ServerClient {
    network: Arc<dyn Network>,
    entropy: Arc<dyn Entropy>,
    tls: ClientConfigSource,
    known: Arc<Mutex<KnownServers>>,
    metrics: Arc<Metrics>,
}

impl std::fmt::Debug for ServerClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Servers")
            .field("addresses", &self.addresses_in_order())
            .finish_non_exhaustive()
    }
}

impl ServerClient {
    /// Servers at these addresses, reached with this TLS configuration. The first is drawn, so that
    /// agents spread over servers.
    #[must_use]
    pub fn new(
        host: &Host,
        tls: ClientConfigSource,
        configured: Vec<Address>,
        metrics: Arc<Metrics>,
    ) -> Self {
        let order = ServerOrder::new(configured, draw_u64(host.entropy.as_ref()));
        let known = KnownServers {
            order,
            ..KnownServers::default()
        };
        Self {
            network: Arc::clone(&host.network),
            entropy: Arc::clone(&host.entropy),
            tls,
            known: Arc::new(Mutex::new(known)),
            metrics,
        }
    }

    fn with<R>(&self, look: impl FnOnce(&mut KnownServers) -> R) -> R {
        look(&mut self.known.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Changes the order, and counts when another server has become the first.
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

    /// Every server, the one that is asked first in front.
    #[must_use]
    pub fn addresses_in_order(&self) -> Vec<Address> {
        self.with(|known| known.order.all().to_vec())
    }

    /// The server that is asked first.
    #[must_use]
    pub fn current(&self) -> Option<Address> {
        self.with(|known| known.order.all().first().cloned())
    }

    /// Asks this server first from now on.
    pub fn prefer(&self, address: &Address) {
        self.reorder(|order| order.prefer(address));
    }

    /// Asks this server last from now on.
    pub fn deprioritize(&self, address: &Address) {
        self.reorder(|order| order.deprioritize(address));
    }

    /// Takes the addresses from a changed configuration.
    pub fn set_configured_addresses(&self, configured: Vec<Address>) {
        self.reorder(|order| order.set_configured(configured));
    }

    /// Learns addresses from a server. What is not an address is left out.
    pub fn add_learned_addresses(&self, servers: &[String]) {
        let learned = servers.iter().filter_map(|text| text.parse().ok());
        self.with(|known| known.order.set_learned(learned.collect()));
    }

    /// Makes all further calls on new connections: the agent's SVID changed.
    pub fn reconnect(&self) {
        self.with(|known| {
            known.channels.clear();
            known.connections = known.connections.saturating_add(1);
        });
    }

    /// The connection to a server.
    #[must_use]
    pub fn channel(&self, address: &Address) -> Channel {
        self.with(|known| {
            let make = || {
                let target = DialTarget::Tcp {
                    address: address.clone(),
                    tls: Some(Arc::clone(&self.tls)),
                };
                let options = ChannelOptions {
                    response_timeout: CALL_DEADLINE,
                    keep_alive_interval: KEEP_ALIVE_INTERVAL,
                    keep_alive_timeout: KEEP_ALIVE_INTERVAL,
                    ..ChannelOptions::default()
                };
                create_channel(Arc::clone(&self.network), target, options)
            };
            known
                .channels
                .entry(address.clone())
                .or_insert_with(make)
                .clone()
        })
    }

    /// Our own service on a server.
    #[must_use]
    pub fn agent_client(&self, address: &Address) -> AgentClient<Channel> {
        AgentClient::new(self.channel(address)).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Makes a call on whichever server answers. It may be made on several: what it asks for must be
    /// such that a repetition does no harm.
    ///
    /// # Errors
    /// The first answer that another server would give too, else the last failure.
    pub async fn call<T, F>(&self, call: impl Fn(Address) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let ask = |address| self.once_more_if_renewed(&call, address);
        self.call_any(ask, classify_failure).await
    }

    /// The same with other errors, of which `judge` says what they tell.
    ///
    /// # Errors
    /// As [`ServerClient::call`].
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
        let waits = patience.delays(Arc::clone(&self.entropy));
        let observe = |server: &Address, seen| self.observe(server, seen);
        call_with_hedging(
            self.addresses_in_order(),
            waits,
            send_request,
            classify_failure,
            observe,
        )
        .await
    }

    async fn once_more_if_renewed<T, F>(
        &self,
        call: impl Fn(Address) -> F,
        address: Address,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let connections = || self.with(|known| known.connections);
        let before = connections();
        let answer = call(address.clone()).await;
        if answer.as_ref().is_err_and(is_about_identity) && connections() != before {
            // The agent's SVID was renewed while the call was on a connection of the last.
            return call(address).await;
        }
        answer
    }

    fn observe(&self, server: &Address, server_observation: ServerObservation) {
        match server_observation {
            ServerObservation::HedgedRequestSent => {
                tracing::debug!(%server, "asking it too: another is silent");
                self.metrics.hedged_calls.inc();
            }
            ServerObservation::Answered(took) => {
                self.with(|known| known.response_times.record(took));
                self.prefer(server);
            }
            ServerObservation::Failed => self.deprioritize(server),
            ServerObservation::SlowerThanOtherServer => {
                tracing::debug!(%server, "did not answer in time");
                self.deprioritize(server);
                // Nobody waits for what became of its connection.
                self.with(|known| known.channels.remove(server));
            }
        }
    }
}

/// What a failed call tells.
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
        tracing::warn!(%server, reason = reason(), "denied: asking the next server");
        CallFailure::NeedsConfirmation
    } else {
        CallFailure::RequestRejected
    }
}

/// Whether this failure is of one server rather than of the request.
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
mod tests;
