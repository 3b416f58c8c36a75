//! Searches for a healthy server while the agent's own server is stale or silent.
//!
//! The current stream stays open during a search, so a false alarm never disconnects the agent. A healthy server
//! refuses the stream of an agent that has missed its ban or the revocation of its authority, so refusals are
//! evaluated too.
//!
//! All agents of a server search at once, often because of overload, so the rounds of a search share their connections.

use std::{collections::BTreeMap, pin::Pin, task::Poll, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use mintmark_identity::entropy::draw_u64;
use mintmark_proto::mintmark::agent::v1::server_message::Body;
use mintmark_proto::statement::StatementError;
use mintmark_runtime::{
    backoff::Backoff, error_text, network::Address, sleep::sleep_until_or_forever,
};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use super::{OpenStream, UpdateStream, heartbeats::Heartbeats};
use crate::{
    cache::state::AgentDenial,
    grpc_status::{agent_denial, is_svid_rejected, may_disagree_on_authorities, overload_delay},
    server_client::{Connection, OUTAGE_RETRY_MAX},
};

/// A search starts after 50 to 100% of this delay, so that a server's agents do not all connect elsewhere at once.
const START_DELAY: Duration = Duration::from_millis(500);
/// Delay between the probes of one round. They overlap, so that an unreachable server does not hide a healthy one.
const PROBE_STAGGER: Duration = Duration::from_millis(200);
/// How long to wait for another server to confirm that it is not stale, in addition to the round trips.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of round trips allowed for connecting, opening a stream and one retransmission.
const PROBE_ROUND_TRIPS: u32 = 8;
/// How long the remaining servers have to contradict a refusal.
const CONTRADICTION_TIMEOUT: Duration = Duration::from_millis(300);
/// The same, while only one of several servers has refused. It allows for connecting at a round-trip time of 300 ms.
const SECOND_OPINION_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A first message of this size is an update, so its server is not stale. Waiting for the rest could outlast the probe,
/// and would download it from several servers.
const LARGE_MESSAGE_BYTES: usize = 8 << 10;

/// A stream to a better server, or the denial that the healthy servers reported instead.
pub(super) type SearchResult = Result<Box<OpenStream>, AgentDenial>;

type Search<T> = Pin<Box<dyn Future<Output = T> + Send>>;

enum ProbeOutcome {
    Healthy(Box<OpenStream>),
    Denied(AgentDenial),
    /// The agent and the server may not trust the same authorities.
    Unverified,
    /// The server's signed statement has replaced the agent's bundle.
    NewBundle,
    /// The server asked the agent not to retry before this time.
    Overloaded(Address, Instant),
    Unusable,
}

/// Tracks the health of the current stream, and tries to open a stream to a better server.
#[derive(Default)]
pub(super) struct ServerSearch {
    is_stale: bool,
    /// `None` if the server sends no heartbeats, as in release 0.4.
    heartbeats: Option<Heartbeats>,
    is_silent: bool,
    /// A search for any healthy server. It continues until it has a result.
    any: Option<Search<SearchResult>>,
    /// A single attempt to connect to a specific server.
    target: Option<(Address, Search<ProbeOutcome>)>,
}

impl ServerSearch {
    /// Records a message from the current server, and starts or stops the search accordingly.
    pub(super) fn observe(&mut self, body: Option<&Body>, stream: &UpdateStream, from: &Address) {
        let was_stale = self.is_stale;
        let was_silent = std::mem::take(&mut self.is_silent);
        match body {
            Some(Body::Stale(_)) => self.is_stale = true,
            Some(Body::Fresh(_)) => self.is_stale = false,
            Some(Body::Heartbeat(heartbeat)) => {
                let interval = Duration::from_millis(heartbeat.interval_ms.into());
                self.heartbeats
                    .get_or_insert_with(|| Heartbeats::new(interval));
            }
            Some(Body::Update(_)) | None => {}
        }
        if let Some(heartbeats) = &mut self.heartbeats {
            heartbeats.record_message();
        }
        if self.is_stale == was_stale && !was_silent {
            return;
        }
        let reachable = i64::from(!self.is_stale);
        stream.metrics.quorum_reachable.set(reachable);
        if self.is_stale {
            self.any = Some(Box::pin(stream.clone().seek(from.clone(), false)));
        } else {
            self.any = None;
            stream.rotation_waker.wake();
        }
    }

    /// Returns when the current server will have missed a heartbeat.
    pub(super) fn silent_at(&self) -> Option<Instant> {
        let heartbeats = self.heartbeats.as_ref().filter(|_| !self.is_silent);
        heartbeats.map(Heartbeats::silent_at)
    }

    /// Searches until the current server's next message, unless that message is already arriving.
    pub(super) fn begin_if_silent(&mut self, stream: &UpdateStream, session: &OpenStream) {
        let last_data_at = session.progress.borrow().last_data_at;
        let heartbeats = self.heartbeats.as_mut();
        self.is_silent = heartbeats.is_some_and(|all| all.confirm_silence(last_data_at));
        if !self.is_silent {
            return;
        }
        let from = session.connection.address.clone();
        tracing::info!(server = %from, "the server missed a heartbeat; looking for another server");
        stream.metrics.quorum_reachable.set(0);
        self.any = Some(Box::pin(stream.clone().seek(from, true)));
    }

    pub(super) fn begin_move(&mut self, stream: UpdateStream, target: Address) {
        if self.target.as_ref().is_none_or(|(to, _)| *to != target) {
            let connection = stream.servers.connection(&target);
            let search: Search<ProbeOutcome> =
                Box::pin(async move { stream.probe(connection).await });
            self.target = Some((target, search));
        }
    }

    /// Waits for a result. Cancel safe.
    pub(super) async fn next(&mut self) -> SearchResult {
        std::future::poll_fn(|context| {
            if let Some((_, search)) = &mut self.target
                && let Poll::Ready(found) = search.as_mut().poll(context)
            {
                self.target = None;
                if let ProbeOutcome::Healthy(session) = found {
                    return Poll::Ready(Ok(session));
                }
            }
            if let Some(search) = &mut self.any
                && let Poll::Ready(result) = search.as_mut().poll(context)
            {
                self.any = None;
                return Poll::Ready(result);
            }
            Poll::Pending
        })
        .await
    }
}

/// Returns true in the rounds that connect through a load balancer again: the first, second, fourth and every eighth.
const fn is_balancer_round(round: u32) -> bool {
    round.is_power_of_two() || round.is_multiple_of(8)
}

impl UpdateStream {
    /// Probes the servers in rounds, until one of them serves or denies the agent.
    async fn seek(self, from: Address, is_silent: bool) -> SearchResult {
        let mut backoff = Backoff::new(START_DELAY, OUTAGE_RETRY_MAX);
        let started_at = Instant::now();
        let mut round_at = started_at;
        let mut deferred = BTreeMap::<Address, Instant>::new();
        let mut second = self.servers.separate_connection(&from);
        loop {
            let draw = draw_u64(self.host.entropy.as_ref());
            sleep_until(round_at + backoff.next_delay(draw)).await;
            round_at = Instant::now();
            let mut servers = self.servers.addresses_in_order();
            servers.retain(|address| *address != from);
            // A new connection to the same address helps if only the old one is broken, or if a load balancer picks
            // another server. It costs a struggling server a handshake, so it is tried sparingly.
            let may_be_broken = is_silent && started_at.elapsed() >= PROBE_TIMEOUT;
            let may_be_balanced = self.servers.may_be_load_balancer(&from)
                && is_balancer_round(backoff.consecutive_failures());
            if may_be_broken || may_be_balanced {
                servers.push(from.clone());
            }
            // A connection is not opened until it is used.
            if may_be_balanced || !may_be_broken || !self.servers.has_accepted_recently(&from) {
                second = self.servers.separate_connection(&from);
            }
            servers.retain(|address| deferred.get(address).is_none_or(|until| *until <= round_at));
            match self.probe_all(servers, &second, &mut deferred).await {
                ProbeOutcome::Healthy(session) => return Ok(session),
                ProbeOutcome::Denied(denial) => return Err(denial),
                ProbeOutcome::NewBundle => backoff.reset(),
                ProbeOutcome::Unverified
                | ProbeOutcome::Overloaded(..)
                | ProbeOutcome::Unusable => {}
            }
        }
    }

    /// Returns the first healthy server. A refusal counts only if no server contradicts it. Adds overloaded servers to
    /// `deferred`. The current server is probed on the `second` connection.
    async fn probe_all(
        &self,
        servers: Vec<Address>,
        second: &Connection,
        deferred: &mut BTreeMap<Address, Instant>,
    ) -> ProbeOutcome {
        let from = &second.address;
        let has_second_opinion = servers.iter().filter(|one| *one != from).count() > 1;
        let mut probes = FuturesUnordered::new();
        let (mut delay, mut all_started_at) = (Duration::ZERO, Instant::now());
        for address in servers {
            all_started_at = Instant::now() + delay;
            probes.push(async move {
                sleep(delay).await;
                let connection = match address == *from {
                    true => second.clone(),
                    false => self.servers.connection(&address),
                };
                match self.probe(connection).await {
                    ProbeOutcome::Unverified => {
                        self.servers.deprioritize(from);
                        self.ask_for_bundle(address).await
                    }
                    outcome => outcome,
                }
            });
            delay += PROBE_STAGGER;
        }
        let (mut outcome, mut deadline) = (ProbeOutcome::Unusable, None::<Instant>);
        loop {
            let next = tokio::select! {
                biased;
                next = probes.next() => next,
                () = sleep_until_or_forever(deadline) => None,
            };
            match next {
                None => return outcome,
                Some(healthy @ ProbeOutcome::Healthy(_)) => return healthy,
                Some(denied @ ProbeOutcome::Denied(_)) => {
                    outcome = denied;
                    let asked_at = all_started_at.max(Instant::now());
                    deadline = Some(match deadline {
                        None if has_second_opinion => asked_at + SECOND_OPINION_TIMEOUT,
                        None => asked_at + CONTRADICTION_TIMEOUT,
                        Some(earlier) => earlier.min(asked_at + CONTRADICTION_TIMEOUT),
                    });
                }
                Some(ProbeOutcome::Overloaded(address, until)) => {
                    deferred.insert(address, until);
                }
                Some(ProbeOutcome::NewBundle) if deadline.is_none() => {
                    return ProbeOutcome::NewBundle;
                }
                Some(
                    ProbeOutcome::NewBundle | ProbeOutcome::Unverified | ProbeOutcome::Unusable,
                ) => {}
            }
        }
    }

    /// Asks in every round, since an authority can be revoked at any time. The other servers are not asked, so an address
    /// that belongs to another cluster costs them nothing.
    async fn ask_for_bundle(&self, server: Address) -> ProbeOutcome {
        let (limit, pinned) = (self.probe_timeout(&server), &self.pinned_trust_domain_key);
        let fetch = pinned.fetch_newer_bundle_from(server.clone(), limit, &self.trust, self.seen());
        let Err(error) = fetch.await else {
            return ProbeOutcome::NewBundle;
        };
        if let StatementError::NoAnswer(status) = &error
            && let Some(delay) = overload_delay(status)
        {
            return ProbeOutcome::Overloaded(server, Instant::now() + delay);
        }
        let error = error_text::describe_with_causes(&error);
        tracing::warn!(%server, error, "failed to get a usable statement");
        ProbeOutcome::Unverified
    }

    fn probe_timeout(&self, server: &Address) -> Duration {
        PROBE_TIMEOUT + self.servers.round_trip(server).unwrap_or_default() * PROBE_ROUND_TRIPS
    }

    async fn probe(&self, connection: Connection) -> ProbeOutcome {
        let (address, channel) = (connection.address.clone(), connection.channel.clone());
        let limit = self.probe_timeout(&address);
        let status = match timeout(limit, self.open_if_healthy(connection)).await {
            Ok(Ok(session)) => return ProbeOutcome::Healthy(session),
            Ok(Err(status)) => status,
            Err(_) if self.servers.has_accepted_recently(&address) => {
                // Marks the connection as used, so that it lasts until the next round.
                drop(self.servers.connection(&address));
                return ProbeOutcome::Unusable;
            }
            Err(_) => {
                self.servers.close_unresponsive(&address);
                return ProbeOutcome::Unusable;
            }
        };
        let pinned = &self.pinned_trust_domain_key;
        if let Some(denial) = agent_denial(&status)
            && !pinned.is_behind(channel, self.seen()).await
        {
            ProbeOutcome::Denied(denial)
        } else if let Some(delay) = overload_delay(&status) {
            ProbeOutcome::Overloaded(address, Instant::now() + delay)
        } else if may_disagree_on_authorities(&status) || is_svid_rejected(&status) {
            ProbeOutcome::Unverified
        } else {
            ProbeOutcome::Unusable
        }
    }

    async fn open_if_healthy(&self, connection: Connection) -> Result<Box<OpenStream>, Status> {
        let mut session = self.open(connection).await?;
        let mut progress = session.progress.clone();
        let is_large = async move {
            let arrived = progress.wait_for(|so_far| so_far.bytes >= LARGE_MESSAGE_BYTES);
            arrived.await.is_ok()
        };
        // The session processes this message if the agent switches to it.
        session.first = tokio::select! {
            biased;
            first = session.incoming.message() => first?,
            true = is_large => return Ok(Box::new(session)),
        };
        match session.first.as_ref().and_then(|first| first.body.as_ref()) {
            Some(Body::Stale(_)) | None => Err(Status::unavailable("the server is out of date")),
            Some(_) => Ok(Box::new(session)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_balancer_is_retried_every_eighth_round_however_long_the_search() {
        let rounds = Vec::from_iter((1..10_000).filter(|round| is_balancer_round(*round)));
        let gaps = rounds.iter().zip(rounds.iter().skip(1));
        let longest = gaps.map(|(one, next)| next - one);
        assert_eq!(longest.max(), Some(8));
    }
}
