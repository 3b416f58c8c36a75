//! Attests the callers of the local APIs, and re-attests them while their streams are open.
//!
//! A failed dependency never changes an open stream's selectors, and delays a push only briefly. Streams retry only
//! while the result could change their identities.

use std::time::Duration;

use mintmark_runtime::{grpc::ConnectionInfo, unix::UnixPeer};
use tokio::time::Instant;
use tonic::{Code, Extensions, Status};

use super::{
    AttestedCaller, LocalApiState,
    undecided::{ServedEntries, find_undecided},
};
use crate::{
    cache::state::AgentState,
    code, grpc_status,
    workload::{
        attestor::{AttestError, AttestedProcess},
        k8s::{CONTAINER_WAIT_TIMEOUT, require_listed_container},
    },
};

/// The interval between attestations of a caller that waits for a dependency.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The interval between attestations of a caller that needs its container's status. The kubelet's list has no watch.
const CONTAINER_STATUS_INTERVAL: Duration = Duration::from_millis(250);

/// How long an attestation waits for slow attestors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wait {
    /// Only briefly, unless the process has changed.
    Briefly,
    /// Until the remaining attestors cannot change the caller's identities.
    UntilDecided,
    /// Until all attestors finish.
    ForAll,
}

/// The role of the process that is attested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Subject {
    Caller,
    /// A process that a broker references.
    Represented,
}

impl AttestedCaller {
    /// Returns true if the predicate holds for the caller or for the workload that it represents.
    fn any_process(&self, predicate: impl Fn(&AttestedProcess) -> bool) -> bool {
        let represented = self.represents.as_ref();
        predicate(&self.process) || represented.is_some_and(|one| predicate(&one.process))
    }

    /// Returns true if an entry needs a lookup that the attestation skipped.
    pub(super) fn is_incomplete(&self, state: &AgentState) -> bool {
        self.any_process(|one| state.entries.need_any(&one.skipped))
    }

    /// Returns true if earlier selectors are in use only because a push could not wait for an attestor.
    fn is_check_deferred(&self) -> bool {
        self.any_process(|one| one.is_provisional && !one.carried_over.is_empty())
    }
}

impl LocalApiState {
    /// Attests the process that sent a request.
    ///
    /// # Errors
    /// Returns `Unavailable` if attestation fails, as SPIRE does. Clients retry.
    pub async fn attest_caller(&self, extensions: &Extensions) -> Result<AttestedCaller, Status> {
        let peer = extensions
            .get::<ConnectionInfo>()
            .and_then(|info| info.peer.unix())
            .ok_or_else(|| Status::internal("not a local connection"))?;
        // The entries determine which selectors are looked up.
        self.wait_for_first_update().await;
        self.attest(peer).await
    }

    pub(super) async fn attest(&self, peer: &UnixPeer) -> Result<AttestedCaller, Status> {
        let looked_at = Instant::now();
        let process = self
            .attest_process(Subject::Caller, peer, None, Wait::UntilDecided)
            .await;
        Ok(AttestedCaller {
            peer: peer.clone(),
            process: process.map_err(|error| self.not_attested(peer, &error.to_string()))?,
            served: ServedEntries::default(),
            looked_at,
            represents: None,
        })
    }

    /// Attests a caller again before a response. Selectors that cannot be checked promptly stay as they were.
    ///
    /// # Errors
    /// See [`Self::attest_caller`].
    pub async fn reattest_caller(&self, caller: &mut AttestedCaller) -> Result<(), Status> {
        // Otherwise, each change in a burst would wait for the same slow attestor.
        if caller.any_process(|one| one.is_provisional) && !caller.is_stale() {
            return self.complete_attestation(caller).await;
        }
        self.reattest(caller, Wait::Briefly).await
    }

    /// Attests a caller again if its attestation is stale or incomplete.
    ///
    /// # Errors
    /// See [`Self::attest_caller`].
    pub async fn refresh_attestation(&self, caller: &mut AttestedCaller) -> Result<(), Status> {
        if caller.is_stale() || caller.is_incomplete(&self.cache.current()) {
            self.reattest(caller, Wait::Briefly).await?;
        }
        Ok(())
    }

    /// Adds the selectors that the caller did not need at first. A stream must call this before it evaluates a change,
    /// or an entry that starts to use them would appear to be withdrawn.
    ///
    /// # Errors
    /// See [`Self::attest_caller`].
    pub async fn complete_attestation(&self, caller: &mut AttestedCaller) -> Result<(), Status> {
        let may_have_status =
            caller.is_stale() && caller.any_process(|one| one.awaits_container_status);
        if may_have_status || caller.is_incomplete(&self.cache.current()) {
            Box::pin(self.reattest(caller, Wait::Briefly)).await?;
        }
        Ok(())
    }

    /// Completes an attestation that a dependency prevented, and never returns if there is none. An idle stream must
    /// poll this future, and render again when it returns. Cancel safe.
    ///
    /// # Errors
    /// See [`Self::attest_caller`].
    pub async fn recheck_caller(&self, caller: &mut AttestedCaller) -> Result<(), Status> {
        if caller.is_incomplete(&self.cache.current()) {
            return self.complete_attestation(caller).await;
        }
        let wait = if caller.is_check_deferred() {
            Wait::ForAll
        } else {
            self.wait_until_undecided(caller).await;
            Wait::UntilDecided
        };
        tokio::time::sleep_until(caller.looked_at + RECHECK_INTERVAL).await;
        self.reattest(caller, wait).await
    }

    /// Watches the whole state, because a subscription does not wake for entries that are merely undecided.
    async fn wait_until_undecided(&self, caller: &AttestedCaller) {
        if !caller.any_process(|one| !one.unchecked.is_empty()) {
            return std::future::pending().await;
        }
        let mut states = self.cache.watch();
        while !caller.served.is_empty() && !caller.any_process(|one| self.is_undecided(one)) {
            // The cache owns the sender.
            let _ = states.changed().await;
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    fn is_undecided(&self, process: &AttestedProcess) -> bool {
        find_undecided(&self.cache.current(), process, self.now(), |_| true).is_some()
    }

    async fn reattest(&self, caller: &mut AttestedCaller, wait: Wait) -> Result<(), Status> {
        // A first lookup has no earlier result to fall back on, so abandoning it would end the stream in a handover.
        let may_be_handover = caller.any_process(|one| {
            caller
                .served
                .need_skipped_lookup(&self.cache.current(), one, self.now())
        });
        let wait = if may_be_handover { Wait::ForAll } else { wait };
        let looked_at = Instant::now();
        let own = self.attest_process(Subject::Caller, &caller.peer, Some(&caller.process), wait);
        let represents = caller.represents.as_deref();
        let represented = async move {
            match represents {
                Some(one) => Some(Box::pin(one.reattest(self, wait)).await),
                None => None,
            }
        };
        let (own, represented) = futures_util::future::join(own, represented).await;
        caller.process =
            own.map_err(|error| self.not_attested(&caller.peer, &error.to_string()))?;
        if let Some((one, process)) = caller.represents.as_mut().zip(represented) {
            one.process = process?;
        }
        caller.looked_at = looked_at;
        Ok(())
    }

    pub(super) async fn attest_process(
        &self,
        subject: Subject,
        peer: &UnixPeer,
        earlier: Option<&AttestedProcess>,
        wait: Wait,
    ) -> Result<AttestedProcess, AttestError> {
        let is_sufficient = |found: &AttestedProcess| match wait {
            Wait::ForAll => false,
            Wait::Briefly if earlier.is_some_and(|one| one.fingerprint == found.fingerprint) => {
                true
            }
            // A new container's entry often arrives during the wait, so do not refuse a caller early.
            _ => {
                !self.is_undecided(found)
                    && !self
                        .cache
                        .current()
                        .identities(&found.selectors, self.now())
                        .is_empty()
            }
        };
        let attestors = &self.workload_attestors;
        let started = Instant::now();
        let found = loop {
            let mut states = self.cache.watch();
            let unneeded = self.cache.current().entries.unneeded_lookups();
            let mut found = attestors
                .attest_peer_until(peer, earlier, &unneeded, &is_sufficient)
                .await?;
            if self.cache.current().entries.need_any(&found.skipped) {
                continue;
            }
            if subject == Subject::Represented {
                require_listed_container(&mut found);
            }
            let may_wait = wait == Wait::UntilDecided
                && found.awaits_container_status
                && started.elapsed() < CONTAINER_WAIT_TIMEOUT;
            if !may_wait || is_sufficient(&found) {
                break found;
            }
            let entry_arrived =
                async { while states.changed().await.is_ok() && !is_sufficient(&found) {} };
            let _ = tokio::time::timeout(CONTAINER_STATUS_INTERVAL, entry_arrived).await;
        };
        tracing::debug!(%peer, missing = found.unreadable.len(), unchecked = found.unchecked.len(), "attested");
        match found.carried_over.first() {
            Some(gap) if !found.is_provisional => {
                attestors
                    .recent_problem
                    .record(&peer.quota_key(), gap.to_string());
                if self
                    .caller_log_limiter
                    .may_log_deduplicated(&peer.quota_key(), "carried over")
                {
                    tracing::warn!(%peer, problem = %gap, "an open stream keeps its last selectors");
                }
            }
            None if found.unchecked.is_empty() => {
                attestors.recent_problem.resolve(&peer.quota_key())
            }
            _ => {}
        }
        Ok(found)
    }

    /// Returns `Unavailable` with the cause if the caller's identities depend on selectors that could not be checked.
    pub(super) fn check_decided(
        &self,
        state: &AgentState,
        caller: &AttestedCaller,
    ) -> Result<(), Status> {
        if caller.is_incomplete(state) {
            let cause = "a new entry needs selectors that have not been checked yet: retry";
            return Err(grpc_status::status_with_code(
                Code::Unavailable,
                code::CALLER_NOT_ATTESTED,
                cause,
            ));
        }
        let cause = match &caller.represents {
            Some(represented) => represented.find_undecided(state, caller, self.now()),
            None => find_undecided(state, &caller.process, self.now(), |held| {
                caller.served.depends_on(held)
            }),
        };
        let Some(cause) = cause.map(ToString::to_string) else {
            return Ok(());
        };
        let status = self.not_attested(&caller.peer, &cause);
        self.workload_attestors
            .recent_problem
            .record(&caller.quota_key(), cause);
        Err(status)
    }

    fn not_attested(&self, peer: &UnixPeer, error: &str) -> Status {
        self.metrics.attestations_failed.inc();
        if self
            .caller_log_limiter
            .may_log_deduplicated(&peer.quota_key(), "not attested")
        {
            tracing::info!(%peer, %error, code = %code::CALLER_NOT_ATTESTED, "not attested");
        }
        grpc_status::status_with_code(Code::Unavailable, code::CALLER_NOT_ATTESTED, error)
    }
}
