//! Retry policy for the agent's SVID: classifies failures, computes delays, and logs each reason once.

use std::time::Duration;

use mintmark_runtime::grpc::status::{describe_with_causes, is_unknown_authority};
use mintmark_runtime::{backoff::Backoff, error_text};
use tonic::Status;

use super::{
    FatalAgentError, IdentityStep, RETRY_FIRST, RETRY_MAX, refusal::RefusalReason,
    store::IdentityStoreError,
};
use crate::{
    grpc_status::overload_delay, pinning::BundleRecheck, server_client::outage_retry_delay,
};

/// Retry state: the backoff, and whether to fetch a new bundle first.
#[derive(Debug)]
pub(super) struct AttemptHistory {
    backoff: Backoff,
    pub(super) bundle_recheck: BundleRecheck,
    /// Whether the SVID is being resumed.
    resumes: bool,
    /// The last reason logged.
    told: String,
}

impl AttemptHistory {
    pub(super) fn new() -> Self {
        Self {
            backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
            bundle_recheck: BundleRecheck::default(),
            resumes: false,
            told: String::new(),
        }
    }

    /// Logs a failure, warning only when the reason changes. Retries happen every few seconds, possibly for hours.
    fn log_failure(&mut self, step: IdentityStep, reason: &str) {
        if self.told == reason {
            tracing::debug!(?step, reason, "failed to get the agent SVID; retrying");
        } else {
            reason.clone_into(&mut self.told);
            tracing::warn!(?step, reason, "failed to get the agent SVID; retrying");
        }
    }

    /// Must be called before each attempt. Resets the backoff when resumption starts, since earlier renewal failures do
    /// not mean that resumption will fail.
    pub(super) fn begin_step(&mut self, step: IdentityStep) {
        let resumes = step == IdentityStep::Resume;
        if resumes && !self.resumes {
            self.backoff.reset();
        }
        self.resumes = resumes;
    }

    pub(super) fn record_success(&mut self) {
        self.backoff.reset();
        self.bundle_recheck.clear();
        self.told.clear();
    }

    /// Logs a failed attempt, and returns the pause before the next one, as [`Self::record_failure`] does.
    pub(super) fn pause_after(
        &mut self,
        step: IdentityStep,
        failure: AttemptFailure,
        jitter_seed: u64,
    ) -> Result<Option<Duration>, FatalAgentError> {
        let hint = match &failure {
            AttemptFailure::Overloaded(delay) => Some(RETRY_FIRST.max(*delay)),
            _ => None,
        };
        // Until the agent has resumed, its workloads get neither SVIDs nor withdrawals. A server may be unverified
        // only because its authority is newer than the bundle that was just fetched.
        let pause_max = match (step, &failure) {
            (
                IdentityStep::Resume,
                AttemptFailure::Retryable(_) | AttemptFailure::UnverifiedServer(_),
            ) => outage_retry_delay(jitter_seed),
            _ => RETRY_MAX,
        };
        let (reason, is_unverified_server) = failure.into_retry_reason()?;
        self.log_failure(step, &reason);
        // An attempt dropped by load shedding does not count as a failure. Otherwise the backoff would outlast the
        // overload, and repeated failures would make the agent open another connection to refetch the bundle.
        Ok(hint.or_else(|| {
            let pause = self.record_failure(is_unverified_server, jitter_seed)?;
            Some(pause.min(pause_max))
        }))
    }

    /// Returns the delay before the next attempt, or `None` to fetch a new bundle immediately. Backoff applies only
    /// when servers are unavailable.
    fn record_failure(&mut self, is_unverified_server: bool, jitter_seed: u64) -> Option<Duration> {
        let pause = self.backoff.next_delay(jitter_seed);
        let failures = self.backoff.consecutive_failures();
        let asks_at_once =
            self.bundle_recheck
                .record_failure(is_unverified_server, failures, pause);
        (!asks_at_once).then_some(pause)
    }
}

pub(super) enum AttemptFailure {
    Retryable(String),
    /// The server is overloaded and requested a retry after this delay.
    Overloaded(Duration),
    /// The server cannot be verified with the current bundle. A retry may succeed with a newer bundle.
    UnverifiedServer(String),
    /// The evidence cannot be obtained or confirmed now. An existing SVID can be renewed without it.
    EvidenceUnconfirmed(String),
    /// The SVID expired before it was renewed, so the agent must resume.
    SvidExpired,
    /// Servers currently reject the agent. It keeps serving from its cache.
    Refused(RefusalReason),
    /// Like `Refused`, but the servers' trust-domain key also differs from the pinned key.
    RefusedByUnverifiedServer(RefusalReason),
    /// Operator action is required.
    Fatal(FatalAgentError),
}

impl AttemptFailure {
    /// Classifies a retryable failure.
    pub(super) fn from_status(status: &Status) -> Self {
        let reason = describe_with_causes(status);
        if let Some(delay) = overload_delay(status) {
            Self::Overloaded(delay)
        } else if is_unknown_authority(status) {
            Self::UnverifiedServer(reason)
        } else {
            Self::Retryable(reason)
        }
    }

    /// Returns the retry reason and whether server verification failed. Returns an error if the failure is fatal.
    fn into_retry_reason(self) -> Result<(String, bool), FatalAgentError> {
        match self {
            Self::Retryable(reason) | Self::EvidenceUnconfirmed(reason) => Ok((reason, false)),
            Self::Refused(refused) => Ok((refused.to_string(), false)),
            Self::UnverifiedServer(reason) => Ok((reason, true)),
            Self::RefusedByUnverifiedServer(refused) => Ok((refused.to_string(), true)),
            Self::Overloaded(_) => Ok(("the server is overloaded (MM-1311)".to_owned(), false)),
            Self::SvidExpired => Ok(("it expired".to_owned(), false)),
            Self::Fatal(error) => Err(error),
        }
    }

    /// Returns the reason if servers rejected the agent.
    pub(super) fn refusal_reason(&self) -> Option<RefusalReason> {
        match self {
            Self::Refused(refused) | Self::RefusedByUnverifiedServer(refused) => {
                Some(refused.clone())
            }
            _ => None,
        }
    }
}

impl From<IdentityStoreError> for AttemptFailure {
    fn from(error: IdentityStoreError) -> Self {
        Self::Retryable(error_text::describe_with_causes(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shed_attempts_follow_the_hint_and_never_cause_a_bundle_fetch() {
        let (mut attempts, delay) = (AttemptHistory::new(), Duration::from_secs(2));
        for _ in 0..10 {
            let status = crate::grpc_status::tests::overloaded(delay);
            let failure = AttemptFailure::from_status(&status);
            assert_eq!(failure.refusal_reason(), None);
            let pause = attempts.pause_after(IdentityStep::Attest, failure, 0);
            assert_eq!(pause.ok(), Some(Some(delay)));
            assert!(!attempts.bundle_recheck.is_due());
        }
    }

    #[test]
    fn an_agent_that_cannot_verify_a_server_after_an_outage_soon_fetches_the_bundle_again() {
        let mut attempts = AttemptHistory::new();
        for _ in 0..20 {
            let failure = AttemptFailure::UnverifiedServer(String::new());
            let pause = attempts.pause_after(IdentityStep::Resume, failure, u64::MAX);
            assert!(pause.is_ok_and(|pause| pause <= Some(crate::server_client::OUTAGE_RETRY_MAX)));
        }
        assert!(attempts.bundle_recheck.is_due());
    }

    #[test]
    fn the_first_attempt_to_resume_begins_the_pauses_anew_and_the_next_ones_do_not() {
        let mut attempts = AttemptHistory::new();
        let mut pause_of = |step| {
            attempts.begin_step(step);
            attempts
                .record_failure(false, u64::MAX)
                .map(|pause| pause.as_millis())
        };
        let renewing: Vec<_> = (0..3).map(|_| pause_of(IdentityStep::Renew)).collect();
        let resuming: Vec<_> = (0..3).map(|_| pause_of(IdentityStep::Resume)).collect();
        assert_eq!(renewing, [Some(199), Some(399), Some(799)]);
        assert_eq!(resuming, renewing);
    }
}
