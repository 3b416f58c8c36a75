//! The job that automatically prepares, proves, publishes, activates and retires authorities.
//!
//! The next steps are a function of the state and the time (`mintmark_queries::rotation`) and are recomputed on every
//! run, so any server can resume an interrupted rotation. Steps are normally performed by the leader. Because the
//! leader may be sealed, a follower takes over any step that is overdue, and the state machine rejects duplicate steps.
//! A cold start does not require operator intervention.
//!
//! An X.509 authority that involves an upstream CA is prepared by `upstream::watch` instead, so that a slow upstream
//! does not delay other steps.
//!
//! The same job performs operator-requested replacements, and replaces the vault's data key and the trust-domain key.
//! The schedule is in `mintmark_identity::rotation`, and the state tracks pending acknowledgements.

mod reconnect_grace;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::vault::keyring::{
    Keyring, KeyringError, RecordKind, SealedRecord, authority_record_name,
};
use futures_util::future::BoxFuture;
use mintmark_consensus::{Consensus, ProposeError, RaftRole};
use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_proto::mintmark::raft::v1::{
    ActivateAuthority, Actor, PrepareAuthority, ProveAuthority, PruneExpired, PublishAuthority,
    Refusal, RemoveServer, RetireAuthority, RevokeAuthority, TaintAuthority, command,
};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind};
use mintmark_queries::renewal_pace::{planning_pause, renewal_spread};
use mintmark_queries::rotation::{
    RotationStep, authorities_needing_key_proof, due_steps, is_private_key_needed,
    newest_x509_authority, pending_x509_authority,
};
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::time::Instant;

use self::reconnect_grace::{RECONNECT_TIME, ReconnectGrace};
use super::data_key::{DataKeyError, DataKeyStepDraft};
use super::lifecycle::{
    LifecycleError, NewAuthoritySpec, create_authority, create_intermediate_authority,
    prove_key_usable,
};
use super::trust_domain_key_change;
use super::upstream::watch::UpstreamStatus;
use super::upstream::{UpstreamError, UpstreamSetting};
use mintmark_state::{State, authority_kind_name};

/// How often the job runs unless it is woken earlier.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between runs triggered by state changes.
const WAKE_PAUSE: Duration = Duration::from_millis(20);
/// How long a step must be overdue before a follower performs it.
pub(super) const FOLLOWER_TAKEOVER_DELAY: Duration = Duration::from_secs(15);
/// Initial and maximum backoff after a failure.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// How often expired records are pruned from the state.
const PRUNE_PERIOD: Duration = Duration::from_secs(60);

/// An error performing a rotation step.
#[derive(Debug, Error)]
pub enum RotationError {
    /// A key could not be decrypted.
    #[error("the vault is unavailable")]
    Keyring(#[from] KeyringError),
    /// The key, certificate or proof could not be created.
    #[error("cannot create or verify the authority")]
    Lifecycle(#[from] LifecycleError),
    #[error("the upstream CA {name} did not sign")]
    Upstream { name: String, source: UpstreamError },
    /// A self-signed authority would change the root that relying parties trust.
    #[error(
        "the cluster's authorities are signed by an upstream CA, and this server's configuration names none: copy the \
         `upstream` section from another server, or set `upstream.none` to return to a self-signed CA"
    )]
    UpstreamNotConfigured,
    #[error(
        "an offline CA signs the cluster's X.509 authorities: run `mintmark authority csr`, have the CSR signed, and \
         run `mintmark authority import`"
    )]
    ImportNeeded,
    #[error("cannot import the certificate: {0}")]
    ImportRejected(String),
    #[error("cannot rotate the data key")]
    DataKey(#[from] DataKeyError),
    /// The command could not be proposed.
    #[error("cannot commit the rotation step")]
    Propose(#[from] ProposeError),
    /// The replicated state rejected the step.
    #[error("the rotation step was rejected: {0}")]
    Refused(String),
    /// There is no cluster yet.
    #[error("the cluster is not initialized")]
    NotInitialized,
}

#[derive(Debug, Clone)]
pub struct AuthorityRotation(pub(super) Arc<RotationJob>);

#[derive(Debug)]
pub(super) struct RotationJob {
    pub host: Host,
    pub consensus: Consensus,
    pub keyring: Arc<Keyring>,
    pub upstream: UpstreamSetting,
    pub upstream_status: Mutex<UpstreamStatus>,
    pub upstream_waker: LoopWaker,
    /// Held while the upstream signs, so that the job and an operator do not both obtain a certificate.
    upstream_call: tokio::sync::Mutex<()>,
    loop_waker: LoopWaker,
}

impl AuthorityRotation {
    #[must_use]
    pub(crate) fn start(keyring: Arc<Keyring>, upstream: UpstreamSetting, tasks: &Tasks) -> Self {
        let wake = LoopWaker::new();
        let rotation = Self(Arc::new(RotationJob {
            host: keyring.host.clone(),
            consensus: keyring.consensus.clone(),
            keyring,
            upstream,
            upstream_status: Mutex::default(),
            upstream_waker: LoopWaker::new(),
            upstream_call: tokio::sync::Mutex::new(()),
            loop_waker: wake.clone(),
        }));
        let schedule =
            PeriodicSchedule::new(CHECK_INTERVAL, wake.clone(), tasks.cancellation_token());
        tasks.spawn("rotation", rotation.clone().run(schedule));
        let (mut applied, token) = (
            rotation.0.consensus.watch_changes(),
            tasks.cancellation_token(),
        );
        let changed = async move || applied.changed().await.is_ok();
        tasks.spawn(
            "rotation wake",
            wake.wake_after_changes(changed, WAKE_PAUSE, token),
        );
        rotation
    }

    /// Wakes the job immediately.
    pub fn run_now(&self) {
        self.0.loop_waker.wake();
    }

    /// Prepares an authority outside the rotation schedule, and returns its ID.
    ///
    /// # Errors
    /// If the vault is sealed, or the state machine rejects the command.
    pub fn prepare_authority(
        &self,
        kind: AuthorityKind,
        actor: Actor,
    ) -> BoxFuture<'_, Result<String, RotationError>> {
        Box::pin(async move {
            if kind == AuthorityKind::X509 {
                self.0.upstream.allow_retry().await;
            }
            let id = self.0.prepare(kind, false, actor).await?;
            // Clears the report of an earlier failure.
            self.0.upstream_waker.wake();
            self.run_now();
            Ok(id)
        })
    }

    async fn run(self, mut schedule: PeriodicSchedule) {
        let job = &self.0;
        let mut proofs = StepAttempt::new();
        let mut due: Vec<(RotationStep, StepAttempt)> = Vec::new();
        let mut pruned = Instant::now();
        let mut grace = ReconnectGrace::new(job.host.clock.now());
        while schedule.next().await {
            if proofs.may_try() {
                let outcome = job.prove_all().await;
                proofs.record(&outcome, job.host.entropy.as_ref());
            }
            let (now, node_id) = (job.host.clock.now(), job.keyring.node_id());
            let may_skip = grace.may_skip(job, now);
            let steps = job.consensus.read(|state| {
                let mut steps = due_steps(state, node_id, now);
                steps.retain(|step| may_skip || !step.skips_parties(state, now));
                steps
            });
            // Steps that are still due keep their backoff. Steps that another server completed are dropped.
            due.retain(|(step, _)| steps.contains(step));
            for step in steps {
                if !due.iter().any(|(known, _)| *known == step) {
                    if job.involves_upstream(&step) {
                        job.upstream_waker.wake();
                    }
                    due.push((step, StepAttempt::new()));
                }
            }
            for (step, attempt) in &mut due {
                job.attempt(step, attempt).await;
            }
            pruned = job.prune(pruned).await;
            let pause = job.consensus.read(planning_pause);
            if due.is_empty() && pause > WAKE_PAUSE {
                tokio::time::sleep(pause.min(CHECK_INTERVAL)).await;
            }
        }
    }
}

/// The retry state of one step.
#[derive(Debug)]
struct StepAttempt {
    since: Instant,
    not_before: Option<Instant>,
    backoff: Backoff,
}

impl StepAttempt {
    fn new() -> Self {
        let backoff = Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1);
        Self {
            since: Instant::now(),
            not_before: None,
            backoff,
        }
    }

    /// Returns true once the backoff has elapsed. Each step needs its own delay, because even a rejected command is
    /// applied and immediately wakes the job.
    fn may_try(&self) -> bool {
        self.not_before.is_none_or(|at| Instant::now() >= at)
    }

    fn record(&mut self, outcome: &Result<(), RotationError>, entropy: &dyn Entropy) {
        match outcome {
            Ok(()) => {
                self.not_before = None;
                self.backoff.reset();
            }
            Err(error) => {
                let pause = self.backoff.next_delay(draw_u64(entropy));
                self.not_before = Instant::now().checked_add(pause);
                tracing::debug!(error = %describe_with_causes(error), ?pause, "the rotation step failed; retrying later");
            }
        }
    }
}

impl RotationJob {
    /// Proves that this server can use the key of every pending authority.
    async fn prove_all(&self) -> Result<(), RotationError> {
        let node_id = self.keyring.node_id();
        let (due, in_use, data_key) = self.consensus.read(|state| {
            let due: Result<Vec<(Authority, SealedRecord)>, KeyringError> =
                authorities_needing_key_proof(state, node_id)
                    .into_iter()
                    .map(|authority| {
                        let record =
                            SealedRecord::find(state, node_id, &authority_record_name(&authority))?;
                        Ok((authority, record))
                    })
                    .collect();
            let in_use: BTreeSet<String> = state
                .all_authorities()
                .filter(|authority| is_private_key_needed(authority))
                .map(|authority| authority.id.clone())
                .collect();
            let oldest = state.wrapped_data_keys(node_id).next();
            (due, in_use, oldest.map_or(0, |key| key.version))
        });
        self.keyring.retain_authority_keys(&in_use);
        self.keyring.vault.forget_data_keys_before(data_key);
        for (authority, record) in due? {
            let key = self.keyring.authority_key(&authority.id, &record)?;
            let signature = prove_key_usable(&authority, &key, node_id)?;
            let body = ProveAuthority {
                authority_id: authority.id,
                node_id,
                signature,
            };
            self.propose(command::Body::ProveAuthority(body), self.actor())
                .await?;
        }
        Ok(())
    }

    /// Attempts a step if this server is the leader or the step is overdue, subject to backoff.
    async fn attempt(&self, step: &RotationStep, attempt: &mut StepAttempt) {
        let leads = self.consensus.role() == RaftRole::Leader;
        if !attempt.may_try() || (!leads && attempt.since.elapsed() < FOLLOWER_TAKEOVER_DELAY) {
            return;
        }
        let now = self.host.clock.now();
        let delay = self.consensus.read(|state| step.delay(state, now));
        if attempt.since.elapsed() < delay || self.involves_upstream(step) {
            return;
        }
        // A server that has just returned, or was only just asked to confirm, must not lose its membership.
        if let RotationStep::RemoveServer { node_id } = step
            && (attempt.since.elapsed() < RECONNECT_TIME
                || self.consensus.reachable_members().contains(node_id))
        {
            return;
        }
        let outcome = self.perform(step).await;
        attempt.record(&outcome, self.host.entropy.as_ref());
        match outcome {
            Ok(()) => {
                match step {
                    RotationStep::DataKey(step) => {
                        tracing::info!(?step, "rotating the data key")
                    }
                    RotationStep::TrustDomainKey => {
                        tracing::info!("rotating the trust-domain key")
                    }
                    RotationStep::RemoveServer { node_id } => tracing::warn!(
                        node_id,
                        "removed an unreachable server that blocked the replacement of the compromised trust-domain key"
                    ),
                    step => tracing::info!(?step, "authority rotation advanced"),
                }
                self.loop_waker.wake();
            }
            // Warn only once: the step is retried every few seconds, possibly for hours.
            Err(error) if attempt.backoff.consecutive_failures() > 1 => {
                tracing::debug!(?step, error = %describe_with_causes(&error), "cannot rotate an authority yet");
            }
            Err(error) => {
                tracing::warn!(
                    ?step,
                    error = %describe_with_causes(&error),
                    "failed to rotate an authority; retrying. `mintmark authority list` shows the deadline, and \
                     `mintmark cluster status` shows the state of the servers"
                );
            }
        }
    }

    async fn perform(&self, step: &RotationStep) -> Result<(), RotationError> {
        let body = match step {
            RotationStep::Prepare { kind, cold_start } => {
                return self
                    .prepare(*kind, *cold_start, self.actor())
                    .await
                    .map(drop);
            }
            RotationStep::Publish { id } => command::Body::PublishAuthority(PublishAuthority {
                authority_id: id.clone(),
            }),
            RotationStep::Activate { id, ground } => {
                command::Body::ActivateAuthority(ActivateAuthority {
                    authority_id: id.clone(),
                    ground: (*ground).into(),
                })
            }
            RotationStep::Retire { id } => command::Body::RetireAuthority(RetireAuthority {
                authority_id: id.clone(),
            }),
            RotationStep::Taint { id } => command::Body::TaintAuthority(TaintAuthority {
                authority_id: id.clone(),
                spread_seconds: self.spread(id).unwrap_or_default().as_secs(),
            }),
            RotationStep::Revoke { id } => command::Body::RevokeAuthority(RevokeAuthority {
                authority_id: id.clone(),
            }),
            RotationStep::RemoveServer { node_id } => command::Body::RemoveServer(RemoveServer {
                node_id: *node_id,
                compromised: false,
            }),
            RotationStep::DataKey(step) => {
                let node_id = self.keyring.node_id();
                let draft = self
                    .consensus
                    .read(|state| DataKeyStepDraft::from_state(state, node_id, step));
                draft?.into_command(&self.keyring, self.host.entropy.as_ref())?
            }
            RotationStep::TrustDomainKey => {
                let node_id = self.keyring.node_id();
                let draft = self.consensus.read(|state| {
                    trust_domain_key_change::TrustDomainKeyDraft::from_state(state, node_id)
                });
                draft?.into_command(&self.keyring, self.host.entropy.as_ref())?
            }
        };
        self.propose(body, self.actor()).await?;
        Ok(())
    }

    fn spread(&self, id: &str) -> Option<Duration> {
        let quota = self.host.cpu.quota();
        let now = self.host.clock.now();
        self.consensus
            .read(|state| Some(renewal_spread(state, state.authority(id)?, quota, now)))
    }

    pub fn prepare(
        &self,
        kind: AuthorityKind,
        cold_start: bool,
        actor: Actor,
    ) -> BoxFuture<'_, Result<String, RotationError>> {
        Box::pin(async move {
            let is_x509 = kind == AuthorityKind::X509;
            let _call = match &self.upstream {
                UpstreamSetting::Authority(_) if is_x509 => Some(self.upstream_call.lock().await),
                _ => None,
            };
            let (trust_domain, settings) = self
                .consensus
                .read(|state| Some((state.trust_domain()?.clone(), state.settings()?.clone())))
                .ok_or(RotationError::NotInitialized)?;
            // Fail before generating keys if this server is sealed.
            self.keyring.newest_data_key()?;
            let (trust_domain, settings) = (&trust_domain, &settings);
            let spec = NewAuthoritySpec {
                trust_domain,
                settings,
                kind,
                now: self.host.clock.now(),
            };
            let pending =
                |state: &State| pending_x509_authority(state).filter(|_| is_x509).cloned();
            let pending = self.consensus.read(pending);
            let is_foreign = |one: &&Authority| !one.offline && self.upstream.would_replace(one);
            let abandoned = pending.as_ref().filter(is_foreign);
            let made = match &self.upstream {
                UpstreamSetting::Authority(upstream) if is_x509 => {
                    // Fail early. The state machine would also reject this, but only after the upstream had issued a real
                    // certificate.
                    if let (Some(pending), None) = (&pending, abandoned) {
                        let detail = format!("authority {} is already prepared", pending.id);
                        return Err(RotationError::Refused(detail));
                    }
                    let made = create_intermediate_authority(&spec, &**upstream, &self.host).await;
                    let name = upstream.name();
                    made.map_err(|source| RotationError::Upstream { name, source })?
                }
                UpstreamSetting::Unset if is_x509 && self.has_upstream_chain() => {
                    return Err(RotationError::UpstreamNotConfigured);
                }
                UpstreamSetting::Offline(_) if is_x509 && self.has_upstream_chain() => {
                    return Err(RotationError::ImportNeeded);
                }
                _ => create_authority(&spec, self.host.entropy.as_ref())?,
            };
            // Retire the pending successor only after the new authority has been signed, so that the cluster keeps it if
            // the new upstream is down.
            if let Some(abandoned) = abandoned {
                let authority_id = abandoned.id.clone();
                let body = command::Body::RetireAuthority(RetireAuthority { authority_id });
                self.propose(body, self.actor()).await?;
            }
            let id = made.authority.id.clone();
            // Reread the data key, since the upstream call may have taken a while.
            let name = authority_record_name(&made.authority);
            let key = self.keyring.seal(RecordKind::Authority, &name, &made.key)?;
            let (authority, key) = (Some(made.authority), Some(key));
            let body = PrepareAuthority {
                authority,
                key,
                cold_start,
            };
            self.propose(command::Body::PrepareAuthority(body), actor)
                .await?;
            tracing::info!(authority_id = %id, kind = authority_kind_name(kind), cold_start, "authority prepared");
            Ok(id)
        })
    }

    /// Returns true if the newest X.509 authority was signed by an upstream CA.
    fn has_upstream_chain(&self) -> bool {
        self.consensus.read(|state| {
            newest_x509_authority(state).is_some_and(|one| !one.upstream_chain.is_empty())
        })
    }

    /// Returns true if the step prepares an X.509 authority that will be signed by an upstream CA, or whose predecessor
    /// was.
    pub fn involves_upstream(&self, step: &RotationStep) -> bool {
        matches!(step, RotationStep::Prepare { kind, .. } if *kind == AuthorityKind::X509)
            && (matches!(self.upstream, UpstreamSetting::Authority(_)) || self.has_upstream_chain())
    }

    /// Periodically prunes expired records from the state.
    async fn prune(&self, last: Instant) -> Instant {
        if last.elapsed() < PRUNE_PERIOD || self.consensus.role() != RaftRole::Leader {
            return last;
        }
        let body = command::Body::PruneExpired(PruneExpired {});
        if let Err(error) = self.propose(body, self.actor()).await {
            tracing::debug!(error = %describe_with_causes(&error), "failed to prune expired records");
        }
        Instant::now()
    }

    pub async fn propose(&self, body: command::Body, actor: Actor) -> Result<(), RotationError> {
        let proposed = self.consensus.propose(body, actor, None).await?;
        if proposed.result.refusal() != Refusal::Unspecified {
            return Err(RotationError::Refused(proposed.result.detail));
        }
        Ok(())
    }

    pub fn actor(&self) -> Actor {
        Actor::server(self.keyring.node_id())
    }
}
