//! Shared implementation of the local APIs, which attests callers, resolves their identities and streams changes.
//!
//! The caller is re-attested and reauthorized before every push. The first message is sent immediately, and subsequent
//! messages only when their content changes, or to announce outdated tokens.

use std::{collections::BTreeSet, pin::Pin, sync::Arc, time::Duration};

use futures_util::Stream;
use mintmark_identity::entry::KeyType;
use mintmark_identity::{clock::Timestamp, entropy::draw_u64, entry::EntryId, selector::Selectors};
use mintmark_runtime::{
    Host, backoff::random_fraction, caller_log::CallerLogLimiter, drain::DrainWatch,
    rate::RateLimiter, sleep::sleep_until_or_forever, unix::UnixPeer,
};
use tonic::Status;

use crate::{
    cache::{
        AgentCache, SvidRequestGuard,
        jwt_svids::JwtSvidCache,
        state::{AgentState, WorkloadIdentity},
        subscriptions::StateSubscription,
    },
    code, grpc_status,
    issuer::{IssueError, SvidIssuer},
    metrics::Metrics,
    node_report::NodeReporter,
    workload::{WorkloadAttestors, attestor::AttestedProcess},
};

use self::push_policy::{MessageContents, TokenInputs};
use self::represented_workload::{RepresentedWorkload, ResolvedWorkload};
pub use self::stream_limiter::{StreamLimiter, StreamSlot};
use self::undecided::ServedEntries;

mod attestation;
mod push_policy;
pub mod represented_workload;
mod stream_limiter;
mod undecided;

/// How long a new caller waits for its SVIDs before it receives an error. This outlasts an election or a restart.
pub const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a new caller checks for failed issuances, which do not wake any stream.
const FAILURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of failed attempts after which an entry that the servers reject no longer holds back the caller's others. A
/// single rejection may be a race with a rotation.
const REJECTIONS_MIN: u32 = 3;

/// How long a workload attestation remains valid for serving a response.
const ATTESTATION_AGE_MAX: Duration = Duration::from_secs(1);

/// A stream of messages of one kind.
pub type MessageStream<M> = Pin<Box<dyn Stream<Item = Result<M, Status>> + Send>>;

/// State shared by all local APIs.
#[derive(Clone, Debug)]
pub struct LocalApiState {
    pub host: Host,
    pub cache: AgentCache,
    pub jwt_svid_cache: JwtSvidCache,
    pub issuer: Arc<dyn SvidIssuer>,
    /// Rate limit for new tokens, per pod or user.
    pub token_rate_limiter: Arc<RateLimiter>,
    /// Rate limit for log messages, per pod or user.
    pub caller_log_limiter: CallerLogLimiter,
    /// Attests the processes that connect.
    pub workload_attestors: WorkloadAttestors,
    pub node_reporter: NodeReporter,
    /// Limit on open streams, per pod or user.
    pub streams: StreamLimiter,
    /// Time window for staggering pushes that do not contain a new SVID.
    pub push_splay: Duration,
    pub started_at: tokio::time::Instant,
    pub drain: DrainWatch,
    pub metrics: Arc<Metrics>,
}

/// A process that was attested.
#[derive(Clone, Debug)]
pub struct AttestedCaller {
    peer: UnixPeer,
    process: AttestedProcess,
    served: ServedEntries,
    looked_at: tokio::time::Instant,
    /// The represented workload, if the caller is a broker.
    represents: Option<Box<RepresentedWorkload>>,
}

impl AttestedCaller {
    #[must_use]
    pub fn uid(&self) -> u32 {
        self.peer.uid
    }

    /// Names the pod or user whose limits apply.
    #[must_use]
    pub fn quota_key(&self) -> String {
        self.peer.quota_key()
    }

    /// Returns the represented workload, if the caller is a broker.
    #[must_use]
    pub fn represented_workload(&self) -> Option<&ResolvedWorkload> {
        self.represents
            .as_ref()
            .map(|represents| &represents.workload)
    }

    #[must_use]
    pub fn jwt_rate_limit_key(&self) -> String {
        match &self.represents {
            Some(represents) => represents.jwt_rate_limit_key(),
            None => self.quota_key(),
        }
    }

    /// Returns the status for a caller that has no identity or lacks the requested identity.
    #[must_use]
    pub fn no_identity(&self) -> Status {
        match &self.represents {
            Some(_) => grpc_status::workload_not_entitled(),
            None => grpc_status::no_identity(),
        }
    }

    /// Returns the caller's selectors, and those of the represented workload.
    fn all_selectors(&self) -> (&Selectors, Option<&Selectors>) {
        let represented = self.represents.as_ref();
        (
            &self.process.selectors,
            represented.map(|one| &one.process.selectors),
        )
    }

    /// The selectors used to match entries for this caller.
    #[must_use]
    pub fn watched_selectors(&self) -> Selectors {
        let (own, represented) = self.all_selectors();
        let represented = represented.into_iter().flatten();
        own.iter().chain(represented).cloned().collect()
    }

    /// Returns true if the attestation is old enough that the process may have exited or executed another program.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.looked_at.elapsed() >= ATTESTATION_AGE_MAX
    }
}

impl LocalApiState {
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.host.clock.now()
    }

    /// Names a wrong clock in an error that it may have caused.
    #[must_use]
    pub fn explain_clock(&self, status: Status) -> Status {
        self.node_reporter.server_clock.explain(status)
    }

    /// Waits for the first update if the agent has just started without a cache. If that takes longer, there is an
    /// outage, which later callers learn at once.
    async fn wait_for_first_update(&self) {
        let mut states = self.cache.watch();
        let updated = states.wait_for(|state| state.position.is_some() || state.denial.is_some());
        let _ = tokio::time::timeout_at(self.started_at + FIRST_MESSAGE_TIMEOUT, updated).await;
    }

    /// Returns the caller's current identities. The result is never empty.
    ///
    /// # Errors
    /// Returns `PermissionDenied` if the caller has no identities (WLE-21), or `Unavailable` before the first update
    /// and while its identities depend on selectors that could not be checked.
    pub fn identities_for(
        &self,
        state: &AgentState,
        caller: &AttestedCaller,
    ) -> Result<Vec<WorkloadIdentity>, Status> {
        if let Some(denial) = state.denial {
            return Err(grpc_status::agent_denied(denial));
        }
        if state.position.is_none() {
            return Err(self.explain_clock(grpc_status::not_synced()));
        }
        self.check_decided(state, caller)?;
        let selectors = &caller.process.selectors;
        let identities = match &caller.represents {
            Some(represented) => represented.identities(state, selectors, self.now())?,
            None => state.identities(selectors, self.now()),
        };
        if identities.is_empty() {
            self.metrics.callers_denied.inc();
            self.log_no_identity(&caller.peer);
            return Err(grpc_status::no_identity());
        }
        caller.served.record(&identities);
        Ok(identities)
    }

    /// Returns the identities for which the caller receives X.509-SVIDs, and warns if they mix ML-DSA with other types.
    #[must_use]
    pub fn select_x509_identities(
        &self,
        caller: &AttestedCaller,
        mut identities: Vec<WorkloadIdentity>,
    ) -> Vec<WorkloadIdentity> {
        let (pid, uid) = (caller.peer.pid, caller.peer.uid);
        let classical = identities
            .iter()
            .find(|one| !one.entry.entry.key_type.is_post_quantum());
        if let Some(problem) = classical.and_then(|one| one.key_type_conflict(&identities))
            && self
                .caller_log_limiter
                .may_log_deduplicated(&caller.quota_key(), "mixed key types")
        {
            tracing::warn!(code = %code::MIXED_KEY_TYPES, pid, uid, "{problem}");
        }
        identities.retain(WorkloadIdentity::serves_x509);
        identities
    }

    /// Registers a stream's demand for the SVIDs of these identities.
    pub fn request_svids(
        &self,
        demand: &mut Option<SvidRequestGuard>,
        identities: &[WorkloadIdentity],
    ) {
        let ids: BTreeSet<EntryId> = identities
            .iter()
            .map(|identity| identity.entry.entry.id.clone())
            .collect();
        if !demand.as_ref().is_some_and(|demand| demand.is_for(&ids)) {
            // Register the new demand before releasing the old one, so that no SVID is dropped in between.
            *demand = Some(self.cache.request_svids(ids));
        }
    }

    /// Returns the identities whose SVID is missing and still expected.
    fn pending_svids<'a>(&self, identities: &'a [WorkloadIdentity]) -> Vec<&'a WorkloadIdentity> {
        let is_rejected = |id: &EntryId| {
            let failure = self.cache.last_failed_attempt(id);
            failure.is_some_and(|last| !last.is_temporary && last.failures >= REJECTIONS_MIN)
        };
        let missing = identities.iter().filter(|one| one.svid.is_none());
        missing
            .filter(|one| !is_rejected(&one.entry.entry.id))
            .collect()
    }

    /// Returns the status that tells a caller why it lacks an SVID.
    #[must_use]
    pub fn missing_svid_status(&self, identities: &[WorkloadIdentity]) -> Status {
        let mut missing = identities.iter().filter(|one| one.svid.is_none());
        let failure = missing.find_map(|one| self.cache.last_failed_attempt(&one.entry.entry.id));
        let awaits_rsa = |one: &WorkloadIdentity| {
            one.svid.is_none() && one.entry.entry.key_type == KeyType::Rsa2048
        };
        let problem = match failure {
            Some(last) => last.problem,
            None if identities.iter().any(awaits_rsa) => {
                "its RSA key is still being generated, or no server responded in time".to_owned()
            }
            None => IssueError::no_answer().message,
        };
        self.explain_clock(grpc_status::svid_not_ready(&problem))
    }

    /// Returns the status that ends streams when the agent stops. Callers must not mistake a ban for a restart.
    #[must_use]
    pub fn shutdown_status(&self) -> Status {
        let denial = self.cache.current().denial;
        denial.map_or_else(grpc_status::shutting_down, grpc_status::agent_denied)
    }

    fn log_no_identity(&self, peer: &UnixPeer) {
        if self
            .caller_log_limiter
            .may_log_deduplicated(&peer.quota_key(), "no identity")
        {
            tracing::info!(
                code = %code::NO_IDENTITY_ISSUED, pid = peer.pid, uid = peer.uid,
                "no registration entry matches the calling process: run `mintmark explain --pid PID` as root to \
                 see why"
            );
        }
    }

    /// Streams messages to one caller. `renderer` runs on every change that affects the caller, and the result is sent
    /// if it differs from the previous message.
    pub fn stream_messages<R: MessageRenderer>(
        &self,
        caller: AttestedCaller,
        slot: StreamSlot,
        renderer: R,
    ) -> MessageStream<R::Message> {
        let surface = self.clone();
        Box::pin(async_stream::try_stream! {
            let mut follower = StateFollower::new(surface, caller, slot, renderer);
            loop {
                let message = follower.next().await?;
                yield message;
            }
        })
    }
}

/// Builds a stream's messages from the caller's identities.
pub trait MessageRenderer: Send + Sync + 'static {
    /// Message type of the stream.
    type Message: Clone + PartialEq + Send + Sync + 'static;
    /// Builds the current message, or returns `None` if a required SVID is not available yet.
    ///
    /// # Errors
    /// An error ends the stream.
    fn render(
        &self,
        state: &AgentState,
        identities: &[WorkloadIdentity],
    ) -> Result<Option<Self::Message>, Status>;
    /// Returns true if the message contains SVIDs, which must then be issued and kept renewed.
    fn needs_svids(&self) -> bool;
    /// Returns true if the message is repeated when the caller should fetch its JWT-SVIDs again. The Workload API has no
    /// stream of tokens.
    fn announces_outdated_tokens(&self) -> bool {
        false
    }
    /// Returns the encoded size of a message that grows with the number of the caller's identities.
    fn size(_message: &Self::Message) -> usize {
        0
    }
}

struct StateFollower<R: MessageRenderer> {
    local_api: LocalApiState,
    caller: AttestedCaller,
    render: R,
    changes: StateSubscription,
    want: Option<SvidRequestGuard>,
    last: Option<(R::Message, MessageContents)>,
    /// Since when the next message has been delayed, and for how long.
    delayed: Option<(tokio::time::Instant, Duration)>,
    opened_at: tokio::time::Instant,
    splay: Duration,
    _slot: StreamSlot,
}

enum RenderOutcome<M> {
    Nothing,
    Waiting(tokio::time::Instant),
    Message(M, MessageContents),
}

impl<R: MessageRenderer> StateFollower<R> {
    fn new(local_api: LocalApiState, caller: AttestedCaller, slot: StreamSlot, render: R) -> Self {
        let changes = local_api.cache.subscribe(caller.watched_selectors());
        let splay = random_fraction(
            local_api.push_splay,
            draw_u64(local_api.host.entropy.as_ref()),
        );
        let now = tokio::time::Instant::now();
        Self {
            changes,
            want: None,
            last: None,
            delayed: None,
            opened_at: now,
            splay,
            local_api,
            caller,
            render,
            _slot: slot,
        }
    }

    async fn next(&mut self) -> Result<R::Message, Status> {
        loop {
            self.local_api
                .complete_attestation(&mut self.caller)
                .await?;
            match self.look()? {
                RenderOutcome::Nothing => self.changed(None).await?,
                RenderOutcome::Waiting(until) => self.changed(Some(until)).await?,
                RenderOutcome::Message(message, contents) => {
                    // Even the first message may have waited long enough for the attestation to be stale.
                    if (self.last.is_some() || self.caller.is_stale()) && !self.may_push().await? {
                        continue;
                    }
                    self.last = Some((message.clone(), contents));
                    self.delayed = None;
                    self.local_api.metrics.stream_messages_sent.inc();
                    let reporter = &self.local_api.node_reporter;
                    reporter.record_response_size(&self.caller.quota_key(), R::size(&message));
                    return Ok(message);
                }
            }
        }
    }

    /// Renders the current state.
    fn look(&mut self) -> Result<RenderOutcome<R::Message>, Status> {
        let state = self.changes.read(self.caller.watched_selectors());
        // An entry that arrived just now must not end the stream. `recheck_caller` runs its lookup.
        if self.caller.is_incomplete(&state) {
            return Ok(RenderOutcome::Nothing);
        }
        let mut identities = self.local_api.identities_for(&state, &self.caller)?;
        if self.render.needs_svids() {
            identities = self
                .local_api
                .select_x509_identities(&self.caller, identities);
            if identities.is_empty() {
                return Err(self.caller.no_identity());
            }
        }
        let mut contents = MessageContents::new(&state, &identities);
        let mut pending = Vec::new();
        if self.render.needs_svids() {
            self.local_api.request_svids(&mut self.want, &identities);
            pending = self.local_api.pending_svids(&identities);
        } else {
            contents.svids.clear();
        }
        if self.render.announces_outdated_tokens() {
            contents.token_inputs = TokenInputs::new(&state, &identities);
        }
        let message = self.render.render(&state, &identities)?;
        let now = tokio::time::Instant::now();
        let Some((last, sent)) = &self.last else {
            // A partial set could give the caller another default identity.
            return match message.filter(|_| pending.is_empty()) {
                Some(message) => Ok(RenderOutcome::Message(message, contents)),
                None if now < self.opened_at + FIRST_MESSAGE_TIMEOUT => {
                    Ok(RenderOutcome::Waiting(now + FAILURE_CHECK_INTERVAL))
                }
                None => Err(self.local_api.missing_svid_status(&identities)),
            };
        };
        let delay = sent.delay_before(&contents, &identities, &pending, self.splay);
        let has_changed =
            message.as_ref() != Some(last) || contents.token_inputs != sent.token_inputs;
        let Some(delay) = delay.filter(|_| has_changed) else {
            self.delayed = None;
            return Ok(RenderOutcome::Nothing);
        };
        let running = self.delayed.filter(|(_, before)| *before == delay);
        let since = running.map_or(now, |(since, _)| since);
        self.delayed = Some((since, delay));
        match message {
            None if !sent.has_withdrawn_svid(&identities) => {
                // The replacements may arrive one by one, so the delay starts with the first.
                self.delayed = None;
                Ok(RenderOutcome::Nothing)
            }
            _ if now < since + delay => Ok(RenderOutcome::Waiting(since + delay)),
            Some(message) => Ok(RenderOutcome::Message(message, contents)),
            // A message cannot be empty, so only an error can withdraw the last SVID.
            None => Err(self.caller.no_identity()),
        }
    }

    /// Re-attests the process before a push, since it may have exited or executed another program. Returns true if the
    /// rendered message is still current.
    async fn may_push(&mut self) -> Result<bool, Status> {
        let before = self.caller.clone();
        self.local_api.reattest_caller(&mut self.caller).await?;
        let is_same = before.all_selectors() == self.caller.all_selectors();
        Ok(is_same && !self.changes.has_changed())
    }

    async fn changed(&mut self, until: Option<tokio::time::Instant>) -> Result<(), Status> {
        tokio::select! {
            () = self.changes.changed() => Ok(()),
            rechecked = self.local_api.recheck_caller(&mut self.caller) => rechecked,
            () = sleep_until_or_forever(until) => Ok(()),
            // Many callers read only the first message, so until then the stream is a call in flight.
            () = self.local_api.drain.wait_for_start(), if self.last.is_some() => {
                Err(self.local_api.shutdown_status())
            }
        }
    }
}

#[cfg(test)]
mod tests;
