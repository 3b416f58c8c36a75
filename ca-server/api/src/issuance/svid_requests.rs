//! Entry point for SVID requests. Applies admission control and rate limits before any cryptography.
//!
//! An agent that exceeds its token rate limit can still renew its certificates. A malformed item fails without
//! affecting the rest of its batch.

use std::sync::Arc;
use std::time::Duration;

use mintmark_access::{AgentCaller, Permit};
use mintmark_identity::entry::EntryId;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::Audience;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_identity::svid::x509::csr::CsrError;
use mintmark_runtime::rate::RateLimiter;
use mintmark_runtime::work_queue::WorkSlot;
use mintmark_signer::issuance::batch::{CommitError, Overloaded};
use mintmark_signer::issuance::release::{SignedJwt, SignedX509};
use mintmark_signer::issuance::subject::{ProxiedPod, SvidSubject};
use mintmark_signer::issuance::{
    IssueError, JwtRequest, SvidIssuer, X509Request, yield_between_svids,
};
use thiserror::Error;

use super::admission::{Admission, AgentWork, Turn};
use super::entry_counts::EntryCounts;
use crate::metrics::Metrics;
use crate::request_limits::{
    RequestLimit, RequestLimits, SVID_BATCH_MAX, per_agent_rate, sustained_rate,
};

/// A failed SVID request.
#[derive(Debug, Error)]
pub enum SvidRequestError {
    #[error("too many requests; retry in {} ms", .0.as_millis())]
    RateLimited(Duration),
    #[error(transparent)]
    Overloaded(#[from] Overloaded),
    /// The batch exceeds [`SVID_BATCH_MAX`].
    #[error("the batch is larger than {SVID_BATCH_MAX}")]
    BatchTooLarge,
    #[error("invalid certificate signing request")]
    Csr(#[from] CsrError),
    #[error("{field} {problem}")]
    Invalid {
        field: &'static str,
        problem: String,
    },
    /// Indicates a bug.
    #[error("the agent permit has no agent ID")]
    NoAgent,
    #[error(transparent)]
    Issue(#[from] IssueError),
}

/// The entry for which an agent requests an SVID.
#[derive(Debug, Clone, Copy)]
pub struct RequestedEntry<'a> {
    pub entry_id: &'a str,
    /// The revision that the agent has seen, if its protocol reports one.
    pub revision: Option<u64>,
    /// SPIFFE ID of the person on whose behalf the workload acts, or empty.
    pub on_behalf_of: &'a str,
}

impl RequestedEntry<'_> {
    fn subject(self, agent: &AgentCaller) -> Result<SvidSubject, SvidRequestError> {
        let id = EntryId::parse(self.entry_id).map_err(|error| SvidRequestError::Invalid {
            field: "entry_id",
            problem: error.to_string(),
        })?;
        let person = match self.on_behalf_of {
            "" => None,
            text => Some(
                SpiffeId::parse(text).map_err(|error| SvidRequestError::Invalid {
                    field: "on_behalf_of",
                    problem: error.to_string(),
                })?,
            ),
        };
        Ok(SvidSubject::Entry {
            id,
            revision: self.revision,
            agent: agent.id.clone(),
            on_behalf_of: person,
        })
    }
}

/// Handles all SVID requests on this server. Clones share the rate limits.
#[derive(Debug, Clone)]
pub struct SvidRequestHandler {
    issuer: Arc<SvidIssuer>,
    metrics: Arc<Metrics>,
    admission: Admission,
    limits: RequestLimits,
    /// Certificates, by agent.
    certificates: Arc<RateLimiter>,
    /// Tokens, by agent and entry.
    tokens: Arc<RateLimiter>,
    tokens_of_agent: Arc<RateLimiter>,
    entries: Arc<EntryCounts>,
}

impl SvidRequestHandler {
    #[must_use]
    pub fn new(
        issuer: Arc<SvidIssuer>,
        metrics: Metrics,
        admission: Admission,
        limits: RequestLimits,
    ) -> Self {
        let per_agent = |base_rate| Arc::new(RateLimiter::new(per_agent_rate(base_rate)));
        Self {
            issuer,
            metrics: Arc::new(metrics),
            admission,
            limits,
            certificates: per_agent(limits.x509_svids_per_second),
            tokens: Arc::new(RateLimiter::new(limits.jwt_svids_per_entry())),
            tokens_of_agent: per_agent(limits.jwt_svids_per_second),
            entries: Arc::default(),
        }
    }

    /// Issues X.509-SVIDs for an agent's entries, returning one result per item, in order.
    ///
    /// # Errors
    /// Fails if the batch is too large, the request is shed or rate-limited, or the permit does not belong to an agent.
    pub async fn issue_x509_by_entry(
        &self,
        permit: Permit,
        turn: Turn,
        items: impl ExactSizeIterator<Item = (RequestedEntry<'_>, &[u8])>,
    ) -> Result<Vec<Result<SignedX509, SvidRequestError>>, SvidRequestError> {
        let agent = permit.agent().cloned().ok_or(SvidRequestError::NoAgent)?;
        let count = items.len();
        if count > SVID_BATCH_MAX {
            return Err(SvidRequestError::BatchTooLarge);
        }
        // Do this before rate limiting, so that shed requests do not count against the rate limit.
        let slot = self
            .admission
            .admit(&agent.id, AgentWork::Svids(count), turn);
        let slot = slot.await?;
        self.take_certificates(&agent, count)?;
        let mut failed: Vec<Option<SvidRequestError>> = Vec::with_capacity(count);
        let mut asks = Vec::with_capacity(count);
        for (index, (wanted, csr)) in items.enumerate() {
            let ask = wanted.subject(&agent).and_then(|subject| {
                let csr = VerifiedCsr::verify(csr)?;
                Ok(X509Request { subject, csr })
            });
            match ask {
                Ok(ask) => {
                    asks.push(ask);
                    failed.push(None);
                }
                Err(error) => failed.push(Some(error)),
            }
            yield_between_svids(index).await;
        }
        let outcomes = self.issuer.issue_x509(permit, &asks, Some(slot)).await;
        // A retry hint can only be attached to the status of the whole call.
        if let Some(shed) = all_shed(&outcomes) {
            return Err(shed.into());
        }
        let mut outcomes = outcomes.into_iter();
        let outcome = |failed: Option<SvidRequestError>| match failed {
            Some(error) => Err(error),
            None => {
                let outcome = outcomes.next().unwrap_or(Err(IssueError::NotReady));
                self.metrics.count_issued("x509", outcome.is_ok());
                Ok(outcome?)
            }
        };
        Ok(failed.into_iter().map(outcome).collect())
    }

    /// Issues one JWT-SVID for an agent's entry.
    ///
    /// # Errors
    /// Fails if the request is malformed, rate-limited or rejected.
    pub async fn issue_jwt_by_entry(
        &self,
        permit: Permit,
        turn: Turn,
        requested_entry: RequestedEntry<'_>,
        audience: &[String],
    ) -> Result<SignedJwt, SvidRequestError> {
        let agent = permit.agent().cloned().ok_or(SvidRequestError::NoAgent)?;
        let subject = requested_entry.subject(&agent)?;
        let slot = self.admission.admit(&agent.id, AgentWork::Token, turn);
        let slot = slot.await?;
        // Tokens have their own buckets, so that they never delay a certificate renewal.
        let key = format!("{} {}", agent.id, requested_entry.entry_id);
        let base_rate = self.limits.jwt_svids_per_second;
        self.tokens
            .try_acquire(&key, 1)
            .and_then(|()| self.take_lasting(&self.tokens_of_agent, base_rate, &agent, 1))
            .map_err(|wait| self.rate_limited(RequestLimit::JwtSvids, wait))?;
        self.issue_jwt(permit, subject, audience, Some(slot)).await
    }

    /// Issues a pod's X.509-SVID to a mesh proxy. The request shares a queue with requests from the node's agent.
    ///
    /// # Errors
    /// Fails if the request is shed, or the CSR or the subject is rejected.
    pub async fn issue_for_proxy(
        &self,
        proxied: ProxiedPod,
        csr: &[u8],
    ) -> Result<SignedX509, SvidRequestError> {
        let node = &proxied.pod.agent_id;
        let slot = self
            .admission
            .admit(node, AgentWork::Svids(1), Turn::NORMAL);
        let slot = slot.await?;
        let csr = VerifiedCsr::verify(csr)?;
        let issued = self.issuer.issue_proxied_svid(proxied, csr, Some(slot));
        let issued = issued.await;
        self.metrics.count_issued("x509", issued.is_ok());
        Ok(issued?)
    }

    /// Renews an agent's SVID.
    ///
    /// # Errors
    /// Fails if the CSR or the agent is rejected.
    pub async fn renew_agent_svid(
        &self,
        permit: Permit,
        turn: Turn,
        csr: &[u8],
    ) -> Result<SignedX509, SvidRequestError> {
        let agent = permit.agent().cloned().ok_or(SvidRequestError::NoAgent)?;
        let slot = self
            .admission
            .admit(&agent.id, AgentWork::OwnSvid, turn)
            .await?;
        self.take_certificates(&agent, 1)?;
        let csr = VerifiedCsr::verify(csr)?;
        let subject = SvidSubject::Agent {
            id: agent.id,
            presented_serial: Some(agent.serial),
        };
        self.issue_x509(permit, subject, csr, Some(slot)).await
    }

    /// Issues an SVID to an agent that has just authenticated.
    ///
    /// # Errors
    /// Fails if the agent is rejected.
    pub async fn issue_first_agent_svid(
        &self,
        permit: Permit,
        agent: SpiffeId,
        csr: VerifiedCsr,
    ) -> Result<SignedX509, IssueError> {
        let subject = SvidSubject::Agent {
            id: agent,
            presented_serial: None,
        };
        self.issuer
            .issue_one_x509(permit, X509Request { subject, csr }, None)
            .await
    }

    /// Issues an X.509-SVID for an operator, without admission control.
    ///
    /// # Errors
    /// Fails if the request is rejected.
    pub async fn mint_x509(
        &self,
        permit: Permit,
        subject: SvidSubject,
        csr: VerifiedCsr,
    ) -> Result<SignedX509, SvidRequestError> {
        self.issue_x509(permit, subject, csr, None).await
    }

    async fn issue_x509(
        &self,
        permit: Permit,
        subject: SvidSubject,
        csr: VerifiedCsr,
        slot: Option<WorkSlot>,
    ) -> Result<SignedX509, SvidRequestError> {
        let ask = X509Request { subject, csr };
        let signed = self.issuer.issue_one_x509(permit, ask, slot).await;
        self.metrics.count_issued("x509", signed.is_ok());
        Ok(signed?)
    }

    /// Issues a JWT-SVID for an operator, without admission control.
    ///
    /// # Errors
    /// Fails if the audience is malformed or the request is rejected.
    pub async fn mint_jwt(
        &self,
        permit: Permit,
        subject: SvidSubject,
        audience: &[String],
    ) -> Result<SignedJwt, SvidRequestError> {
        self.issue_jwt(permit, subject, audience, None).await
    }

    async fn issue_jwt(
        &self,
        permit: Permit,
        subject: SvidSubject,
        audience: &[String],
        slot: Option<WorkSlot>,
    ) -> Result<SignedJwt, SvidRequestError> {
        let audience =
            Audience::new(audience.to_vec()).map_err(|error| SvidRequestError::Invalid {
                field: "audience",
                problem: error.to_string(),
            })?;
        let ask = JwtRequest { subject, audience };
        let mut outcomes = self.issuer.issue_jwt(permit, &[ask], slot).await;
        let signed = outcomes.pop().unwrap_or(Err(IssueError::NotReady));
        self.metrics.count_issued("jwt", signed.is_ok());
        Ok(signed?)
    }

    /// Issues a certificate, and one JWT-SVID per audience, for an exchanged token.
    ///
    /// # Errors
    /// Fails if an audience is malformed or any SVID is rejected.
    pub async fn issue_for_token_exchange(
        &self,
        permit: Permit,
        subject: SvidSubject,
        csr: VerifiedCsr,
        audiences: &[String],
    ) -> Result<(SignedX509, Vec<SignedJwt>), SvidRequestError> {
        let tokens = audiences.iter().map(|audience| {
            let audience = Audience::new([audience.as_str()]);
            let audience = audience.map_err(|error| SvidRequestError::Invalid {
                field: "audiences",
                problem: error.to_string(),
            })?;
            let subject = subject.clone();
            Ok(JwtRequest { subject, audience })
        });
        let tokens = tokens.collect::<Result<Vec<_>, SvidRequestError>>()?;
        let certificate = X509Request {
            subject: subject.clone(),
            csr,
        };
        let issued = self
            .issuer
            .issue_for_token_exchange(permit, &certificate, &tokens)
            .await;
        self.metrics.count_issued("x509", issued.is_ok());
        for _ in &tokens {
            self.metrics.count_issued("jwt", issued.is_ok());
        }
        Ok(issued?)
    }

    fn take_certificates(&self, agent: &AgentCaller, count: usize) -> Result<(), SvidRequestError> {
        let base_rate = self.limits.x509_svids_per_second;
        self.take_lasting(&self.certificates, base_rate, agent, count)
            .map_err(|wait| self.rate_limited(RequestLimit::X509Svids, wait))
    }

    fn rate_limited(&self, limit: RequestLimit, wait: Duration) -> SvidRequestError {
        self.metrics.count_limit_hit(limit);
        SvidRequestError::RateLimited(wait)
    }

    fn take_lasting(
        &self,
        limiter: &RateLimiter,
        least: u32,
        agent: &AgentCaller,
        count: usize,
    ) -> Result<(), Duration> {
        let count_entries = || self.issuer.count_entries(&agent.id);
        let lasting = sustained_rate(self.entries.get_or_count(&agent.id, count_entries), least);
        limiter.try_acquire_at_rate(agent.id.as_str(), count, lasting)
    }
}

/// Returns an error for the whole batch if all of its intents were shed.
fn all_shed(outcomes: &[Result<SignedX509, IssueError>]) -> Option<Overloaded> {
    let mut shed = outcomes.iter().map(|outcome| match outcome {
        Err(IssueError::Commit(CommitError::Overloaded(shed))) => Some(*shed),
        _ => None,
    });
    let first = shed.next()??;
    shed.all(|other| other.is_some()).then_some(first)
}
