//! The agent's own SVID: attested once, renewed at half life, resumed after an outage.
//!
//! Responsible for: deciding which of these is due, doing it with whichever server answers, and
//! publishing the result to TLS. Always holds: the key of every request is on disk before the
//! request; an agent that cannot write to its disk keeps its identity, and only its key does not
//! change; an expired SVID is no longer shown; when the trust domain denies this agent, its
//! identity is removed from memory and disk, and for no other reason: servers that do not know the
//! agent may have lost their data. Not here: the files (`store`), evidence (`attestation`), when it
//! is shown (`attesting`), renewing (`renewing`), resuming (`resume`), what follows from a denial (`denial`), what is said
//! when servers refuse (`refusal`), what failures mean for the next attempt (`attempts`).

use std::{sync::Arc, time::Duration};

use mintmark_identity::{clock::Timestamp, entropy::draw_u64, trust_domain::TrustDomain};
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::{Host, error_text};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::{
    attempts::{AttemptFailure, AttemptHistory},
    refusal::{CurrentServerRefusal, RefusalReason},
    store::{IdentityStore, IdentityStoreError, StoredIdentity},
    superseded::SupersededSvidWatch,
};
use crate::{
    attestation::NodeAttestor,
    cache::{AgentCache, rotation_plan::max_renewal_retry_delay, state::AgentState},
    code,
    config::AttestationEvidence,
    log_check::AuditLogCheckQueue,
    metrics::Metrics,
    pinning::PinnedTrustDomainKey,
    remote_issuer::fail_over_if_urgent,
    server_client::ServerClient,
    server_tls::{ClientTls, OwnSvid},
    trust::ServerTrust,
    verify,
};

mod attempts;
mod attesting;
mod denial;
pub mod refusal;
mod renewing;
mod resume;
pub mod store;
pub mod superseded;

/// Pause after the first failure to renew, and the longest one.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// Pause before an SVID that could not be kept is written again.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Why an agent ends until somebody does something about it.
#[derive(Debug, thiserror::Error)]
pub enum FatalAgentError {
    /// The trust domain has banned it.
    #[error(
        "{}: the trust domain has banned the agent {agent_id}",
        code::AGENT_BANNED
    )]
    Banned { agent_id: String },
    /// The trust domain has evicted it, and a join token works once.
    #[error(
        "{}: the trust domain has evicted the agent {agent_id}; to attest again, it needs a new join token",
        code::AGENT_EVICTED
    )]
    Evicted { agent_id: String },
    /// The server refused its evidence.
    #[error(
        "{}: the server refused the attestation: {reason}",
        code::JOIN_TOKEN_REFUSED
    )]
    Refused {
        /// What the server said.
        reason: String,
    },
    /// It has no identity and no evidence.
    #[error(
        "{}: the agent has no identity and nothing to attest with",
        code::NOTHING_TO_ATTEST_WITH
    )]
    NothingToAttestWith,
    /// Its own files fail it.
    #[error("{}: the agent's identity cannot be saved", code::DISK)]
    Store(#[from] IdentityStoreError),
}

/// Gets the agent's own SVID, and keeps it valid.
#[derive(Debug)]
pub struct AgentSvidManager {
    pub host: Host,
    pub trust_domain: TrustDomain,
    pub store: IdentityStore,
    /// How it attests, if it has evidence.
    pub attestor: Option<Box<dyn NodeAttestor>>,
    /// Where that comes from: somebody may put a new token there.
    pub evidence: AttestationEvidence,
    /// Why servers do not accept it, while they do not.
    pub server_refusal: CurrentServerRefusal,
    /// The SVID that the agent presents to servers.
    pub own_svid: OwnSvid,
    pub servers: ServerClient,
    /// The authorities by which it verifies servers.
    pub trust: ServerTrust,
    /// How it gets a bundle when it has none that is valid.
    pub pinned_trust_domain_key: PinnedTrustDomainKey,
    /// TLS towards servers, for resuming.
    pub tls: ClientTls,
    /// What workloads are served from.
    pub cache: AgentCache,
    /// Number of the SVID that servers are shown. It rises with each new one, and is 0 while there is no valid one.
    pub svid_version: watch::Sender<u64>,
    /// The last number given: no two SVIDs have the same.
    pub last_svid_version: u64,
    /// Whether servers say that another of its SVIDs is in use.
    pub superseded_svid_watch: SupersededSvidWatch,
    /// The serial of the SVID whose own key was certified again, because the disk took no other.
    pub recertified_serial: Option<String>,
    /// Looks some of them up in the audit log.
    pub audit_log_checks: AuditLogCheckQueue,
    pub metrics: Arc<Metrics>,
}

/// What to do for the agent's identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum IdentityStep {
    Attest,
    Renew,
    Resume,
    Wait(Timestamp),
}

/// How the present SVID stands with the bundle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OwnSvidStatus {
    /// Peers accept it.
    Good,
    /// Its authority is tainted: renew it at this time.
    Tainted(Timestamp),
    /// It expired, or its authority left the bundle: nobody accepts it.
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

/// Shortens the pause after a failure, so that a server that comes back before the SVID expires is asked in time.
fn before_it_ends(pause: Duration, end: Option<Timestamp>, now: Timestamp) -> Duration {
    let end = end.filter(|end| *end > now);
    end.map_or(pause, |end| {
        pause.min(max_renewal_retry_delay(now, end, RETRY_FIRST))
    })
}

/// The longest wait. Nothing wakes the agent when the clock is set forward, and servers refuse an expired SVID.
fn look_again(identity: Option<&StoredIdentity>) -> Duration {
    identity.map_or(Duration::MAX, |own| own.svid.validity().lifetime() / 20)
}

/// Waits until the SVID that is being renewed expires. No server accepts it then, so there is no use in waiting for
/// answers: the agent has to resume with its key.
async fn lapsed(step: IdentityStep, identity: Option<&StoredIdentity>, now: Timestamp) {
    let Some(own) = identity.filter(|_| step == IdentityStep::Renew) else {
        return std::future::pending().await;
    };
    let left = own.svid.validity().not_after.since(now);
    // It is still valid at `not_after` itself.
    let left = left.saturating_add(Duration::from_millis(1));
    tokio::time::sleep(left.max(RETRY_FIRST)).await;
}

impl AgentSvidManager {
    /// Runs until the token is cancelled. Ends early only if a person must act.
    ///
    /// # Errors
    /// See [`FatalAgentError`].
    pub async fn run(
        mut self,
        mut identity: Option<StoredIdentity>,
        stop: CancellationToken,
    ) -> Result<(), FatalAgentError> {
        let mut attempts = AttemptHistory::new();
        let mut states = self.cache.watch();
        let mut trust = self.trust.watch_bundle_changes();
        let mut kept = true;
        loop {
            let now = self.host.clock.now();
            // The disk refused it before: the agent needs it there after a restart.
            if let Some(own) = identity.as_ref().filter(|_| !kept) {
                kept = self.keep(own);
            }
            // Marked before the bundle is read, so that a change during the step below ends the next wait at once.
            trust.mark_unchanged();
            let (denied, tainted, standing) = {
                let state = Arc::clone(&states.borrow_and_update());
                let standing = self.standing(identity.as_ref(), &state, now);
                let tainted = Arc::clone(&state.tainted_authorities);
                (state.denial, tainted, standing)
            };
            // An SVID that servers refuse is withdrawn: whoever needs one then waits for the next.
            self.show(
                identity
                    .as_ref()
                    .filter(|_| standing != OwnSvidStatus::Refused),
            );
            // Banned or evicted: that ends the agent, unless it can attest as if it were new.
            if let Some(denial) = denied {
                self.reset_after_denial(denial, identity.take().as_ref())?;
                continue;
            }
            let step = self.sooner_if_superseded(next_step(identity.as_ref(), standing, now), now);
            attempts.begin_step(step);
            let recheck = attempts.bundle_recheck.is_due();
            let wait = match step {
                IdentityStep::Wait(at) => at.since(now).min(look_again(identity.as_ref())),
                step => match self.perform(step, identity.as_ref(), recheck, &stop).await {
                    Some(Ok(fresh)) => {
                        attempts.record_success();
                        kept = self.keep(&fresh);
                        self.adopt(&fresh, identity.as_ref());
                        identity = Some(fresh);
                        continue;
                    }
                    // Its expiry is not a failure: without a pause, the next turn resumes what this one would have
                    // renewed.
                    Some(Err(AttemptFailure::SvidExpired)) => continue,
                    Some(Err(failure)) => {
                        self.server_refusal.set(failure.refusal_reason());
                        let draw = draw_u64(self.host.entropy.as_ref());
                        let Some(pause) = attempts.pause_after(step, failure, draw)? else {
                            // The servers may be unknown only because the bundle is old: ask for it at once.
                            continue;
                        };
                        let end = identity.as_ref().map(|own| own.svid.validity().not_after);
                        before_it_ends(pause, end, self.host.clock.now())
                    }
                    None => return Ok(()),
                },
            };
            let wait = self.bounded(wait, identity.as_ref());
            let wait = if kept {
                wait
            } else {
                wait.min(SAVE_RETRY_DELAY)
            };
            // The cache changes all the time. Only a denial or a taint concerns the agent's own SVID.
            let news = |state: &AgentState| {
                state.denial.is_some() || !Arc::ptr_eq(&state.tainted_authorities, &tainted)
            };
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                changed = trust.changed() => {
                    if changed.is_err() { return Ok(()) }
                    // Servers that the last bundle could not verify may be known now.
                    attempts.bundle_recheck.clear();
                }
                () = self.superseded_svid_watch.wait_for_change() => {}
                changed = states.wait_for(|state| news(state)) => {
                    if changed.is_err() { return Ok(()) }
                }
                () = stop.cancelled() => return Ok(()),
            }
        }
    }

    /// An SVID that servers do not accept any more, because another of this agent is in use, is
    /// replaced before it is due.
    fn sooner_if_superseded(&mut self, step: IdentityStep, now: Timestamp) -> IdentityStep {
        let IdentityStep::Wait(at) = step else {
            self.superseded_svid_watch.reset();
            return step;
        };
        let identity = *self.svid_version.borrow();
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
        // Certificates are verified by the second, and servers are more exact.
        if own.svid.validity().not_after < now {
            return OwnSvidStatus::Refused;
        }
        match verify::own_svid_authority_id(&own.chain, &self.trust.current_authorities(), now) {
            None => OwnSvidStatus::Refused,
            Some(authority) => state
                .taint_replacement_time(&authority, own.jitter_seed)
                .map_or(OwnSvidStatus::Good, OwnSvidStatus::Tainted),
        }
    }

    /// Looks again when the present SVID expires, and now and then in case the clock is set.
    fn bounded(&self, wait: Duration, identity: Option<&StoredIdentity>) -> Duration {
        // An attempt that failed took its time.
        let now = self.host.clock.now();
        let end = identity
            .map(|own| own.svid.validity().not_after)
            .filter(|end| *end >= now);
        let end = end.map_or(Duration::MAX, |end| {
            end.since(now).saturating_add(Duration::from_millis(1))
        });
        wait.min(end).min(Duration::from_secs(60))
    }

    /// Presents the SVID to servers while they accept it. One that a wrong clock had ended is valid again once the
    /// clock is right.
    fn show(&mut self, accepted: Option<&StoredIdentity>) {
        let is_shown = *self.svid_version.borrow() != 0;
        match accepted {
            Some(own) if !is_shown => self.present(own),
            None if is_shown => {
                self.own_svid.set(None);
                self.svid_version.send_replace(0);
            }
            Some(_) | None => {}
        }
        let end = accepted.map_or(0, |own| own.svid.validity().not_after.unix_secs());
        self.metrics.agent_svid_expiry.set(end);
    }

    /// Writes a new SVID, and returns whether that succeeded. If not, it is used all the same: its key is on disk,
    /// so the agent can resume after a restart.
    fn keep(&self, identity: &StoredIdentity) -> bool {
        let kept = self.store.save(identity);
        if let Err(error) = &kept {
            tracing::error!(
                code = %code::DISK, error = error_text::describe_with_causes(error),
                "the agent's new SVID cannot be saved yet; it is used, and saved later"
            );
        }
        kept.is_ok()
    }

    /// Uses a new SVID from now on.
    fn adopt(&mut self, identity: &StoredIdentity, last: Option<&StoredIdentity>) {
        if last.is_some_and(|last| last.svid.spiffe_id() != identity.svid.spiffe_id()) {
            // What the agent may serve was another's.
            self.cache.update(AgentState::reset);
        }
        self.server_refusal.set(None);
        let validity = identity.svid.validity();
        tracing::info!(
            agent_id = %identity.svid.spiffe_id(), serial = identity.svid.serial(),
            not_after = %validity.not_after, "the agent has a new SVID"
        );
        self.present(identity);
    }

    /// Shows an SVID to servers from the next connection on, and makes new ones.
    fn present(&mut self, identity: &StoredIdentity) {
        self.own_svid.set(Some(Arc::clone(&identity.svid)));
        self.servers.reconnect();
        self.last_svid_version = self.last_svid_version.saturating_add(1);
        self.svid_version.send_replace(self.last_svid_version);
    }

    /// Does one step. `None` when the agent stops.
    async fn perform(
        &mut self,
        step: IdentityStep,
        identity: Option<&StoredIdentity>,
        is_doubtful: bool,
        stop: &CancellationToken,
    ) -> Option<Result<StoredIdentity, AttemptFailure>> {
        tracing::debug!(?step, "the agent's SVID");
        let lapsed = lapsed(step, identity, self.host.clock.now());
        let doing = async {
            let estranged = self.ensure_trust(is_doubtful, identity).await?;
            let done = match (step, identity) {
                (IdentityStep::Renew | IdentityStep::Resume, Some(own)) if self.can_reattest() => {
                    self.reattest_or_renew(step, own).await
                }
                (IdentityStep::Renew, Some(own)) => self.renew(own).await,
                (IdentityStep::Resume, Some(own)) => self.resume(own).await,
                _ => self.attest(None).await,
            };
            if step == IdentityStep::Renew && matches!(done, Err(AttemptFailure::Overloaded(_))) {
                fail_over_if_urgent(&self.servers, Urgency::Expiring);
            }
            // The TLS error would only say that the server is unknown. Why it is, was found out before.
            match (done, estranged) {
                (Err(AttemptFailure::UnverifiedServer(_)), Some(refused)) => {
                    Err(AttemptFailure::RefusedByUnverifiedServer(refused))
                }
                (done, _) => done,
            }
        };
        tokio::select! {
            biased;
            // An answer counts even if the SVID expired at the same moment.
            done = doing => Some(done),
            () = lapsed => Some(Err(AttemptFailure::SvidExpired)),
            () = stop.cancelled() => None,
        }
    }

    /// Asks what to trust when there is no bundle that is valid, or one by which servers cannot be
    /// verified: authorities may have been rotated or revoked while the agent was away. If the trust-domain key was
    /// replaced too, only a person can tell the servers from somebody else: returns what to say then.
    async fn ensure_trust(
        &self,
        is_doubtful: bool,
        own: Option<&StoredIdentity>,
    ) -> Result<Option<RefusalReason>, AttemptFailure> {
        let is_usable = self.trust.is_usable(self.host.clock.now());
        if is_usable && !is_doubtful {
            return Ok(None);
        }
        let state = self.cache.current();
        let seen = state.bundle_epoch_and_sequence();
        let Err(error) = self
            .pinned_trust_domain_key
            .fetch_newer_bundle(&self.servers, &self.trust, seen)
            .await
        else {
            return Ok(None);
        };
        let joined = own.filter(|_| error.is_signed_by_other_key() && !self.can_reattest());
        match joined
            .map(|own| RefusalReason::trust_domain_key_mismatch(&state, own.svid.spiffe_id()))
        {
            Some(refused) if !is_usable => Err(AttemptFailure::RefusedByUnverifiedServer(refused)),
            None if !is_usable => Err(AttemptFailure::Retryable(error.to_string())),
            refused => Ok(refused),
        }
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
            assert_eq!(before_it_ends(pause, end, now), expected, "{case}");
        }
    }
}
