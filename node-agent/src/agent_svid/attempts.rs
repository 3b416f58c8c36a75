//! Failed attempts to obtain the agent's SVID: when to try again, and what to log.

use std::time::Duration;

use mintmark_proto::code;
use mintmark_runtime::grpc::status::describe_with_causes;
use mintmark_runtime::{backoff::Backoff, error_text};
use tonic::Status;

use super::{FatalAgentError, IdentityStep, refusal::RefusalReason, store::IdentityStoreError};
use crate::{
    connection::{
        failure::Failure,
        timing::{RETRY_FIRST, RETRY_MAX, SLOW_RETRY, jittered},
    },
    grpc_status::{background_overload_delay, is_classical_key_refused, mintmark_error_code},
    pinning::is_key_mismatch,
};

#[derive(Debug)]
pub(super) struct AttemptHistory {
    backoff: Backoff,
    logged_reason: String,
}

impl AttemptHistory {
    pub(super) const fn new() -> Self {
        Self {
            backoff: SLOW_RETRY,
            logged_reason: String::new(),
        }
    }

    pub(super) fn record_success(&mut self) {
        *self = Self::new();
    }

    /// Logs a failed attempt, and returns the pause before the next one.
    pub(super) fn pause_after(
        &mut self,
        step: IdentityStep,
        failure: AttemptFailure,
        jitter_seed: u64,
    ) -> Result<Duration, FatalAgentError> {
        let pause = match failure {
            // The server and the connection layer set the pace, and a backoff on top would outlast the problem.
            AttemptFailure::Overloaded(delay) => delay.max(RETRY_FIRST),
            AttemptFailure::NoConnection(_) => RETRY_FIRST,
            // While the agent has no SVID, its workloads get neither SVIDs nor withdrawals.
            AttemptFailure::Retryable(_) if step == IdentityStep::Resume => self
                .backoff
                .next_delay(jitter_seed)
                .min(jittered(RETRY_MAX, jitter_seed)),
            _ => self.backoff.next_delay(jitter_seed),
        };
        // Retries may continue for hours, so only a new reason is a warning.
        let reason = failure.into_retry_reason()?;
        if self.logged_reason == reason {
            tracing::debug!(?step, reason, "failed to get the agent SVID; retrying");
        } else {
            tracing::warn!(?step, reason, "failed to get the agent SVID; retrying");
            self.logged_reason = reason;
        }
        Ok(pause)
    }
}

pub(super) enum AttemptFailure {
    Retryable(String),
    /// No server has received the request.
    NoConnection(String),
    /// The server is overloaded and requested a retry after this delay.
    Overloaded(Duration),
    /// The servers' trust-domain key differs from the pinned key.
    KeyMismatch(String),
    /// The evidence cannot be obtained or confirmed now. An existing SVID can be renewed without it.
    EvidenceUnconfirmed(String),
    /// The SVID became invalid or its renewal became urgent, which needs another request.
    Interrupted,
    /// Servers currently reject the agent. It keeps serving from its cache.
    Refused(RefusalReason),
    /// Operator action is required.
    Fatal(FatalAgentError),
}

impl AttemptFailure {
    pub(super) fn from_status(status: &Status) -> Self {
        let reason = describe_with_causes(status);
        match Failure::classify(status) {
            Failure::Overloaded(delay) => {
                Self::Overloaded(background_overload_delay(status).unwrap_or(delay))
            }
            _ if is_key_mismatch(status) => Self::KeyMismatch(reason),
            failure if failure.ends_link() => Self::NoConnection(reason),
            _ if is_classical_key_refused(status) => {
                Self::Refused(RefusalReason::temporary(reason))
            }
            // An outdated server denied the agent.
            _ if mintmark_error_code(status) == Some(code::STATEMENT_REFUSED) => {
                Self::Refused(RefusalReason::temporary(status.message().to_owned()))
            }
            _ => Self::Retryable(reason),
        }
    }

    /// Returns an error if the failure is fatal.
    fn into_retry_reason(self) -> Result<String, FatalAgentError> {
        match self {
            Self::Retryable(reason)
            | Self::NoConnection(reason)
            | Self::KeyMismatch(reason)
            | Self::EvidenceUnconfirmed(reason) => Ok(reason),
            Self::Refused(refused) => Ok(refused.to_string()),
            Self::Overloaded(_) => Ok(format!("the server is overloaded ({})", code::OVERLOADED)),
            Self::Interrupted => Ok("the request was interrupted".to_owned()),
            Self::Fatal(error) => Err(error),
        }
    }

    /// Returns the reason if servers rejected the agent.
    pub(super) fn refusal_reason(&self) -> Option<RefusalReason> {
        match self {
            Self::Refused(refused) => Some(refused.clone()),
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

    fn pause(
        attempts: &mut AttemptHistory,
        step: IdentityStep,
        failure: AttemptFailure,
    ) -> Duration {
        attempts.pause_after(step, failure, u64::MAX).unwrap()
    }

    #[test]
    fn shed_attempts_follow_the_hint() {
        let (mut attempts, delay) = (AttemptHistory::new(), Duration::from_secs(2));
        for _ in 0..10 {
            let failure =
                AttemptFailure::from_status(&crate::grpc_status::tests::overloaded(delay));
            assert_eq!(failure.refusal_reason(), None);
            assert_eq!(pause(&mut attempts, IdentityStep::Attest, failure), delay);
        }
    }

    #[test]
    fn an_agent_without_an_svid_retries_promptly_however_long_the_outage() {
        for step in [IdentityStep::Attest, IdentityStep::Resume] {
            let mut attempts = AttemptHistory::new();
            for _ in 0..20 {
                let failure = AttemptFailure::NoConnection(String::new());
                assert!(pause(&mut attempts, step, failure) <= RETRY_MAX);
            }
        }
    }
}
