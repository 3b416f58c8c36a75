//! Maintains the update stream from one server: resumes at the agent's position, applies and acknowledges updates, and
//! fails over when the server is stale, lagging or unreachable.
//!
//! A position is acknowledged only after all denials up to that position have been persisted. Updates older than the
//! agent's state are rejected.

use std::{sync::Arc, time::Duration};

use mintmark_identity::{entropy::draw_u64, tls::SvidSource as _, trust_domain::TrustDomain};
use mintmark_proto::mintmark::agent::v1 as pb;
use mintmark_proto::statement::StatementError;
use mintmark_runtime::grpc::status::{describe_with_causes, is_unknown_authority};
use mintmark_runtime::{
    Host,
    backoff::{Backoff, random_fraction},
    network::Address,
    sleep::sleep_until_or_forever,
    task::periodic::LoopWaker,
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use self::{
    progress::{ObservedChannel, Progress},
    search::ServerSearch,
};
use crate::{
    agent_svid::refusal::{CurrentServerRefusal, RefusalReason},
    cache::{
        AgentCache,
        cache_file::SavedCachePosition,
        state::{AgentDenial, AgentState, NodeAliases, ServerPosition, ServerUpdate},
    },
    code,
    grpc_status::{
        SVID_SUPERSEDED_CODE, agent_denial, is_svid_rejected, is_svid_unverifiable,
        may_disagree_on_authorities, mintmark_error_code, overload_delay,
    },
    metrics::Metrics,
    node_report::{NodeReporter, SentReport},
    pinning::{BundleRecheck, PinnedTrustDomainKey},
    server_client::{CallFailure, Connection, OUTAGE_RETRY_MAX, ServerClient, agent_client},
    server_tls::OwnSvid,
    trust::ServerTrust,
    verify,
};

pub mod convert;
mod heartbeats;
mod mass_reconnect;
mod progress;
mod search;

/// Capacity of the outgoing queue. Each acknowledgement supersedes the previous one.
const OUTGOING_QUEUE_LEN: usize = 4;
/// Timeout for the start of the server's response.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The initial backoff between attempts to open a stream.
const RECONNECT_DELAY_FIRST: Duration = Duration::from_millis(100);
/// Jitter window for the first reconnection attempt after a server fails. It is short because agents receive no denials
/// while disconnected. A server that cannot keep up uses retry hints to stagger them further.
const RECONNECT_SPREAD: Duration = Duration::from_secs(1);
/// How long to wait for the new SVID after a server has superseded the current one, which it would only refuse again.
const NEW_SVID_WAIT: Duration = Duration::from_secs(1);
/// Number of attempts on an overloaded server before failing over, which costs a handshake.
const OVERLOADED_ATTEMPTS_MAX: u32 = 3;
/// Minimum delay after a failed resync, since a full update is expensive and classifying entries is not urgent.
const RESYNC_INTERVAL_MIN: Duration = Duration::from_secs(600);
/// A stream that lasted at least this long is not counted as a server failure when it closes, because servers enforce a
/// maximum connection age.
const STABLE_STREAM_AGE: Duration = Duration::from_secs(60);

/// The task that maintains the update stream.
#[derive(Clone, Debug)]
pub struct UpdateStream {
    pub host: Host,
    pub trust_domain: TrustDomain,
    /// State that updates are applied to.
    pub cache: AgentCache,
    pub servers: ServerClient,
    pub own_svid: OwnSvid,
    /// Incremented each time the agent gets a new SVID. 0 while it has no valid SVID.
    pub svid_version: watch::Receiver<u64>,
    /// The position up to which the cache is persisted.
    pub saved_cache_position: watch::Receiver<Option<SavedCachePosition>>,
    /// Sequence number of the most recently persisted trust bundle.
    pub saved_bundle_sequence: watch::Receiver<u64>,
    /// Publishes the version of an SVID that servers reject as superseded.
    pub superseded_svid_version: watch::Sender<u64>,
    /// The authorities used to verify servers.
    pub trust: ServerTrust,
    /// Used to fetch a new bundle when the current bundle cannot verify any server.
    pub pinned_trust_domain_key: PinnedTrustDomainKey,
    /// The last epoch for which the agent sent its saved statement to the servers.
    pub last_statement_sent_epoch: u64,
    /// Time of the last full resync to classify the entries.
    pub last_resync_at: Option<Instant>,
    /// The reason why servers are rejecting the agent. Cleared as soon as any server accepts it.
    pub server_refusal: CurrentServerRefusal,
    /// Woken when a server was reached.
    pub rotation_waker: LoopWaker,
    /// Whether a stream is open.
    pub connected: Arc<watch::Sender<bool>>,
    pub node_reporter: NodeReporter,
    pub metrics: Arc<Metrics>,
}

/// An open stream.
struct OpenStream {
    connection: Connection,
    /// The position that the server was asked to resume from.
    resumed_from: Option<ServerPosition>,
    outgoing: mpsc::Sender<pb::AgentMessage>,
    incoming: Streaming<pb::ServerMessage>,
    progress: watch::Receiver<Progress>,
    /// A message that was already read while probing the server.
    first: Option<pb::ServerMessage>,
}

enum SessionEnd {
    /// The agent has a new SVID, so reconnect to the same server.
    NewIdentity,
    /// Open another stream at once.
    Reopen,
    /// Request a full update, which is the only way to learn which entries are shared.
    Resync(Box<Connection>),
    /// Another server is fresher or nearer.
    Switch(Box<OpenStream>),
    /// The servers were restored and have started this epoch. They must first recover their lost authorities, or the
    /// agent would drop every SVID signed by those authorities.
    Restored(u64),
    Failed(Status),
    /// The agent is banned or evicted.
    Denied,
    Stopped,
}

fn tell_silence(status: &Status) {
    let status = describe_with_causes(status);
    tracing::warn!(
        code = %code::NO_SERVER, status,
        "no server is reachable; serving cached SVIDs to workloads. Check that the servers are running \
         (`mintmark cluster status` on a server)"
    );
}

/// Warns once when another node joins with one of this node's aliases.
fn tell_namesakes(before: &NodeAliases, now: &NodeAliases) {
    if now.conflicting_agents.is_empty() || now.conflicting_agents == before.conflicting_agents {
        return;
    }
    tracing::warn!(
        names = now.names.join(" "),
        agents = now.conflicting_agents.join(" "),
        "another node joined with the same name, so both serve the entries with that parent: see `mintmark help \
         MM-1361`"
    );
}

impl UpdateStream {
    /// Runs until the cancellation token fires, or until the agent is denied and does not re-attest.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut backoff = Backoff::new(RECONNECT_DELAY_FIRST, OUTAGE_RETRY_MAX);
        let mut next: Option<Box<OpenStream>> = None;
        let mut doubt = BundleRecheck::default();
        let mut suspected = false;
        // A new agent's first stream also follows a response from its server, possibly in a crowd.
        let mut is_after_renewal =
            self.own_svid.svid().is_none() && self.cache.current().position.is_none();
        loop {
            let session = match next.take() {
                Some(session) => Ok(*session),
                None => match self.open_any(is_after_renewal, &backoff, &stop).await {
                    Some(opened) => opened,
                    None => return,
                },
            };
            let was_open = session.is_ok();
            let end = match session {
                Ok(session) => {
                    doubt.clear();
                    suspected = false;
                    self.run_session(session, &mut backoff, &stop).await
                }
                Err(status) => SessionEnd::Failed(status),
            };
            is_after_renewal = matches!(end, SessionEnd::NewIdentity);
            match self.or_denied(end).await {
                SessionEnd::Stopped => return,
                SessionEnd::Denied => {
                    if !self.is_another(&stop).await {
                        return;
                    }
                }
                // The server is healthy, so reconnect without a delay.
                SessionEnd::NewIdentity | SessionEnd::Reopen => {}
                SessionEnd::Resync(connection) => next = self.resync(*connection, &stop).await,
                SessionEnd::Switch(session) => next = Some(session),
                SessionEnd::Restored(epoch) => self.show_past(epoch).await,
                SessionEnd::Failed(status)
                    if status.code() == Code::FailedPrecondition
                        && self.reset_if_cluster_replaced().await => {}
                SessionEnd::Failed(status) if overload_delay(&status).is_some() => {
                    let hint = overload_delay(&status).unwrap_or_default();
                    self.wait_for_capacity(hint, &mut backoff, &stop).await;
                }
                SessionEnd::Failed(status) => {
                    let delay = self.retry_delay(&mut backoff, was_open);
                    // One or two failures are normal during a server restart.
                    if backoff.consecutive_failures() == 3 {
                        tell_silence(&status);
                    }
                    // An open stream is past its handshake, so a reset only means that its server has failed.
                    let is_doubtful = match was_open {
                        true => is_svid_unverifiable(&status),
                        false => may_disagree_on_authorities(&status),
                    };
                    doubt.record_failure(is_doubtful, backoff.consecutive_failures(), delay);
                    // Servers reject an agent whose authority was revoked while it was disconnected.
                    let suspects =
                        !was_open && !self.cache.current().tainted_authorities.is_empty();
                    let asks = doubt.is_due() || suspects && !suspected;
                    suspected |= suspects;
                    let mut svid_version = self.svid_version.clone();
                    tokio::select! {
                        () = self.pause(delay, asks, &status) => {}
                        changed = svid_version.changed() => {
                            if changed.is_err() {
                                return;
                            }
                            // The failures may have been caused by the previous SVID.
                            backoff.reset();
                        }
                        () = stop.cancelled() => return,
                    }
                }
            }
        }
    }

    async fn run_session(
        &mut self,
        session: OpenStream,
        backoff: &mut Backoff,
        stop: &CancellationToken,
    ) -> SessionEnd {
        let (address, opened_at) = (session.connection.address.clone(), Instant::now());
        self.servers.set_stream(Some(&session.connection));
        self.set_connected(true);
        tracing::info!(server = %address, "receiving updates");
        let heard = self.cache.current().last_update_at;
        let end = self.listen(session, stop).await;
        self.servers.set_stream(None);
        self.set_connected(false);
        // Keep backing off from a server that accepts the stream but sends no update.
        if self.cache.current().last_update_at != heard {
            backoff.reset();
        }
        if let SessionEnd::Failed(status) = &end {
            let is_overloaded = overload_delay(status).is_some();
            let status = describe_with_causes(status);
            tracing::warn!(server = %address, status, "the update stream ended");
            if opened_at.elapsed() < STABLE_STREAM_AGE && !is_overloaded {
                // Deprioritize the failed server so that the next attempt does not start with it.
                self.servers.deprioritize(&address);
            }
        }
        end
    }

    /// Waits for the delay in an overloaded server's retry hint, keeping the connection open for the next attempt.
    async fn wait_for_capacity(
        &self,
        hint: Duration,
        backoff: &mut Backoff,
        stop: &CancellationToken,
    ) {
        let delay = self.retry_delay(backoff, false).max(hint);
        if backoff
            .consecutive_failures()
            .is_multiple_of(OVERLOADED_ATTEMPTS_MAX)
            && let Some(server) = self.servers.current()
        {
            self.servers.deprioritize(&server);
        }
        stop.run_until_cancelled(tokio::time::sleep(delay)).await;
    }

    fn retry_delay(&self, backoff: &mut Backoff, was_open: bool) -> Duration {
        let draw = draw_u64(self.host.entropy.as_ref());
        let is_first = was_open && backoff.consecutive_failures() == 0;
        let spread = match is_first {
            true => RECONNECT_SPREAD,
            false if self.is_in_large_fleet() => OUTAGE_RETRY_MAX,
            false => Duration::ZERO,
        };
        backoff.next_delay(draw).max(random_fraction(spread, draw))
    }

    /// Requests a full update. The server has already seen this agent's position on the previous stream.
    async fn resync(
        &mut self,
        connection: Connection,
        stop: &CancellationToken,
    ) -> Option<Box<OpenStream>> {
        tracing::info!("requesting all entries again to determine which are shared");
        self.last_resync_at = Some(Instant::now());
        let opening = self.open_from(connection, None);
        let opened = stop.run_until_cancelled(opening).await?;
        opened.ok().map(Box::new)
    }

    /// Converts a rejected stream into a denial if the agent is banned or evicted, unless the server's state is older
    /// than the agent's.
    async fn or_denied(&self, end: SessionEnd) -> SessionEnd {
        if let SessionEnd::Failed(status) = &end
            && let Some(denial) = agent_denial(status)
            && !self
                .pinned_trust_domain_key
                .is_server_behind(&self.servers, self.seen())
                .await
        {
            return self.deny(denial);
        }
        end
    }

    /// Waits for a new identity after a denial. Returns false if the agent stops.
    async fn is_another(&mut self, stop: &CancellationToken) -> bool {
        tokio::select! {
            changed = self.svid_version.changed() => changed.is_ok(),
            () = stop.cancelled() => false,
        }
    }

    /// Waits before the next attempt. If `asks` is set, fetches the bundle first and skips the delay if the bundle is
    /// new, since backoff is only meant for unavailable servers.
    async fn pause(&self, delay: Duration, asks: bool, failure: &Status) {
        let retry_at = Instant::now() + delay;
        if asks {
            let Err(error) = self.fetch_trust().await else {
                return;
            };
            // An outdated pin alone is no obstacle while the bundle still verifies the servers.
            if error.is_signed_by_other_key() && is_unknown_authority(failure) {
                self.report_key_mismatch();
            }
        }
        tokio::time::sleep_until(retry_at).await;
    }

    /// Reports the remedy now. The renewal of the agent's SVID would find the same problem, but much later.
    fn report_key_mismatch(&self) {
        let Some(own) = self.own_svid.svid() else {
            return;
        };
        if self.server_refusal.get().is_none() {
            let reason =
                RefusalReason::trust_domain_key_mismatch(&self.cache.current(), own.spiffe_id());
            tracing::warn!(%reason, "cannot authenticate the servers");
            self.server_refusal.set(Some(reason));
        }
    }

    async fn fetch_trust(&self) -> Result<(), StatementError> {
        let told = self
            .pinned_trust_domain_key
            .fetch_newer_bundle(&self.servers, &self.trust, self.seen())
            .await;
        if let Err(error) = &told {
            tracing::debug!(%error, "failed to fetch a statement about the bundle");
        }
        told
    }

    /// Sends the previous epoch's last statement to restored servers, so that they can recover lost authorities.
    async fn show_past(&mut self, epoch: u64) {
        self.last_statement_sent_epoch = epoch;
        self.fetch_trust().await.ok();
    }

    /// Resets the agent if its cluster has been replaced, since the new servers would otherwise always appear to be
    /// behind. Returns true if the agent was reset.
    async fn reset_if_cluster_replaced(&self) -> bool {
        let Some(known) = self.cache.current().cluster_authorities.clone() else {
            return false;
        };
        let pinned = &self.pinned_trust_domain_key;
        if !pinned
            .reset_if_cluster_replaced(&self.servers, &known)
            .await
        {
            return false;
        }
        tracing::warn!(
            "the servers belong to a new cluster; discarding the state of the previous cluster"
        );
        self.cache.update(AgentState::forget_cluster);
        true
    }

    /// Returns the epoch and sequence number of the last bundle received from the servers.
    fn seen(&self) -> (u64, u64) {
        self.cache.current().bundle_epoch_and_sequence()
    }

    fn set_connected(&self, connected: bool) {
        self.metrics.connected.set(i64::from(connected));
        self.metrics.quorum_reachable.set(i64::from(connected));
        self.connected.send_replace(connected);
        if connected {
            self.server_refusal.set(None);
            self.rotation_waker.wake();
        }
    }

    /// Waits for an identity, then opens a stream to the first server that accepts it. Returns `None` if the agent
    /// stops.
    async fn open_any(
        &mut self,
        is_after_renewal: bool,
        backoff: &Backoff,
        stop: &CancellationToken,
    ) -> Option<Result<OpenStream, Status>> {
        tokio::select! {
            known = self.svid_version.wait_for(|svid_version| *svid_version != 0) => {
                known.ok()?;
            }
            () = stop.cancelled() => return None,
        }
        let svid_version = *self.svid_version.borrow_and_update();
        let this = &*self;
        // The server has just responded to the renewal, so if it is slow now, it is probably busy with other agents'
        // handshakes.
        let renewed = this.own_svid.svid().filter(|_| is_after_renewal);
        let remaining = renewed.map(|svid| svid.validity().remaining(this.host.clock.now()));
        // The first failure is that of the stream, and the second that of all servers.
        let servers = match backoff.consecutive_failures() > 1 && this.is_in_large_fleet() {
            true => this.servers.for_enrolment(),
            false => this.servers.for_renewal(remaining.unwrap_or_default()),
        };
        let started = Instant::now();
        let opening = servers.call_any(|server| this.open(this.servers.connection(&server)), judge);
        let opened = tokio::select! {
            opened = opening => opened,
            () = stop.cancelled() => return None,
        };
        if let Err(status) = &opened {
            stop.run_until_cancelled(this.wait_if_congested(status, started.elapsed()))
                .await?;
        }
        if let Err(status) = &opened
            && is_svid_rejected(status)
        {
            // Notify once per version, so that the replacement's backoff applies.
            self.superseded_svid_version
                .send_if_modified(|told| std::mem::replace(told, svid_version) != svid_version);
        }
        Some(opened)
    }

    async fn open(&self, connection: Connection) -> Result<OpenStream, Status> {
        let seen = {
            let state = self.cache.current();
            state.position.map(|at| (at, state.history_fingerprint))
        };
        self.open_from(connection, seen).await
    }

    /// `seen` is the position to resume from, with its history fingerprint.
    async fn open_from(
        &self,
        connection: Connection,
        seen: Option<(ServerPosition, u64)>,
    ) -> Result<OpenStream, Status> {
        let (seen, history_fingerprint) = seen.unzip();
        let (outgoing, messages) = mpsc::channel(OUTGOING_QUEUE_LEN);
        let begin = pb::agent_message::Begin {
            resume_from: seen.map(to_wire),
            history_fingerprint: history_fingerprint.unwrap_or(0),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            configured_pin: self
                .pinned_trust_domain_key
                .pins
                .configured_pin()
                .map(Vec::from)
                .unwrap_or_default(),
            revoked_keys: Some(self.pinned_trust_domain_key.pins.revoked_keys()),
            log_vkey: seen
                .and_then(|seen| self.pinned_trust_domain_key.log_vkey_for_epoch(seen.epoch))
                .unwrap_or_default(),
            host: self.host.machine_name().unwrap_or_default(),
            wants_heartbeats: true,
        };
        let begin = pb::AgentMessage {
            body: Some(pb::agent_message::Body::Begin(begin)),
        };
        outgoing
            .send(begin)
            .await
            .map_err(|_| Status::internal("the channel is closed"))?;
        let (channel, progress) = ObservedChannel::new(connection.channel.clone());
        let mut client = agent_client(channel);
        let opening = client.sync(ReceiverStream::new(messages));
        let incoming = tokio::time::timeout(OPEN_TIMEOUT, opening)
            .await
            .map_err(|_| Status::deadline_exceeded("the server did not respond in time"))??
            .into_inner();
        Ok(OpenStream {
            connection,
            resumed_from: seen,
            outgoing,
            incoming,
            progress,
            first: None,
        })
    }

    async fn listen(&mut self, mut session: OpenStream, stop: &CancellationToken) -> SessionEnd {
        let mut acknowledged: Option<SavedCachePosition> = None;
        let mut seeking = ServerSearch::default();
        let mut reported = SentReport::default();
        if let Some(first) = session.first.take()
            && let Some(end) = self.take(first, &session, &mut seeking)
        {
            return end;
        }
        // This server has received no acknowledgement yet, so repeat the last one.
        self.saved_cache_position.mark_changed();
        loop {
            let silent_at = seeking.silent_at();
            tokio::select! {
                message = session.incoming.message() => {
                    let end = match message {
                        Ok(Some(message)) => {
                            self.node_reporter.answer_heartbeat(&message, &mut reported, &session.outgoing);
                            self.take(message, &session, &mut seeking)
                        }
                        Ok(None) => Some(SessionEnd::Failed(Status::unavailable("the server closed the stream"))),
                        // The server closes the stream that uses the previous SVID as soon as it sees the new SVID.
                        Err(_) if self.svid_version.has_changed().unwrap_or(false) => {
                            Some(SessionEnd::NewIdentity)
                        }
                        // The same happens on re-attestation, just before the new SVID arrives.
                        Err(status) if mintmark_error_code(&status).as_deref() == Some(SVID_SUPERSEDED_CODE) => {
                            let _ = tokio::time::timeout(NEW_SVID_WAIT, self.svid_version.changed()).await;
                            Some(SessionEnd::NewIdentity)
                        }
                        Err(status) => Some(SessionEnd::Failed(status)),
                    };
                    if let Some(end) = end {
                        return end;
                    }
                }
                saved_cache_position = self.saved_cache_position.changed() => {
                    if saved_cache_position.is_err() {
                        return SessionEnd::Stopped;
                    }
                    self.acknowledge(&session, &mut acknowledged);
                }
                saved_bundle_sequence = self.saved_bundle_sequence.changed() => {
                    if saved_bundle_sequence.is_err() {
                        return SessionEnd::Stopped;
                    }
                    self.acknowledge(&session, &mut acknowledged);
                }
                target = self.servers.next_move() => seeking.begin_move(self.clone(), target),
                () = sleep_until_or_forever(silent_at) => seeking.begin_if_silent(self, &session),
                found = seeking.next() => return match found {
                    Ok(session) => self.switch_to(session),
                    Err(denial) => self.deny(denial),
                },
                changed = self.svid_version.changed() => {
                    return if changed.is_err() { SessionEnd::Stopped } else { SessionEnd::NewIdentity };
                }
                () = stop.cancelled() => return SessionEnd::Stopped,
            }
        }
    }

    fn switch_to(&self, session: Box<OpenStream>) -> SessionEnd {
        let server = &session.connection.address;
        tracing::info!(%server, "switching to another server");
        self.servers.prefer(server);
        // The new stream's first update is relative to the agent's position at the time the stream was opened.
        if session.resumed_from == self.cache.current().position {
            SessionEnd::Switch(session)
        } else {
            SessionEnd::Reopen
        }
    }

    /// Acknowledges the persisted position if it has changed, capping the bundle sequence at the saved bundle's
    /// sequence. A full channel only means that the server is slow, and the next acknowledgement supersedes this one.
    fn acknowledge(&mut self, session: &OpenStream, acknowledged: &mut Option<SavedCachePosition>) {
        let saved_bundle_sequence = *self.saved_bundle_sequence.borrow_and_update();
        let saved_cache_position =
            self.saved_cache_position
                .borrow_and_update()
                .map(|saved_cache_position| SavedCachePosition {
                    bundle_sequence: saved_cache_position
                        .bundle_sequence
                        .min(saved_bundle_sequence),
                    ..saved_cache_position
                });
        // The saved position may still belong to the previous cluster.
        let position = self.cache.current().position;
        let saved_cache_position = saved_cache_position
            .filter(|saved_cache_position| Some(saved_cache_position.position) <= position);
        let Some(now) = saved_cache_position
            .filter(|saved_cache_position| Some(*saved_cache_position) != *acknowledged)
        else {
            return;
        };
        let acknowledge = pb::agent_message::Acknowledge {
            position: Some(to_wire(now.position)),
            bundle_sequence: now.bundle_sequence,
            holds_nothing_tainted: now.is_free_of_tainted_svids && !self.is_own_tainted(),
            svid_count: u32::try_from(self.cache.current().svids.len()).unwrap_or(u32::MAX),
        };
        let message = pb::AgentMessage {
            body: Some(pb::agent_message::Body::Acknowledge(acknowledge)),
        };
        if session.outgoing.try_send(message).is_ok() {
            *acknowledged = saved_cache_position;
        } else {
            self.saved_cache_position.mark_changed();
        }
    }

    /// Returns true if the agent's own SVID was signed by a tainted authority. Replacing the SVID opens a new stream.
    fn is_own_tainted(&self) -> bool {
        let state = self.cache.current();
        let Some(own_svid) = self
            .own_svid
            .svid()
            .filter(|_| !state.tainted_authorities.is_empty())
        else {
            return false;
        };
        let chain: Vec<Vec<u8>> = own_svid.chain().iter().map(|one| one.to_vec()).collect();
        let now = self.host.clock.now();
        let authority =
            verify::own_svid_authority_id(&chain, &self.trust.current_authorities(), now);
        authority.is_none_or(|id| state.tainted_authorities.contains_key(&id))
    }

    /// Processes a message. If the message ends the session, returns the reason.
    fn take(
        &self,
        message: pb::ServerMessage,
        session: &OpenStream,
        seeking: &mut ServerSearch,
    ) -> Option<SessionEnd> {
        let address = &session.connection.address;
        seeking.observe(message.body.as_ref(), self, address);
        match message.body {
            Some(pb::server_message::Body::Update(update)) => {
                let is_recent = |at: Instant| at.elapsed() < RESYNC_INTERVAL_MIN;
                let can_classify = update.marks_shared_entries
                    && session.resumed_from.is_some()
                    && !self.last_resync_at.is_some_and(is_recent);
                self.update(update).or_else(|| {
                    let is_needed = can_classify && self.cache.current().has_unclassified_entries;
                    is_needed.then(|| SessionEnd::Resync(Box::new(session.connection.clone())))
                })
            }
            Some(pb::server_message::Body::Stale(stale)) => {
                tracing::warn!(server = %address, seconds = stale.seconds, "the server is out of date");
                None
            }
            // The body is empty for unknown messages from newer servers.
            Some(pb::server_message::Body::Fresh(_) | pb::server_message::Body::Heartbeat(_))
            | None => None,
        }
    }

    fn deny(&self, denial: AgentDenial) -> SessionEnd {
        tracing::error!(
            ?denial,
            "the trust domain has denied this agent; dropping all SVIDs"
        );
        self.cache.update(|state| state.deny(denial));
        SessionEnd::Denied
    }

    fn update(&self, mut update: pb::Update) -> Option<SessionEnd> {
        let denial = match (update.banned, update.evicted) {
            (true, _) => Some(AgentDenial::Banned),
            (false, true) => Some(AgentDenial::Evicted),
            (false, false) => None,
        };
        if let Some(denial) = denial {
            let at = update.position.as_ref().map(from_wire);
            // The ban may have been lifted since then. A server restored from old data must not cause an agent to lose
            // its identity.
            if at.is_some_and(|at| self.cache.current().position > Some(at)) {
                let behind = "denied by a server with older state than this agent";
                return Some(SessionEnd::Failed(Status::unavailable(behind)));
            }
            return Some(self.deny(denial));
        }
        if let Some(epoch) = self.begins_epoch(&update) {
            return Some(SessionEnd::Restored(epoch));
        }
        let now = self.host.clock.now();
        let before = self.cache.current();
        let revocations = std::mem::take(&mut update.key_revocations);
        let pins = &self.pinned_trust_domain_key.pins;
        let applied = convert::parse_update(update, &self.trust_domain)
            .map_err(|error| Status::data_loss(error.to_string()))
            .and_then(|update| {
                self.check_bundle(&update)?;
                self.cache.try_update(|state| {
                    state
                        .apply(update, now)
                        .map_err(|error| Status::failed_precondition(error.to_string()))?;
                    pins.follow_update(&before, state, &revocations, now)
                        .map_err(|error| Status::unavailable(error.to_string()))
                })
            });
        match applied {
            Ok(()) => {
                self.metrics.last_update.set(now.unix_secs());
                let state = self.cache.current();
                self.servers.add_learned_addresses(&state.defaults.servers);
                tell_namesakes(&before.node, &state.node);
                None
            }
            Err(status) => {
                self.metrics.updates_refused.inc();
                tracing::error!(code = %code::SERVER_MISBEHAVED, %status, "update refused");
                Some(SessionEnd::Failed(status))
            }
        }
    }

    /// Returns the update's epoch if it is new to the agent and the saved statement has not been sent for it.
    fn begins_epoch(&self, update: &pb::Update) -> Option<u64> {
        let seen = self.cache.current().position?;
        let epoch = update.position.as_ref()?.epoch;
        (epoch > seen.epoch && epoch != self.last_statement_sent_epoch).then_some(epoch)
    }

    /// Rejects a bundle that is older than the trusted bundle. Otherwise, a lagging server could cause an agent that
    /// has lost its cache to serve revoked authorities.
    fn check_bundle(&self, update: &ServerUpdate) -> Result<(), Status> {
        let mut bundles = update.bundles.iter().map(|change| &change.bundle);
        let is_outdated =
            bundles.any(|one| one.trust_domain == self.trust_domain && self.trust.is_outdated(one));
        if is_outdated {
            return Err(Status::unavailable(
                "the server's bundle is older than the one that this agent trusts",
            ));
        }
        Ok(())
    }
}

const fn from_wire(position: &pb::Position) -> ServerPosition {
    ServerPosition {
        epoch: position.epoch,
        index: position.index,
    }
}

fn to_wire(position: ServerPosition) -> pb::Position {
    pb::Position {
        epoch: position.epoch,
        index: position.index,
    }
}

/// Classifies a rejected stream for failover. A superseded SVID is final, because the server confirms that before
/// reporting it.
fn judge(server: &Address, status: &Status) -> CallFailure {
    let reason = describe_with_causes(status);
    tracing::debug!(%server, reason, "the update stream is unavailable");
    if agent_denial(status).is_some() {
        CallFailure::NeedsConfirmation
    } else if is_svid_rejected(status) || overload_delay(status).is_some() {
        CallFailure::RequestRejected
    } else if may_disagree_on_authorities(status) {
        CallFailure::UnverifiedServer
    } else {
        CallFailure::ServerUnavailable
    }
}
