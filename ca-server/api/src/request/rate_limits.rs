//! Per-caller API rate limits. The per-entry SVID limits are in `issuance::svid_requests`.

use std::sync::Arc;
use std::time::Duration;

use mintmark_access::{Caller, CallerIdentity};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::rate::RateLimiter;
use mintmark_runtime::work_queue::WorkSlot;

use super::RequestGuard;
use super::error::ApiError;
use crate::request_limits::{RequestLimit, RequestLimits};

/// The token buckets of one server. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct RateLimiters {
    /// Limits attestations, resumes and joins per address (per /64 for IPv6), and per token or agent within an address.
    attempts: Arc<RateLimiter>,
    statements: Arc<RateLimiter>,
    /// Limits agent reports, and queries that require a round trip between servers or whose cost grows with the state.
    reports: Arc<RateLimiter>,
}

impl RateLimiters {
    pub(super) fn new(limits: &RequestLimits) -> Self {
        Self {
            attempts: Arc::new(RateLimiter::new(limits.attempts())),
            statements: Arc::new(RateLimiter::new(limits.statements())),
            reports: Arc::new(RateLimiter::new(limits.queries())),
        }
    }
}

/// An attempt that counts against the caller's limit when dropped, unless excused. Abandoned attempts thus count as
/// failures; otherwise a caller could trigger unlimited requests to a verifier.
#[must_use = "dropping the attempt records a failure"]
pub struct PendingAttempt<'a> {
    limiter: &'a RateLimiter,
    key: String,
    is_excused: bool,
}

impl PendingAttempt<'_> {
    /// Completes the attempt without a penalty, because it succeeded or the caller did not cause the failure.
    pub fn excuse(mut self) {
        self.is_excused = true;
    }

    /// Sets whether the caller may abandon the attempt without a penalty.
    pub const fn set_excused(&mut self, is_excused: bool) {
        self.is_excused = is_excused;
    }

    /// Runs a step during which the caller may abandon the attempt without a penalty.
    pub async fn excused_during<T>(&mut self, step: impl Future<Output = T>) -> T {
        self.is_excused = true;
        let output = step.await;
        self.is_excused = false;
        output
    }
}

impl Drop for PendingAttempt<'_> {
    fn drop(&mut self) {
        if !self.is_excused {
            self.limiter.charge(&self.key);
        }
    }
}

impl RequestGuard {
    fn limited(&self, limit: RequestLimit, outcome: Result<(), Duration>) -> Result<(), ApiError> {
        outcome.map_err(|wait| {
            self.metrics.count_limit_hit(limit);
            ApiError::RateLimited { wait }
        })
    }

    fn take_attempt(&self, key: &str) -> Result<(), ApiError> {
        let taken = self.limiters.attempts.try_acquire(key, 1);
        self.limited(RequestLimit::Attempts, taken)
    }

    /// Counts an attempt to authenticate without an SVID. Each existing token or agent has its own limit, so nodes that
    /// share an address do not lock each other out.
    ///
    /// # Errors
    /// Fails if the rate limit is exceeded.
    pub fn rate_limit_anonymous_attempt(
        &self,
        caller: &Caller,
        known_subject: Option<&str>,
    ) -> Result<(), ApiError> {
        let source = caller.rate_limit_address();
        match known_subject {
            Some(subject) => self.take_attempt(&format!("{source} {subject}")),
            None => self.take_attempt(&source),
        }
    }

    /// Admits an attempt whose subject is known only after its evidence is verified. Only failures count, so any number of
    /// nodes can attest from one address.
    ///
    /// # Errors
    /// Fails if the caller has too many failed attempts, or if the request is dropped by load shedding.
    pub async fn admit_attempt(
        &self,
        caller: &Caller,
        urgency: Urgency,
    ) -> Result<(WorkSlot, PendingAttempt<'_>), ApiError> {
        let key = match caller.identity() {
            CallerIdentity::Svid { id, .. } => id.to_string(),
            _ => caller.rate_limit_address(),
        };
        let limiter = &*self.limiters.attempts;
        self.limited(RequestLimit::Attempts, limiter.check(&key))?;
        let slot = self.admission.admit_enrolment(caller, urgency).await?;
        // Attempts that were ahead in the queue may have failed meanwhile.
        self.limited(RequestLimit::Attempts, limiter.check(&key))?;
        let attempt = PendingAttempt {
            limiter,
            key,
            is_excused: false,
        };
        Ok((slot, attempt))
    }

    /// Counts an attestation with valid evidence, so that one node cannot fill the audit log.
    ///
    /// # Errors
    /// Fails if the rate limit is exceeded.
    pub fn rate_limit_attested_node(&self, agent: &SpiffeId) -> Result<(), ApiError> {
        self.take_attempt(&format!("attested {agent}"))
    }

    /// Admits a request for a statement that has to be signed or verified. Operators are not queued.
    ///
    /// # Errors
    /// Fails if the rate limit is exceeded or the request is shed.
    pub async fn admit_statement(&self, caller: &Caller) -> Result<Option<WorkSlot>, ApiError> {
        if let CallerIdentity::Svid { .. } | CallerIdentity::Local = caller.identity() {
            self.rate_limit_expensive_query(caller)?;
            return Ok(match caller.identity() {
                CallerIdentity::Svid { agent: Some(_), .. } => {
                    Some(self.admission.admit_statement(caller).await?)
                }
                _ => None,
            });
        }
        let (key, limiter) = (caller.rate_limit_address(), &self.limiters.statements);
        self.limited(RequestLimit::Statements, limiter.check(&key))?;
        let slot = self.admission.admit_statement(caller).await?;
        // Acquire the token only now, so that requests dropped by load shedding do not count against the limit.
        self.limited(RequestLimit::Statements, limiter.try_acquire(&key, 1))?;
        Ok(Some(slot))
    }

    /// Counts a query that is as expensive as an authentication attempt.
    ///
    /// # Errors
    /// Fails if the rate limit is exceeded.
    pub fn rate_limit_expensive_query(&self, caller: &Caller) -> Result<(), ApiError> {
        self.take_attempt(&caller.rate_limit_key())
    }

    /// Counts a report, or a query that is expected at a similar rate.
    ///
    /// # Errors
    /// Fails if the rate limit is exceeded.
    pub fn rate_limit_report(&self, caller: &Caller) -> Result<(), ApiError> {
        let key = caller.rate_limit_key();
        let taken = self.limiters.reports.try_acquire(&key, 1);
        self.limited(RequestLimit::Queries, taken)
    }
}
