//! Implements [`SvidIssuer`] with calls to the servers.
//!
//! A token is returned only if it is valid and matches the request. X.509-SVIDs are verified in `rotation`.

use std::time::Duration;

use async_trait::async_trait;
use mintmark_identity::{
    clock::Timestamp,
    spiffe_id::SpiffeId,
    svid::jwt::{Audience, UnverifiedJwtSvid, verify_jwt_svid},
};
use mintmark_proto::mintmark::agent::v1::{
    IssueJwtRequest, IssueX509Request, IssueX509Response, issue_x509_request, issue_x509_response,
};
use mintmark_proto::urgency::{URGENCY_HEADER, Urgency};
use mintmark_runtime::{Host, request_id::RequestId};
use tonic::{Code, Status, metadata::MetadataValue};

pub use self::{background::BackgroundSlot, overload::RetryHints};
use crate::{
    cache::{AgentCache, entries::CachedEntry, renewal_urgency::RenewalUrgency, state::AgentState},
    connection::{ServerClient, agent_client, machine::CallKind},
    issuer::{IssueError, IssuedChain, IssuedToken, SvidIssuer, X509Request},
    log_check::AuditLogCheckQueue,
};

mod background;
mod overload;

/// Clock skew between server and agent that is tolerated when verifying a token.
const LEEWAY: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub struct RemoteIssuer {
    pub servers: ServerClient,
    /// The bundles that tokens are verified with.
    pub cache: AgentCache,
    pub host: Host,
    /// Checks a sample of the SVIDs against the audit log.
    pub audit_log_checks: AuditLogCheckQueue,
    pub retry_hints: RetryHints,
    pub background_slot: BackgroundSlot,
    /// Servers shed batches of X.509-SVIDs before tokens, so their hints must not fail calls for tokens.
    pub token_retry_hints: RetryHints,
}

#[async_trait]
impl SvidIssuer for RemoteIssuer {
    async fn issue_x509(
        &self,
        items: Vec<X509Request>,
    ) -> Result<Vec<Result<IssuedChain, IssueError>>, IssueError> {
        let request = IssueX509Request {
            items: items.iter().map(wire_item).collect(),
            agent_csr: Vec::new(),
        };
        let id = RequestId::draw(self.host.entropy.as_ref());
        let urgency = |state: &AgentState, now| batch_urgency(&items, state, now);
        let parked = self.issue(&request, id, Urgency::Background);
        let response = match self.background_slot.run(urgency, parked).await {
            Some(response) => response?,
            None => {
                let level = urgency(&self.cache.current(), self.host.clock.now()).level;
                self.issue(&request, id, level.max(Urgency::Deferrable))
                    .await?
            }
        };
        let answers = response.items.into_iter().map(issued_chain);
        let answers: Vec<_> = answers
            .map(|answer| answer.map_err(|error| error.with_request_id(id)))
            .collect();
        self.audit_log_checks.add_chains(answers.iter().flatten());
        Ok(answers)
    }

    async fn issue_jwt(
        &self,
        entry: &CachedEntry,
        audience: &Audience,
        person: Option<&SpiffeId>,
        urgency: Urgency,
    ) -> Result<IssuedToken, IssueError> {
        self.issue_token(entry, audience, person, urgency).await
    }
}

impl RemoteIssuer {
    async fn issue_token(
        &self,
        entry: &CachedEntry,
        audience: &Audience,
        person: Option<&SpiffeId>,
        urgency: Urgency,
    ) -> Result<IssuedToken, IssueError> {
        // Fail fast instead of waiting, because a workload is blocked on this call and may be served a cached token
        // instead.
        self.token_retry_hints.check(urgency)?;
        let request = IssueJwtRequest {
            entry_id: entry.entry.id.to_string(),
            entry_revision: entry.entry.revision,
            audience: audience.values().to_vec(),
            on_behalf_of: person.map(ToString::to_string).unwrap_or_default(),
        };
        let id = RequestId::draw(self.host.entropy.as_ref());
        let response = self
            .servers
            .call_as(CallKind::Authenticated, urgency, |connection| {
                let mut client = agent_client(connection.channel);
                let request = with_urgency(id.attach_to(request.clone()), urgency);
                async move { client.issue_jwt(request).await }
            });
        let response = response
            .await
            .map_err(|status| record_failure(&self.token_retry_hints, &status, id, urgency))?;
        let response = response.into_inner();
        let issued_at = Timestamp::from_unix_millis(response.issued_at_ms);
        let program = &entry.entry.spiffe_id;
        let (subject, actor) = match person {
            Some(person) => (person, Some(program)),
            None => (program, None),
        };
        let checked = self.check(response.token, subject, actor, audience, issued_at);
        let issued = checked.map_err(|error| error.with_request_id(id))?;
        self.audit_log_checks
            .add_token(&issued.token, response.leaf);
        Ok(issued)
    }

    async fn issue(
        &self,
        request: &IssueX509Request,
        id: RequestId,
        urgency: Urgency,
    ) -> Result<IssueX509Response, IssueError> {
        self.retry_hints.wait(urgency).await;
        let response = self
            .servers
            .call_as(CallKind::Authenticated, urgency, |connection| {
                let mut client = agent_client(connection.channel);
                let request = with_urgency(id.attach_to(request.clone()), urgency);
                async move { client.issue_x509(request).await }
            });
        response
            .await
            .map(tonic::Response::into_inner)
            .map_err(|status| record_failure(&self.retry_hints, &status, id, urgency))
    }

    /// Verifies a token as a relying party would, and compares it with the request.
    fn check(
        &self,
        token: String,
        subject: &SpiffeId,
        actor: Option<&SpiffeId>,
        audience: &Audience,
        issued_at: Timestamp,
    ) -> Result<IssuedToken, IssueError> {
        let bad = |what: &str| IssueError::invalid_answer(&format!("the issued token {what}"));
        let now = self.host.clock.now();
        let bundles = &self.cache.current().bundles;
        let verified = verify_jwt_svid(&token, audience, bundles, now, LEEWAY)
            .map_err(|error| IssueError::invalid_jwt_svid(&error))?;
        let content = UnverifiedJwtSvid::parse(&token).map_err(|_| bad("is malformed"))?;
        let acting = verified.claims.get("act");
        let acting = acting.map(|act| act.get("sub").and_then(|sub| sub.as_str()));
        if verified.spiffe_id != *subject || acting != actor.map(|id| Some(id.as_str())) {
            return Err(bad("is for another identity"));
        }
        if content.audience != audience.values() {
            return Err(bad("is for another audience"));
        }
        let issuer = verified.claims.get("iss").and_then(|claim| claim.as_str());
        Ok(IssuedToken {
            token,
            authority_id: content.kid,
            issuer: issuer.unwrap_or_default().to_owned(),
            issued_at,
            expires_at: verified.expires_at,
        })
    }
}

/// Tells the server how urgent a request is.
pub fn with_urgency<T>(mut request: tonic::Request<T>, urgency: Urgency) -> tonic::Request<T> {
    request
        .metadata_mut()
        .insert(URGENCY_HEADER, MetadataValue::from_static(urgency.as_str()));
    request
}

fn batch_urgency(items: &[X509Request], state: &AgentState, now: Timestamp) -> RenewalUrgency {
    items
        .iter()
        .filter_map(|item| state.entry_urgency(&item.entry_id, now))
        .reduce(RenewalUrgency::combine)
        .unwrap_or(RenewalUrgency::AWAITED)
}

fn wire_item(item: &X509Request) -> issue_x509_request::Item {
    issue_x509_request::Item {
        entry_id: item.entry_id.to_string(),
        entry_revision: item.entry_revision,
        csr: item.csr.clone(),
    }
}

fn record_failure(
    hints: &RetryHints,
    status: &Status,
    id: RequestId,
    urgency: Urgency,
) -> IssueError {
    let error = IssueError::from_status(status, id);
    hints.record(urgency, status, &error);
    error
}

/// Converts one item of a batch response.
///
/// # Errors
/// Returns the server's error for the item.
pub fn issued_chain(item: issue_x509_response::Item) -> Result<IssuedChain, IssueError> {
    match (item.code, item.svid) {
        (0, Some(svid)) => Ok(IssuedChain {
            chain: svid.chain,
            leaf: svid.leaf,
        }),
        (0, None) => Err(IssueError::invalid_answer(
            "an issued item contains no SVID",
        )),
        (code, _) => Err(IssueError::from_server(Code::from_i32(code), &item.message)),
    }
}
