//! Authenticates, authorizes and rate-limits every request before it reaches a service.
//!
//! Each method obtains a [`Permit`] from [`RequestGuard::authorize`] before it reads or changes anything. Rate limits
//! are checked before any cryptographic operation. An unauthenticated request is only written to the log if the state
//! machine would accept it.

pub mod admin_socket_uses;
mod agent_work;
pub mod approval;
mod bundle_size;
pub mod caller;
mod classical_keys;
mod consistency;
pub mod denials;
pub mod error;

mod issuance_outcome;
mod lost_authorities;
pub mod query_limiter;
pub mod rate_limits;
mod site_policy;
pub mod stream_caller;
mod unconfirmed_role;
pub mod unrecorded_agent_svid;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mintmark_access::proposer::{ApprovalHeaders, Proposer};
use mintmark_access::site_policy::PolicyEvaluator;
use mintmark_access::{AccessDenied, Action, AgentCaller, Caller, CallerIdentity, Permit};
use mintmark_consensus::{AppliedProposal, Consensus, ProposeError};
use mintmark_fanout::LEADER_SILENCE_MAX;
use mintmark_fanout::acknowledgements::AcknowledgementQueue;
use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::header::{IDEMPOTENCY_HEADER, Import};
use mintmark_proto::mintmark::raft::v1::actor::Kind as ActorKind;
use mintmark_proto::mintmark::raft::v1::{Actor, CommandResult, Refusal, command};
use mintmark_runtime::grpc::ConnectionInfo;
use mintmark_runtime::host::Host;
use mintmark_signer::issuance::IssueError;
use mintmark_signer::issuance::batch::LoadShedder as _;
use mintmark_state::{State, newer_format_needed_message};
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request};

use self::consistency::Consistency;
use self::error::ApiError;
use self::query_limiter::{CallerQueryLimiter, QuerySlot};
use self::rate_limits::RateLimiters;
use crate::issuance::admission::Admission;
use crate::metrics::Metrics;
use crate::request::denials::{DenialRecorder, DenialTarget};
use crate::request_limits::RequestLimits;

/// The staleness limit for requests authorized by a role, so that a revoked role stops working on every server within a
/// second.
const ROLES_STALE_AFTER: Duration = Duration::from_secs(1);

/// Guards all API services: authentication, permissions, rate limits and proposals.
#[derive(Debug, Clone)]
pub struct RequestGuard {
    pub host: Host,
    pub consensus: Consensus,
    /// Collects which bundles agents have acknowledged.
    pub acknowledgements: AcknowledgementQueue,
    /// Shared, because every stream and attestation holds a clone of the guard.
    pub metrics: Arc<Metrics>,
    /// Evaluates the site's policy.
    policy_evaluator: PolicyEvaluator,
    denials: DenialRecorder,
    /// Queues and sheds requests that require cryptographic operations.
    pub admission: Admission,
    limiters: RateLimiters,
    query_limiter: CallerQueryLimiter,
}

impl RequestGuard {
    #[must_use]
    #[expect(
        clippy::too_many_arguments,
        reason = "called once, with the parts of the server"
    )]
    pub fn new(
        host: Host,
        consensus: Consensus,
        acknowledgements: AcknowledgementQueue,
        denials: DenialRecorder,
        metrics: Metrics,
        policy_evaluator: PolicyEvaluator,
        admission: Admission,
        limits: &RequestLimits,
    ) -> Self {
        Self {
            host,
            consensus,
            acknowledgements,
            metrics: Arc::new(metrics),
            policy_evaluator,
            denials,
            admission,
            limiters: RateLimiters::new(limits),
            query_limiter: CallerQueryLimiter::default(),
        }
    }

    fn peer(&self, info: Option<&ConnectionInfo>) -> Caller {
        caller::resolve_caller(info, &self.consensus, self.host.clock.now())
    }

    /// Identifies the caller of a request that carries its own credentials and needs no permit.
    pub fn caller_of<T>(&self, request: &Request<T>) -> Caller {
        self.peer(request.extensions().get::<ConnectionInfo>())
    }

    /// Authenticates and authorizes a request. Denials that would cause an agent to discard its identity are first
    /// confirmed with a read index, because this server's state may be stale.
    ///
    /// # Errors
    /// Fails if policy denies the request, or the denial cannot be confirmed.
    pub fn authorize<T>(
        &self,
        request: &Request<T>,
        action: Action,
    ) -> BoxFuture<'_, Result<(Caller, Permit), ApiError>> {
        self.authorize_parts(request.metadata(), request.extensions(), action)
    }

    /// Not generic, so that it is compiled once and not for each method.
    fn authorize_parts(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
        action: Action,
    ) -> BoxFuture<'_, Result<(Caller, Permit), ApiError>> {
        let info = extensions.get::<ConnectionInfo>().cloned();
        let consistency = Consistency::requested_by(metadata);
        let import = Import::from_metadata(metadata);
        let approval = approval::approval_headers(metadata);
        Box::pin(async move {
            let permitted = self.permit_peer(info.as_ref(), action, consistency).await;
            let (caller, permit) = permitted.map_err(|error| match error {
                ApiError::StaleState => self.stale_state_error(&self.peer(info.as_ref()), action),
                error => error,
            })?;
            let permit = match import {
                Some(import) => self
                    .consensus
                    .read(|state| permit.for_import(import, state)),
                None => permit,
            };
            Ok((caller, permit.with_approval(approval)))
        })
    }

    async fn permit_peer(
        &self,
        info: Option<&ConnectionInfo>,
        action: Action,
        consistency: Consistency,
    ) -> Result<(Caller, Permit), ApiError> {
        let mut caller = self.peer(info);
        let mut decided = mintmark_access::decide(&caller, action);
        if let Ok(permit) = &decided
            && self.catch_up(consistency, &caller, permit).await?
        {
            caller = self.peer(info);
            decided = mintmark_access::decide(&caller, action);
        }
        if decided.as_ref().is_ok_and(Permit::is_granted_by_role)
            && self
                .consensus
                .wait_for_state_within(ROLES_STALE_AFTER)
                .await
        {
            caller = self.peer(info);
            decided = mintmark_access::decide(&caller, action);
        }
        if decided
            .as_ref()
            .is_err_and(AccessDenied::discards_agent_identity)
        {
            if let Err(error) = self.confirm(&caller).await {
                return self.refused(action, error).await;
            }
            caller = self.peer(info);
            decided = mintmark_access::decide(&caller, action);
            let lost = decided.as_ref().err();
            if let Some(lost) = lost.and_then(|denied| self.unrecorded_agent_svid(info, denied)) {
                match self.readmit_agent(lost).await {
                    Ok(true) => {
                        caller = self.peer(info);
                        decided = mintmark_access::decide(&caller, action);
                    }
                    Ok(false) => {}
                    Err(error) => return self.refused(action, error).await,
                }
            }
        }
        match decided {
            Ok(permit) => {
                if let Some(agent) = permit.agent() {
                    self.note_use(agent);
                }
                self.note_socket_use(&caller, action);
                self.check_roles_fresh(&permit)?;
                Ok((caller, permit))
            }
            Err(denied) => {
                self.metrics.count_denied(action);
                self.denials.record(&caller, action, &denied);
                self.refused(action, denied.into()).await
            }
        }
    }

    /// Returns `error`, and counts it as a failed issuance if the action issues SVIDs.
    async fn refused<T>(&self, action: Action, error: ApiError) -> Result<T, ApiError> {
        let refused = std::future::ready(Err(error));
        match action.svid_kind() {
            Some(kind) => self.record_issuance(kind, refused).await,
            None => refused.await,
        }
    }

    /// Records that an agent presented its newest SVID. This invalidates the previous SVID, in case it was copied.
    fn note_use(&self, agent: &AgentCaller) {
        let pending = self.consensus.read(|state| {
            let node = state.agent_record(&agent.id);
            node.is_some_and(|node| node.pending_serial == agent.serial.as_bytes())
        });
        if pending {
            self.acknowledgements
                .record_svid_in_use(&agent.id, &agent.serial);
        }
    }

    /// Audits reads through the admin socket once roles are enabled, since the socket bypasses them. Changes have their
    /// own audit events.
    fn note_socket_use(&self, caller: &Caller, action: Action) {
        let is_local = matches!(caller.identity(), CallerIdentity::Local);
        let is_reading = matches!(
            action.permission(),
            Some(Permission::Read | Permission::ReadClusterWide)
        );
        let has_roles = |state: &State| state.governance_enabled_at().is_some();
        if is_local && is_reading && self.consensus.read(has_roles) {
            self.denials.admin_socket_uses.record(action);
        }
    }

    /// Acquires the caller's slot for a query whose cost grows with the size of the state. Each caller can run only one
    /// such query at a time.
    pub async fn acquire_query_slot(&self, caller: &Caller) -> QuerySlot {
        self.query_limiter.acquire(caller.rate_limit_key()).await
    }

    /// Acquires the caller's query slot and runs a query against the state.
    pub async fn read_with_query_slot<R>(
        &self,
        caller: &Caller,
        read_state: impl FnOnce(&State) -> R,
    ) -> R {
        let mut slot = self.acquire_query_slot(caller).await;
        self.consensus
            .read(|state| slot.run_timed(|| read_state(state)))
    }

    /// Runs one short step of a search. The cooldown is skipped as long as the server has burst allowance left.
    pub async fn scan_step<R>(&self, caller: &Caller, step: impl FnOnce(&State) -> R) -> R {
        // Yield explicitly. When there is no cooldown, the search would otherwise occupy its thread until it completes.
        tokio::task::yield_now().await;
        let mut slot = self.acquire_query_slot(caller).await;
        let result = self.consensus.read(|state| slot.run_timed(|| step(state)));
        self.query_limiter.release_with_burst(slot);
        result
    }

    /// Copies the state, after waiting in a queue that is shared by all callers.
    pub async fn copy_state(&self, slot: &mut QuerySlot) -> State {
        let mut shared = self.query_limiter.acquire_for_copy().await;
        let copy = |state: &State| shared.run_timed(|| state.clone());
        slot.run_timed(|| self.consensus.read(copy))
    }

    /// Records a failed node attestation.
    pub fn record_failed_attestation(&self, caller: &Caller) {
        let refusal = Refusal::NotAuthorized;
        self.denials
            .record_anonymous_refusal(caller, "agent.attest", String::new(), refusal);
    }

    /// Records a failed operator sign-in.
    pub fn record_failed_sign_in(&self, caller: &Caller) {
        let refusal = Refusal::NotAuthorized;
        self.denials
            .record_anonymous_refusal(caller, "operator.sign-in", String::new(), refusal);
    }

    /// Records a rejected token exchange.
    pub fn record_refused_token(&self, caller: &Caller) {
        let refusal = Refusal::NotAuthorized;
        self.denials
            .record_anonymous_refusal(caller, "token.exchange", String::new(), refusal);
    }

    /// Records a rejected request of a mesh proxy.
    pub fn record_refused_proxy(&self, caller: &Caller) {
        let refusal = Refusal::NotAuthorized;
        self.denials
            .record_anonymous_refusal(caller, "x509.issue", String::new(), refusal);
    }

    /// Records that an agent was denied a secret for one of its workloads.
    pub fn record_refused_secret(&self, caller: &Caller, target: DenialTarget) {
        self.denials.record_secret_denial(caller, target);
    }

    /// Checks that an agent may renew its SVID using only its key. An agent that supports re-attestation must re-attest
    /// instead, unless it last attested within `grace`.
    ///
    /// # Errors
    /// Returns `ApiError::MustReattest` otherwise.
    pub fn check_may_renew_without_attesting(
        &self,
        agent: &SpiffeId,
        grace: Duration,
    ) -> Result<(), ApiError> {
        let now = self.host.clock.now();
        let is_due = self.consensus.read(|state| {
            let node = state.agent_record(agent);
            node.is_some_and(|node| {
                let attested_at = Timestamp::from_unix_millis(node.attested_at_ms);
                node.can_reattest && now.since(attested_at) >= grace
            })
        });
        if is_due {
            return Err(ApiError::MustReattest);
        }
        Ok(())
    }

    /// Proposes a command for an unauthenticated caller, but only if the state machine would accept it. Rejected
    /// commands are kept out of the log, because they may contain a token that is still valid and because
    /// unauthenticated callers must not be able to fill the log. `subject` provides the subject recorded for a
    /// rejection, and must not reveal any of the caller's secrets.
    ///
    /// # Errors
    /// See [`Self::propose`].
    pub async fn propose_for_anonymous(
        &self,
        caller: &Caller,
        body: command::Body,
        subject: impl Fn(&State) -> String,
    ) -> Result<AppliedProposal, ApiError> {
        let actor = Actor {
            kind: ActorKind::Nobody.into(),
            ..Actor::default()
        };
        let now = self.host.clock.now();
        let foreseen = |state: &State| check_accepted(&state.precheck_command(&actor, &body, now));
        if self.consensus.read(foreseen).is_err() {
            // An object that was just created through another server may not have been replicated to this server yet.
            let read = self.consensus.read_index().await;
            read.map_err(|_| ApiError::StaleState)?;
            let (refused, subject) = self
                .consensus
                .read(|state| (foreseen(state), subject(state)));
            if let Err(error) = refused {
                if let ApiError::Refused { kind: refusal, .. } = &error {
                    let action = leaf_action(&body);
                    self.denials
                        .record_anonymous_refusal(caller, action, subject, *refusal);
                }
                return Err(error);
            }
        }
        let approval = ApprovalHeaders::default();
        self.propose(Proposer { actor, approval }, body, None).await
    }

    /// Confirms a denial by waiting for a read index. This is rate-limited, so that a repeatedly denied caller cannot
    /// overload the leader. Fails if the clock is skewed, since expiry cannot then be checked reliably.
    async fn confirm(&self, caller: &Caller) -> Result<(), ApiError> {
        if let Some(skew) = self.consensus.check_clock().skew() {
            return Err(IssueError::ClockSkew(skew).into());
        }
        self.rate_limit_expensive_query(caller)?;
        let read = self.consensus.read_index().await;
        read.map_err(|_| ApiError::StaleState)
    }

    /// Checks that this server's state is fresh enough to serve to agents and public clients. If it is not, agents keep
    /// their current state and try another server.
    ///
    /// # Errors
    /// Returns `ApiError::StaleState` after [`LEADER_SILENCE_MAX`] without a quorum.
    pub fn check_fresh(&self) -> Result<(), ApiError> {
        Self::fresh_within(self.consensus.time_since_quorum(), LEADER_SILENCE_MAX)
    }

    /// Checks that this server's state is fresh enough to determine whether the permit's role has been revoked.
    ///
    /// # Errors
    /// Returns `ApiError::StaleState` after one second without a quorum.
    pub fn check_roles_fresh(&self, permit: &Permit) -> Result<(), ApiError> {
        if permit.is_granted_by_role() {
            // This limit is not relaxed for distant servers.
            Self::fresh_within(self.consensus.state_age(), ROLES_STALE_AFTER)
        } else {
            Ok(())
        }
    }

    fn fresh_within(age: Option<Duration>, longest: Duration) -> Result<(), ApiError> {
        match age {
            Some(age) if age <= longest => Ok(()),
            _ => Err(ApiError::StaleState),
        }
    }

    /// Proposes a command and waits until this server has applied it, unless the site's policy denies it. If the
    /// command needs approval, an approval request is proposed instead.
    ///
    /// # Errors
    /// Fails if the command is not committed, or if the state machine rejects the entire command.
    pub fn propose(
        &self,
        mut proposer: Proposer,
        body: command::Body,
        idempotency_key: Option<[u8; 16]>,
    ) -> BoxFuture<'_, Result<AppliedProposal, ApiError>> {
        Box::pin(async move {
            // Each command of a split batch has its own key, and becomes its own approval request.
            proposer.approval.idempotency_key =
                idempotency_key.or(proposer.approval.idempotency_key);
            let proposer = Box::pin(self.evaluate_site_policy(proposer, &body)).await?;
            let actor = &proposer.actor;
            let needs_approval = |state: &State| state.needs_approval(actor, &body);
            // Most commands come from agents and never need approval, so avoid waiting for the state lock in that case.
            let may_need_approval = matches!(actor.kind(), ActorKind::Admin | ActorKind::Operator)
                && actor.approved_request.is_empty();
            let now = self.host.clock.now();
            let format = |state: &State| state.format_for_guards(actor, &body, now);
            if may_need_approval && let Some(format) = self.consensus.read(format) {
                self.check_cluster_format(format)?;
            }
            // Once executed, these need no approval, so the caller's retry would apply them a second time.
            let is_retry = || {
                matches!(
                    body,
                    command::Body::EvictAgent(_) | command::Body::ConnectKubernetesCluster(_)
                ) && self.continues_approval_request(&proposer, &body)
            };
            if may_need_approval && (self.consensus.read(needs_approval) || is_retry()) {
                return Box::pin(self.propose_with_approval(proposer, body)).await;
            }
            let proposed = self
                .consensus
                .propose(body, proposer.actor, idempotency_key)
                .await
                .map_err(|error| match error {
                    ProposeError::Overloaded => self.admission.shed(1).into(),
                    error => ApiError::from(error),
                })?;
            check_accepted(&proposed.result)?;
            Ok(proposed)
        })
    }

    /// Checks the cluster's format early, for handlers whose lookups would otherwise fail first with a misleading
    /// error. This is not required for safety, since `Consensus::propose` checks every command.
    ///
    /// # Errors
    /// Returns `ApiError::Refused` with upgrade instructions.
    pub fn check_cluster_format(&self, min_format: u32) -> Result<(), ApiError> {
        let present = self.consensus.read(State::format_version);
        if present >= min_format {
            return Ok(());
        }
        Err(ApiError::Refused {
            kind: Refusal::Format,
            detail: newer_format_needed_message(present, min_format),
        })
    }

    /// Checks that `id`, taken from the request's `field`, is an agent ID in our trust domain.
    ///
    /// # Errors
    /// Fails if `id` is not an agent ID in this trust domain.
    pub fn check_agent_in_trust_domain(
        &self,
        field: &'static str,
        id: SpiffeId,
    ) -> Result<SpiffeId, ApiError> {
        let is_ours = self.consensus.read(|state| {
            state
                .trust_domain()
                .is_some_and(|domain| id.is_member_of(domain))
        });
        if is_ours && id.is_agent() {
            return Ok(id);
        }
        let problem = format!("is {id}, which is not an agent of this trust domain");
        Err(ApiError::invalid(field, problem))
    }
}

/// Returns the agent ID as the audit subject only if that agent exists. Otherwise, the ID's path is untrusted input and
/// may contain a token intended for something else.
pub fn audit_subject_if_agent_known(agent: &SpiffeId) -> impl Fn(&State) -> String {
    move |state| match state.agent_record(agent) {
        Some(_) => agent.to_string(),
        None => String::new(),
    }
}

/// Returns the audit action for a command that can be triggered by an unauthenticated caller.
fn leaf_action(body: &command::Body) -> &'static str {
    match body {
        command::Body::AttestNode(_) => "agent.attest",
        command::Body::RecordResume(_) => "agent.resume",
        command::Body::AdmitServer(_) => "server.admit",
        command::Body::PutOperator(_) => "operator.sign-in",
        command::Body::ExchangeToken(_) => "token.exchange",
        command::Body::ApproveAction(_) => "request.approve",
        _ => "request",
    }
}

/// Converts the rejection of a whole command into an error.
///
/// # Errors
/// Fails if the state rejected the command.
pub fn check_accepted(result: &CommandResult) -> Result<(), ApiError> {
    match result.refusal() {
        Refusal::Unspecified => Ok(()),
        refusal => Err(ApiError::Refused {
            kind: refusal,
            detail: result.detail.clone(),
        }),
    }
}

/// Returns the request's idempotency key, if it has one.
///
/// # Errors
/// Fails if the key is malformed.
pub fn parse_idempotency_key<T>(request: &Request<T>) -> Result<Option<[u8; 16]>, ApiError> {
    let Some(value) = request.metadata().get(IDEMPOTENCY_HEADER) else {
        return Ok(None);
    };
    let key = <[u8; 16] as hex::FromHex>::from_hex(value.as_bytes());
    let malformed = |_| ApiError::invalid(IDEMPOTENCY_HEADER, "must be 32 hexadecimal digits");
    key.map(Some).map_err(malformed)
}
