//! Common base of the local APIs: attests callers, finds their identities, streams changes.
//!
//! Responsible for: attesting the caller of a request, deciding its identities from the present
//! state, and the one loop by which every stream follows the state.
//! Always holds: before every push, the process is looked at again and what it may have is decided
//! again; the first message goes out at once and later ones only when they differ. Not here: what
//! the messages look like (`workload_api`, `sds`), and for whom a broker asks (`represented_workload`).

use std::{collections::BTreeSet, pin::Pin, sync::Arc, time::Duration};

use futures_util::Stream;
use mintmark_identity::{clock::Timestamp, entropy::draw_u64, entry::EntryId, selector::Selectors};
use mintmark_runtime::{
    Host, backoff::random_fraction, caller_log::CallerLogLimiter, drain::DrainWatch,
    grpc::ConnectionInfo, rate::RateLimiter, sleep::sleep_until_or_forever, unix::UnixPeer,
};
use tonic::{Code, Extensions, Status};

use crate::{
    cache::{
        AgentCache, SvidRequestGuard,
        jwt_svids::JwtSvidCache,
        state::{AgentState, WorkloadIdentity},
        subscriptions::StateSubscription,
    },
    code, grpc_status,
    issuer::SvidIssuer,
    metrics::Metrics,
    workload::WorkloadAttestors,
};

use self::represented_workload::{RepresentedWorkload, ResolvedWorkload};
pub use self::stream_limiter::{StreamLimiter, StreamSlot};

pub mod represented_workload;
mod stream_limiter;

/// How long a first message waits for SVIDs that are still being issued, when others are there.
const PENDING_GRACE: Duration = Duration::from_secs(2);
/// How long it waits for the first identity, unless issuance has failed. Clients use the first SVID by
/// default, so a message without it gives them another identity.
const DEFAULT_IDENTITY_GRACE: Duration = Duration::from_secs(10);

/// For how long a look at a process is good enough to give it something.
const ATTESTATION_AGE_MAX: Duration = Duration::from_secs(1);

/// A stream of messages of one kind.
pub type MessageStream<M> = Pin<Box<dyn Stream<Item = Result<M, Status>> + Send>>;

/// What all local APIs share.
#[derive(Clone, Debug)]
pub struct LocalApiState {
    pub host: Host,
    pub cache: AgentCache,
    pub jwt_svid_cache: JwtSvidCache,
    /// Whom to ask for more.
    pub issuer: Arc<dyn SvidIssuer>,
    /// How many new tokens each user may have.
    pub token_rate_limiter: Arc<RateLimiter>,
    /// How often the log says something of a user's processes.
    pub caller_log_limiter: CallerLogLimiter,
    /// Attests the processes that connect.
    pub workload_attestors: WorkloadAttestors,
    /// How many streams each user has.
    pub streams: StreamLimiter,
    /// Over how long pushes that carry no new SVID are spread.
    pub push_splay: Duration,
    /// When the agent goes away.
    pub drain: DrainWatch,
    pub metrics: Arc<Metrics>,
}

/// A process that was attested.
#[derive(Clone, Debug)]
pub struct AttestedCaller {
    peer: UnixPeer,
    selectors: Selectors,
    looked_at: tokio::time::Instant,
    /// The workload for which it asks, if it is a broker.
    represents: Option<Box<RepresentedWorkload>>,
}

impl AttestedCaller {
    /// The user it runs as.
    #[must_use]
    pub fn uid(&self) -> u32 {
        self.peer.uid
    }

    /// The workload for which it asks, if it is a broker.
    #[must_use]
    pub fn represented_workload(&self) -> Option<&ResolvedWorkload> {
        self.represents
            .as_ref()
            .map(|represents| &represents.workload)
    }

    /// By whom its new tokens are counted.
    #[must_use]
    pub fn jwt_rate_limit_key(&self) -> String {
        match &self.represents {
            Some(represents) => represents.jwt_rate_limit_key(),
            None => format!("uid {}", self.uid()),
        }
    }

    /// What it is told when it may have nothing, or not what it asked for.
    #[must_use]
    pub fn no_identity(&self) -> Status {
        match &self.represents {
            Some(_) => grpc_status::workload_not_entitled(),
            None => grpc_status::no_identity(),
        }
    }

    /// Its own selectors, and those of the workload for which it asks.
    fn all_selectors(&self) -> (&Selectors, Option<&Selectors>) {
        let represented = self.represents.as_ref();
        (&self.selectors, represented.map(|one| &one.selectors))
    }

    /// The selectors whose entries decide what this caller gets.
    #[must_use]
    pub fn watched_selectors(&self) -> Selectors {
        let (own, represented) = self.all_selectors();
        let represented = represented.into_iter().flatten();
        own.iter().chain(represented).cloned().collect()
    }

    /// Whether the process may be another program, or gone, since it was looked at.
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

    /// Attests the process that sent a request.
    ///
    /// # Errors
    /// `Unavailable` when it cannot be attested (SPIRE's answer; clients ask again).
    pub async fn attest_caller(&self, extensions: &Extensions) -> Result<AttestedCaller, Status> {
        let peer = extensions
            .get::<ConnectionInfo>()
            .and_then(|info| info.peer.unix())
            .ok_or_else(|| Status::internal("not a local connection"))?;
        let looked_at = tokio::time::Instant::now();
        let selectors = self.attest(peer).await?;
        Ok(AttestedCaller {
            peer: peer.clone(),
            selectors,
            looked_at,
            represents: None,
        })
    }

    /// Attests a caller again.
    ///
    /// # Errors
    /// As `Self::caller`.
    pub async fn reattest_caller(&self, caller: &mut AttestedCaller) -> Result<(), Status> {
        let looked_at = tokio::time::Instant::now();
        caller.selectors = self.attest(&caller.peer).await?;
        if let Some(represented) = &mut caller.represents {
            represented.reattest(&self.workload_attestors).await?;
        }
        caller.looked_at = looked_at;
        Ok(())
    }

    async fn attest(&self, peer: &UnixPeer) -> Result<Selectors, Status> {
        match self.workload_attestors.attest_peer(peer).await {
            Ok(attested) => {
                tracing::debug!(%peer, missing = attested.unreadable.len(), "attested");
                Ok(attested.selectors)
            }
            Err(error) => {
                self.metrics.attestations_failed.inc();
                if self
                    .caller_log_limiter
                    .may_log_deduplicated(&peer.uid.to_string(), "not attested")
                {
                    tracing::info!(%peer, %error, code = %code::CALLER_NOT_ATTESTED, "not attested");
                }
                let text = error.to_string();
                Err(grpc_status::status_with_code(
                    Code::Unavailable,
                    code::CALLER_NOT_ATTESTED,
                    &text,
                ))
            }
        }
    }

    /// What the caller may have now; at least one identity.
    ///
    /// # Errors
    /// `PermissionDenied` when it may have nothing (WLE-21), `Unavailable` while nothing is known.
    pub fn identities_for(
        &self,
        state: &AgentState,
        caller: &AttestedCaller,
    ) -> Result<Vec<WorkloadIdentity>, Status> {
        if let Some(denial) = state.denial {
            return Err(grpc_status::agent_denied(denial));
        }
        if state.position.is_none() {
            return Err(grpc_status::not_synced());
        }
        if let Some(represented) = &caller.represents {
            return represented.identities(state, &caller.selectors, self.now());
        }
        let identities = state.identities(&caller.selectors, self.now());
        if identities.is_empty() {
            self.metrics.callers_denied.inc();
            self.tell_of_no_identity(&caller.peer);
            return Err(grpc_status::no_identity());
        }
        Ok(identities)
    }

    /// Makes these identities those whose SVIDs a stream wants.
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
            // The new wish comes before the old one ends, so that nothing is dropped between.
            *demand = Some(self.cache.request_svids(ids));
        }
    }

    fn tell_of_no_identity(&self, peer: &UnixPeer) {
        if self
            .caller_log_limiter
            .may_log_deduplicated(&peer.uid.to_string(), "no identity")
        {
            tracing::info!(
                code = %code::NO_IDENTITY_ISSUED, pid = peer.pid, uid = peer.uid,
                "no registration entry matches a process that asks for its identity: `mintmark explain --pid PID`, run \
                 as root, shows why"
            );
        }
    }

    /// Follows the state for one caller. `renderer` makes the message of a moment; it is called
    /// again on every change that affects the caller, and the message is sent if it differs from the last.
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

/// Makes a stream's message from what the caller may have.
pub trait MessageRenderer: Send + Sync + 'static {
    /// Message type of the stream.
    type Message: Clone + PartialEq + Send + Sync + 'static;
    /// The message of this moment; `None` when it needs an SVID that is not there yet.
    ///
    /// # Errors
    /// Ends the stream.
    fn render(
        &self,
        state: &AgentState,
        identities: &[WorkloadIdentity],
    ) -> Result<Option<Self::Message>, Status>;
    /// Whether the message shows the SVIDs, so that they must be there and fresh.
    fn needs_svids(&self) -> bool;
}

struct StateFollower<R: MessageRenderer> {
    local_api: LocalApiState,
    caller: AttestedCaller,
    render: R,
    changes: StateSubscription,
    want: Option<SvidRequestGuard>,
    last: Option<(R::Message, Vec<String>)>,
    opened_at: tokio::time::Instant,
    splay: Duration,
    _slot: StreamSlot,
}

enum RenderOutcome<M> {
    Nothing,
    Waiting(tokio::time::Instant),
    Message(M, Vec<String>),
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
            match self.look()? {
                RenderOutcome::Nothing => self.changed(None).await?,
                RenderOutcome::Waiting(until) => self.changed(Some(until)).await?,
                RenderOutcome::Message(message, serials) => {
                    // The first message may have waited for long as well.
                    let same = self.last.as_ref().map(|(_, before)| *before == serials);
                    if (same.is_some() || self.caller.is_stale())
                        && !self.may_push(same.unwrap_or(false)).await?
                    {
                        continue;
                    }
                    self.last = Some((message.clone(), serials));
                    self.local_api.metrics.stream_messages_sent.inc();
                    return Ok(message);
                }
            }
        }
    }

    /// Looks at the present state.
    fn look(&mut self) -> Result<RenderOutcome<R::Message>, Status> {
        let state = self.changes.read(self.caller.watched_selectors());
        let identities = self.local_api.identities_for(&state, &self.caller)?;
        if self.render.needs_svids() {
            self.local_api.request_svids(&mut self.want, &identities);
            if let Some(until) = self.first_message_delay(&identities) {
                return Ok(RenderOutcome::Waiting(until));
            }
        }
        let Some(message) = self.render.render(&state, &identities)? else {
            return Ok(RenderOutcome::Nothing);
        };
        if self.last.as_ref().is_some_and(|(last, _)| *last == message) {
            return Ok(RenderOutcome::Nothing);
        }
        Ok(RenderOutcome::Message(message, serials(&identities)))
    }

    /// When to check again, if the first message should wait for SVIDs that are being issued.
    fn first_message_delay(&self, identities: &[WorkloadIdentity]) -> Option<tokio::time::Instant> {
        if self.last.is_some() || identities.iter().all(|one| one.svid.is_some()) {
            return None;
        }
        let is_default_pending = identities.first().is_some_and(|first| {
            let failure = self
                .local_api
                .cache
                .last_failed_attempt(&first.entry.entry.id);
            first.svid.is_none() && failure.is_none()
        });
        let grace = if is_default_pending {
            DEFAULT_IDENTITY_GRACE
        } else {
            PENDING_GRACE
        };
        let (now, deadline) = (tokio::time::Instant::now(), self.opened_at + grace);
        // A failed issuance wakes no stream.
        (now < deadline).then(|| deadline.min(now + PENDING_GRACE))
    }

    /// Before a push the process is looked at again: it may be gone, or be another program by
    /// now. Pushes that carry no new SVID are spread. Returns whether the look that led to the
    /// push still holds.
    async fn may_push(&mut self, same_svids: bool) -> Result<bool, Status> {
        if same_svids && !self.splay.is_zero() {
            tokio::time::sleep(self.splay).await;
        }
        let before = self.caller.clone();
        self.local_api.reattest_caller(&mut self.caller).await?;
        let is_same = before.all_selectors() == self.caller.all_selectors();
        Ok(is_same && !self.changes.has_changed())
    }

    async fn changed(&mut self, until: Option<tokio::time::Instant>) -> Result<(), Status> {
        tokio::select! {
            () = self.changes.changed() => Ok(()),
            () = sleep_until_or_forever(until) => Ok(()),
            () = self.local_api.drain.wait_for_start() => Err(grpc_status::shutting_down()),
        }
    }
}

fn serials(identities: &[WorkloadIdentity]) -> Vec<String> {
    let svids = identities
        .iter()
        .filter_map(|identity| identity.svid.as_ref());
    svids.map(|svid| svid.serial.clone()).collect()
}

#[cfg(test)]
mod tests;
