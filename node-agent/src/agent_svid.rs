//! Manages the agent's own SVID: attests, renews at half of its TTL, resumes after an outage, and publishes the result
//! to TLS.
//!
//! - The key for a request is on disk before the request is sent.
//! - An agent that cannot write to disk keeps its identity, but does not rotate its key.
//! - An expired SVID is never presented.
//! - The identity is deleted from memory and disk only if the agent is banned or evicted. It is kept if the servers
//!   merely do not recognize the agent, since they may have lost data.

use std::{sync::Arc, time::Duration};

use mintmark_identity::{clock::Timestamp, entropy::draw_u64, trust_domain::TrustDomain};
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::renewal_timer::sleep_until_renewal;
use mintmark_runtime::{Host, error_text};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::{
    attempts::{AttemptFailure, AttemptHistory},
    post_quantum::PostQuantumSwitch,
    refusal::{CurrentServerRefusal, RefusalReason},
    store::{IdentityStore, IdentityStoreError, StoredIdentity},
    superseded::SupersededSvidWatch,
};
use crate::{
    attestation::NodeAttestor,
    cache::{AgentCache, rotation_plan::max_renewal_retry_delay, state::AgentState},
    code,
    config::AttestationEvidence,
    connection::{Connection, ServerClient, machine::CallKind, timing::RETRY_FIRST},
    grpc_status::is_classical_key_refused,
    log_check::AuditLogCheckQueue,
    metrics::Metrics,
    pinning::{PinnedTrustDomainKey, statement_status},
    remote_issuer::BackgroundSlot,
    server_tls::OwnSvid,
    trust::ServerTrust,
    verify,
};

mod attempts;
mod attesting;
mod denial;
mod pacing;
pub mod post_quantum;
pub mod refusal;
mod renewing;
mod resume;
pub mod store;
pub mod superseded;

/// Delay before retrying to save an SVID.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A failure that stops the agent and requires operator action.
#[derive(Debug, thiserror::Error)]
pub enum FatalAgentError {
    #[error(
        "{}: the trust domain has banned the agent {agent_id}",
        code::LOCAL_AGENT_BANNED
    )]
    Banned { agent_id: String },
    /// The agent was evicted, and its join token cannot be reused.
    #[error(
        "{}: the trust domain has evicted the agent {agent_id}, or its record expired after more than 30 days \
         offline; it needs a new join token to attest again. On a cloud VM, restart the agent to see the command \
         that readmits it",
        code::LOCAL_AGENT_EVICTED
    )]
    Evicted { agent_id: String },
    /// The server rejected the attestation evidence.
    #[error(
        "{}: the server refused the attestation: {reason}",
        code::JOIN_TOKEN_REFUSED
    )]
    Refused {
        /// The server's error message.
        reason: String,
    },
    #[error(
        "{}: the agent has no identity and no attestation credentials",
        code::NOTHING_TO_ATTEST_WITH
    )]
    NothingToAttestWith,
    #[error("{}: cannot save the agent's identity", code::DISK)]
    Store(#[from] IdentityStoreError),
}

/// Obtains and renews the agent's own SVID.
#[derive(Debug)]
pub struct AgentSvidManager {
    pub host: Host,
    pub trust_domain: TrustDomain,
    pub store: IdentityStore,
    /// `None` if the agent has no evidence.
    pub attestor: Option<Box<dyn NodeAttestor>>,
    /// The source of the evidence. An operator may place a new token there.
    pub evidence: AttestationEvidence,
    /// The reason that servers currently reject the agent, if any.
    pub server_refusal: CurrentServerRefusal,
    /// The SVID that the agent presents to servers.
    pub own_svid: OwnSvid,
    pub servers: ServerClient,
    /// The authorities used to verify servers.
    pub trust: ServerTrust,
    /// Used to fetch a bundle when the agent has no valid one.
    pub pinned_trust_domain_key: PinnedTrustDomainKey,
    pub cache: AgentCache,
    /// The last version assigned to an SVID of the agent. Versions are never reused.
    pub last_svid_version: u64,
    /// Signals that servers have seen a newer SVID of this agent.
    pub superseded_svid_watch: SupersededSvidWatch,
    /// Serial number of the SVID that was renewed with its existing key because a new key could not be saved.
    pub recertified_serial: Option<String>,
    pub background_slot: BackgroundSlot,
    /// Whether the agent has an update stream.
    pub connected: watch::Receiver<bool>,
    pub post_quantum: PostQuantumSwitch,
    /// Checks a sample of the agent's SVIDs against the audit log.
    pub audit_log_checks: AuditLogCheckQueue,
    pub metrics: Arc<Metrics>,
}

/// The next action for the agent's identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum IdentityStep {
    Attest,
    Renew,
    Resume,
    Wait(Timestamp),
}

/// The status of the current SVID under the trust bundle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OwnSvidStatus {
    /// Peers accept it.
    Good,
    /// The SVID's authority is tainted, so the SVID must be renewed early, at the given time.
    Tainted(Timestamp),
    /// Peers reject the SVID, because it has expired or its authority was removed from the bundle.
    Refused,
}

fn next_step(
    identity: Option<&StoredIdentity>,
    own_svid_status: OwnSvidStatus,
    now: Timestamp,
) -> IdentityStep {
    let Some(own) = identity else {
        return IdentityStep::Attest;
    };
    let due = match own_svid_status {
        OwnSvidStatus::Refused => return IdentityStep::Resume,
        OwnSvidStatus::Tainted(at) => own.renew_at.min(at),
        OwnSvidStatus::Good => own.renew_at,
    };
    if due <= now {
        IdentityStep::Renew
    } else {
        IdentityStep::Wait(due)
    }
}

/// Caps a retry delay, so that the agent can still renew if a server recovers before the SVID expires.
fn cap_retry_delay(pause: Duration, end: Option<Timestamp>, now: Timestamp) -> Duration {
    let end = end.filter(|end| *end > now);
    end.map_or(pause, |end| {
        pause.min(max_renewal_retry_delay(now, end, RETRY_FIRST))
    })
}

/// Returns the maximum time between checks. Periodic checks are needed because a forward clock jump can expire the SVID
/// without waking the agent, and servers would then reject it.
fn clock_recheck_interval(identity: Option<&StoredIdentity>) -> Duration {
    identity.map_or(Duration::MAX, |own| own.svid.validity().lifetime() / 20)
}

/// Completes when the SVID being renewed expires. Servers no longer accept the SVID at that point, so the agent must
/// stop waiting and resume with its key.
async fn lapsed(step: IdentityStep, identity: Option<&StoredIdentity>, now: Timestamp) {
    let Some(own) = identity.filter(|_| step == IdentityStep::Renew) else {
        return std::future::pending().await;
    };
    let left = own.svid.validity().not_after.since(now);
    // The SVID is still valid at exactly `not_after`.
    let left = left.saturating_add(Duration::from_millis(1));
    tokio::time::sleep(left.max(RETRY_FIRST)).await;
}

/// Returns a test for changes since `seen` that affect the agent's own SVID: a denial, a taint, or its schedule.
fn affects_own_svid(seen: &AgentState) -> impl Fn(&AgentState) -> bool + use<> {
    let tainted = Arc::clone(&seen.tainted_authorities);
    let schedules = Arc::clone(&seen.taint_schedules);
    move |state| {
        state.denial.is_some()
            || !Arc::ptr_eq(&state.tainted_authorities, &tainted)
            || !Arc::ptr_eq(&state.taint_schedules, &schedules)
    }
}

impl AgentSvidManager {
    /// Runs until `stop` is cancelled.
    ///
    /// # Errors
    /// Returns a [`FatalAgentError`] if operator action is required.
    pub async fn run(
        mut self,
        mut identity: Option<StoredIdentity>,
        stop: CancellationToken,
    ) -> Result<(), FatalAgentError> {
        self.renew_if_in_pod(identity.as_mut());
        let mut attempts = AttemptHistory::new();
        let mut states = self.cache.watch();
        let mut trust = self.trust.watch_bundle_changes();
        let mut kept = true;
        loop {
            let now = self.host.clock.now();
            // Retry a failed save: the agent needs the SVID after a restart.
            if let Some(own) = identity.as_ref().filter(|_| !kept) {
                kept = self.keep(own).await;
            }
            // Mark the bundle as seen before reading it, so that a change during the step below interrupts the next
            // wait immediately.
            trust.mark_unchanged();
            let (denied, news, standing) = {
                let state = Arc::clone(&states.borrow_and_update());
                let standing = self.standing(identity.as_ref(), &state, now);
                (state.denial, affects_own_svid(&state), standing)
            };
            // Withdraw an SVID that the servers reject, so that its consumers wait for a new SVID.
            self.show(
                identity
                    .as_ref()
                    .filter(|_| standing != OwnSvidStatus::Refused),
            );
            // A ban or eviction stops the agent, unless it can attest again.
            if let Some(denial) = denied {
                self.reset_after_denial(denial, identity.take().as_ref())
                    .await?;
                continue;
            }
            let step = self.sooner_if_superseded(next_step(identity.as_ref(), standing, now), now);
            let step = self.follow_post_quantum_mode(step, identity.as_ref(), now);
            let wait = match step {
                IdentityStep::Wait(at) => {
                    at.since(now).min(clock_recheck_interval(identity.as_ref()))
                }
                step => match self.perform(step, identity.as_ref(), &stop).await {
                    Some(Ok(fresh)) => {
                        attempts.record_success();
                        kept = self.keep(&fresh).await;
                        self.adopt(&fresh, identity.as_ref());
                        identity = Some(fresh);
                        continue;
                    }
                    // This is not a failure, so the next step starts immediately.
                    Some(Err(AttemptFailure::Interrupted)) => continue,
                    Some(Err(failure)) => {
                        // Keep an earlier refusal after a timeout. It is cleared only by a successful attempt.
                        if let Some(reason) = failure.refusal_reason() {
                            self.server_refusal.set(Some(reason));
                        }
                        let draw = draw_u64(self.host.entropy.as_ref());
                        let pause = attempts.pause_after(step, failure, draw)?;
                        identity
                            .as_ref()
                            .map_or(pause, |own| self.cap_pause(pause, own))
                    }
                    None => return Ok(()),
                },
            };
            let mut wait = self.bounded(wait, identity.as_ref());
            if !kept {
                wait = wait.min(SAVE_RETRY_DELAY);
            }
            tokio::select! {
                () = sleep_until_renewal(&*self.host.clock, wait) => {}
                changed = trust.changed() => {
                    if changed.is_err() { return Ok(()) }
                }
                () = self.superseded_svid_watch.wait_for_change() => {}
                changed = states.wait_for(|state| news(state)) => {
                    if changed.is_err() { return Ok(()) }
                }
                () = stop.cancelled() => return Ok(()),
            }
        }
    }

    /// A pause for a request that could wait must not delay an urgent one.
    fn cap_pause(&self, pause: Duration, own: &StoredIdentity) -> Duration {
        let now = self.host.clock.now();
        match self.urgency_of(own)(&self.cache.current(), now).escalates_at {
            Some(at) => pause.min(at.since(now)),
            None => cap_retry_delay(pause, Some(own.svid.validity().not_after), now),
        }
    }

    /// Schedules an earlier renewal if the servers reject this SVID as superseded.
    fn sooner_if_superseded(&mut self, step: IdentityStep, now: Timestamp) -> IdentityStep {
        let IdentityStep::Wait(at) = step else {
            self.superseded_svid_watch.reset();
            return step;
        };
        let identity = self.servers.svid_version();
        let draw = draw_u64(self.host.entropy.as_ref());
        match self
            .superseded_svid_watch
            .replacement_time(identity, now, draw)
        {
            Some(sooner) if sooner <= now => IdentityStep::Renew,
            Some(sooner) => IdentityStep::Wait(at.min(sooner)),
            None => step,
        }
    }

    fn standing(
        &self,
        identity: Option<&StoredIdentity>,
        state: &AgentState,
        now: Timestamp,
    ) -> OwnSvidStatus {
        let Some(own) = identity else {
            return OwnSvidStatus::Good;
        };
        // Certificate verification has one-second resolution, but servers are more precise.
        if own.svid.validity().not_after < now {
            return OwnSvidStatus::Refused;
        }
        match verify::own_svid_authority_id(&own.chain, &self.trust.current_authorities(), now) {
            None => OwnSvidStatus::Refused,
            Some(authority) => state
                .taint_replacement_time(&authority)
                .map_or(OwnSvidStatus::Good, OwnSvidStatus::Tainted),
        }
    }

    /// Caps a wait at the SVID's expiry, and at one minute in case the clock jumps.
    fn bounded(&self, wait: Duration, identity: Option<&StoredIdentity>) -> Duration {
        // Read the clock again, since a failed attempt may have taken a while.
        let now = self.host.clock.now();
        let end = identity
            .map(|own| own.svid.validity().not_after)
            .filter(|end| *end >= now);
        let end = end.map_or(Duration::MAX, |end| {
            end.since(now).saturating_add(Duration::from_millis(1))
        });
        wait.min(end).min(Duration::from_secs(60))
    }

    /// Presents or withdraws the SVID. An SVID that appeared to be expired because of an incorrect clock is presented
    /// again once the clock is corrected.
    fn show(&mut self, accepted: Option<&StoredIdentity>) {
        let is_shown = self.servers.svid_version() != 0;
        match accepted {
            Some(own) if !is_shown => self.present(own),
            None if is_shown => {
                self.own_svid.set(None);
                self.servers.set_svid_version(0);
            }
            Some(_) | None => {}
        }
        let end = accepted.map_or(0, |own| own.svid.validity().not_after.unix_secs());
        self.metrics.agent_svid_expiry.set(end);
    }

    /// Saves a new SVID and returns whether that succeeded. An unsaved SVID is still used: its key is on disk, so the
    /// agent can resume after a restart.
    async fn keep(&self, identity: &StoredIdentity) -> bool {
        let identity = identity.clone();
        let kept = self.store.run(move |store| store.save(&identity)).await;
        if let Err(error) = &kept {
            tracing::error!(
                code = %code::DISK, error = error_text::describe_with_causes(error),
                "failed to save the new agent SVID; using it now and saving it later"
            );
        }
        kept.is_ok()
    }

    fn adopt(&mut self, identity: &StoredIdentity, last: Option<&StoredIdentity>) {
        if last.is_some_and(|last| last.svid.spiffe_id() != identity.svid.spiffe_id()) {
            // The cached entries belonged to the previous agent ID.
            self.cache.update(AgentState::reset);
        }
        self.server_refusal.set(None);
        let validity = identity.svid.validity();
        tracing::info!(
            agent_id = %identity.svid.spiffe_id(), serial = identity.svid.serial(),
            not_after = %validity.not_after, "received a new agent SVID"
        );
        self.present(identity);
    }

    /// Presents the SVID on new connections, and reconnects.
    fn present(&mut self, identity: &StoredIdentity) {
        self.own_svid.set(Some(Arc::clone(&identity.svid)));
        self.post_quantum.record_reconnect(&self.trust);
        self.last_svid_version = self.last_svid_version.saturating_add(1);
        self.servers.set_svid_version(self.last_svid_version);
    }

    /// Performs one step. Returns `None` if the agent is stopping.
    async fn perform(
        &mut self,
        step: IdentityStep,
        identity: Option<&StoredIdentity>,
        stop: &CancellationToken,
    ) -> Option<Result<StoredIdentity, AttemptFailure>> {
        tracing::debug!(?step, "the agent's SVID");
        let lapsed = lapsed(step, identity, self.host.clock.now());
        let revoked = self.wait_for_revocation(identity.filter(|_| step == IdentityStep::Renew));
        let doing = async {
            // A configured bundle with only ML-DSA roots verifies the servers, but not a classical SVID of this agent.
            if self.trust.is_usable(self.host.clock.now())
                && self.trust.current_authorities().bundle().x509.is_empty()
            {
                self.update_bundle()
                    .await
                    .map_err(|status| AttemptFailure::from_status(&status))?;
            }
            match (self.request_paced(step, identity).await, identity) {
                // Only an operator can distinguish the real servers from an impostor.
                (Err(AttemptFailure::KeyMismatch(_)), Some(own)) => {
                    let (state, agent) = (self.cache.current(), own.svid.spiffe_id());
                    Err(AttemptFailure::Refused(
                        RefusalReason::trust_domain_key_mismatch(&state, agent),
                    ))
                }
                (done, _) => done,
            }
        };
        tokio::select! {
            biased;
            // If a response arrives just as the SVID expires, prefer the response.
            done = doing => Some(done),
            () = lapsed => Some(Err(AttemptFailure::Interrupted)),
            () = revoked => Some(Err(AttemptFailure::Interrupted)),
            () = stop.cancelled() => None,
        }
    }

    /// Ends when a new bundle no longer verifies this SVID. Only a hung server would then keep its renewal waiting, while
    /// the others reject the agent's connections.
    fn wait_for_revocation<'a>(
        &self,
        own: Option<&'a StoredIdentity>,
    ) -> impl Future<Output = ()> + use<'a> {
        let (trust, clock) = (self.trust.clone(), Arc::clone(&self.host.clock));
        let mut changes = trust.watch_bundle_changes();
        async move {
            while let Some(own) = own
                && changes.changed().await.is_ok()
            {
                if verify::own_svid_authority_id(
                    &own.chain,
                    &trust.current_authorities(),
                    clock.now(),
                )
                .is_none()
                {
                    return;
                }
            }
            std::future::pending::<()>().await;
        }
    }

    /// Makes a call that obtains the agent's SVID. It returns a denial only if no server contradicts it.
    async fn call<T, F>(
        &self,
        urgency: Urgency,
        request: impl Fn(Connection) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let calling = self
            .servers
            .call_as(CallKind::OwnSvid, urgency, |connection| {
                let (channel, response) = (connection.channel.clone(), request(connection));
                async move {
                    let status = match response.await {
                        Ok(response) => return Ok(response),
                        Err(status) => status,
                    };
                    let seen = self.cache.current().bundle_epoch_and_sequence();
                    let pinned = &self.pinned_trust_domain_key;
                    // A refused agent has no stream from which to learn that the cluster issues ML-DSA SVIDs.
                    if is_classical_key_refused(&status) && !self.trust.is_post_quantum() {
                        pinned
                            .update_bundle(channel.clone(), &self.trust, seen)
                            .await
                            .ok();
                    }
                    Err(pinned.discard_outdated_denial(status, channel, seen).await)
                }
            });
        calling.await
    }

    /// Fetches the bundle from a server that the current one verifies.
    async fn update_bundle(&self) -> Result<(), Status> {
        let (pinned, seen) = (
            &self.pinned_trust_domain_key,
            self.cache.current().bundle_epoch_and_sequence(),
        );
        let updating = self.call(Urgency::Normal, |connection| async move {
            let updating = pinned.update_bundle(connection.channel, &self.trust, seen);
            updating.await.map_err(statement_status)
        });
        updating.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_comes_back_before_the_expiry_is_asked_before_the_expiry() {
        let now = Timestamp::from_unix_secs(100);
        let (long, short) = (Duration::from_secs(20), Duration::from_millis(300));
        let end = |seconds| Some(now.saturating_add(Duration::from_secs(seconds)));
        let cases = [
            ("there is time", long, end(3_600), long),
            (
                "a quarter of the rest",
                long,
                end(12),
                Duration::from_secs(3),
            ),
            ("the pause is shorter", short, end(12), short),
            ("at the very end", long, end(0), long),
            (
                "just before",
                short,
                Some(now.saturating_add(short)),
                RETRY_FIRST,
            ),
            (
                "it has expired",
                long,
                Some(Timestamp::from_unix_secs(99)),
                long,
            ),
            ("there is none", long, None, long),
        ];
        for (case, pause, end, expected) in cases {
            assert_eq!(cap_retry_delay(pause, end, now), expected, "{case}");
        }
    }
}
