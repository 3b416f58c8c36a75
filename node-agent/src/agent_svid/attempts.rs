//! Attempts to get the agent an SVID, and what a failure means for the next one.
//!
//! Responsible for: sorting failures, the pauses between attempts, and saying each reason once.
//! Not here: the attempts themselves.

use std::time::Duration;

use mintmark_runtime::{backoff::Backoff, error_text};
use tonic::Status;

use super::{
    FatalAgentError, IdentityStep, RETRY_FIRST, RETRY_MAX, refusal::RefusalReason,
    store::IdentityStoreError,
};
use crate::{
    grpc_status::{describe_with_causes, is_unknown_authority, overload_delay},
    pinning::BundleRecheck,
};

/// What earlier attempts mean for the next one: how long to pause, and whether to ask for a new bundle first.
#[derive(Debug)]
pub(super) struct AttemptHistory {
    backoff: Backoff,
    pub(super) bundle_recheck: BundleRecheck,
    /// Whether the SVID is being resumed.
    resumes: bool,
    /// The last reason that the log has.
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

    /// Says in the log why an attempt failed, once for each reason: it is tried every few seconds, perhaps for hours.
    fn log_failure(&mut self, step: IdentityStep, reason: &str) {
        if self.told == reason {
            tracing::debug!(?step, reason, "the agent's SVID: trying again");
        } else {
            reason.clone_into(&mut self.told);
            tracing::warn!(?step, reason, "the agent's SVID: trying again");
        }
    }

    /// Call it before each attempt. Resuming starts with short pauses again: the failures to renew say nothing
    /// about it.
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
        let (reason, is_unverified_server) = failure.into_retry_reason()?;
        self.log_failure(step, &reason);
        // A shed attempt does not count as a failure: the backoff would outlast the overload, and repeated failures
        // make the agent open a connection to fetch the bundle again.
        Ok(hint.or_else(|| self.record_failure(is_unverified_server, jitter_seed)))
    }

    /// The pause before the next attempt. `None` if the agent should ask for a new bundle at once: pauses are for
    /// servers that cannot answer.
    fn record_failure(&mut self, is_unverified_server: bool, jitter_seed: u64) -> Option<Duration> {
        let pause = self.backoff.next_delay(jitter_seed);
        let failures = self.backoff.consecutive_failures();
        let asks_at_once =
            self.bundle_recheck
                .record_failure(is_unverified_server, failures, pause);
        (!asks_at_once).then_some(pause)
    }
}

/// How an attempt failed.
pub(super) enum AttemptFailure {
    /// Trying again may help.
    Retryable(String),
    /// The server shed the request, and asks for a retry after this delay.
    Overloaded(Duration),
    /// Trying again may help once there is another bundle: this one does not verify the server.
    UnverifiedServer(String),
    /// The evidence cannot be obtained or confirmed now. An existing SVID can be renewed without it.
    EvidenceUnconfirmed(String),
    /// The SVID expired before it was renewed, so it has to be resumed.
    SvidExpired,
    /// No server accepts the agent now. It keeps serving what it has.
    Refused(RefusalReason),
    /// The same, and the agent cannot verify the servers either: their trust-domain key is not the one that it
    /// knows.
    RefusedByUnverifiedServer(RefusalReason),
    /// A person must act.
    Fatal(FatalAgentError),
}

impl AttemptFailure {
    /// Sorts a failed call that may be tried again.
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

    /// The reason, and whether the bundle could not verify the server; or the error that a person has to see.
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

    /// Why servers do not accept the agent, if that is how it failed.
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
