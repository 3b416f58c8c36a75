//! Turns an RPC that needs approval into an approval request, and returns its result once it is approved
//! (`api::approval`).
//!
//! The state (`state::approvals`) determines which commands need approval, so no method can omit the check. Calls with
//! the same idempotency key map to one request, and repeating the call after the last approval returns the action's
//! result.

use std::mem::discriminant;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use http::HeaderMap;
use mintmark_consensus::AppliedProposal;
use mintmark_identity::approval::RequestId;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, AllowOnce};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, OpenRequest};
use mintmark_proto::mintmark::state::v1::Entry;

use super::error::ApiError;
use super::{IDEMPOTENCY_HEADER, RequestGuard, check_accepted};
use crate::policy::Permit;
use crate::state::{State, decode_action, encode_action};

/// Request metadata with the UTF-8 reason that approvers are shown.
pub const REASON_HEADER: &str = "mintmark-reason-bin";
/// Request metadata that executes an action immediately, subject to later confirmation. The reason justifies it.
pub const EMERGENCY_HEADER: &str = "mintmark-emergency";

tokio::task_local! {
    /// The approval metadata of the current RPC.
    static CALL: ApprovalHeaders;
}

/// Approval metadata of an RPC.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ApprovalHeaders {
    /// The idempotency key, which becomes the request ID.
    pub idempotency_key: Option<[u8; 16]>,
    pub reason: String,
    pub emergency: bool,
}

impl ApprovalHeaders {
    fn from_headers(headers: &HeaderMap) -> Self {
        let key = headers.get(IDEMPOTENCY_HEADER);
        let key = key.and_then(|key| <[u8; 16] as hex::FromHex>::from_hex(key).ok());
        let reason = headers.get(REASON_HEADER).and_then(|value| {
            let text = value.as_bytes();
            let bytes = STANDARD
                .decode(text)
                .or_else(|_| STANDARD_NO_PAD.decode(text));
            String::from_utf8(bytes.ok()?).ok()
        });
        Self {
            idempotency_key: key,
            reason: reason.unwrap_or_default(),
            emergency: headers.contains_key(EMERGENCY_HEADER),
        }
    }

    /// Runs `work` with these headers as the current RPC's approval metadata.
    pub async fn scope<T>(self, work: impl Future<Output = T>) -> T {
        CALL.scope(self, work).await
    }
}

/// Middleware that makes a request's approval metadata available to its handler.
pub async fn with_approval_headers(request: Request, next: Next) -> Response {
    let terms = ApprovalHeaders::from_headers(request.headers());
    terms.scope(next.run(request)).await
}

impl RequestGuard {
    /// Requests approval for an action on the caller's behalf. Returns the action's result if it has been approved.
    pub(super) async fn propose_with_approval(
        &self,
        actor: Actor,
        action: Body,
        idempotency_key: Option<[u8; 16]>,
    ) -> Result<AppliedProposal, ApiError> {
        let (mut proposed, request) = self.request(actor, action, idempotency_key).await?;
        let result = |state: &State| state.request_result(&request);
        proposed.result = self.consensus.read(result);
        check_accepted(&proposed.result)?;
        Ok(proposed)
    }

    /// Authorizes an action that uses this server's secrets, either immediately or after approval. The subsequent
    /// command must use the returned actor.
    ///
    /// # Errors
    /// [`ApiError::ApprovalNeeded`] while approval is pending.
    pub async fn authorize_once(&self, actor: Actor, action: Allowed) -> Result<Actor, ApiError> {
        let body = Body::AllowOnce(AllowOnce {
            action: Some(action.clone()),
        });
        let mut actor = Box::pin(self.evaluate_site_policy(actor, &body, None)).await?;
        let needs_approval = |state: &State| state.needs_approval(&actor, &body);
        if self.consensus.read(needs_approval) {
            let (_, request) = Box::pin(self.request(actor.clone(), body, None)).await?;
            // From format 7, `apply()` counts the approvals again too.
            let now = self.host.clock.now();
            if self
                .consensus
                .read(|state| state.has_lost_approvals(&request, now))
            {
                return Err(ApiError::RequestEnded {
                    request: request.id,
                    outcome: describe_final_state(RequestState::Void),
                });
            }
            actor.approved_request = request.id;
        }
        Ok(self
            .consensus
            .read(|state| state.actor_carrying_out(actor, action)))
    }

    /// Like `authorize_once`, for a permit.
    ///
    /// # Errors
    /// As for [`Self::authorize_once`].
    pub async fn authorize_once_with_permit(
        &self,
        permit: Permit,
        action: Allowed,
    ) -> Result<Permit, ApiError> {
        let actor = self.authorize_once(permit.actor().clone(), action).await?;
        Ok(permit.with_authorized_actor(actor))
    }

    /// Returns true if this call repeats the actor's earlier request for this action, which may have been executed
    /// since.
    #[must_use]
    pub fn continues_approval_request(&self, actor: &Actor, action: &Body) -> bool {
        self.find_earlier_request(actor, action, None).is_some()
    }

    /// Finds the request for this action that an earlier call with the same key opened. Its result applies to this call
    /// too.
    pub(super) fn find_earlier_request(
        &self,
        actor: &Actor,
        action: &Body,
        idempotency_key: Option<[u8; 16]>,
    ) -> Option<ActionRequest> {
        let key = idempotency_key
            .or_else(|| CALL.try_with(|terms| terms.idempotency_key).ok().flatten())?;
        let id = RequestId::from_bytes(key);
        let known = self.consensus.read(|state| {
            // Without an approval rule, the action is executed again instead of taking the request's result.
            state.approval_rule()?;
            state.action_request(&id).cloned()
        });
        known.filter(|known| is_request_for(known, actor, action))
    }

    /// Opens a request unless an earlier call already did, and returns it if it has been approved.
    async fn request(
        &self,
        actor: Actor,
        action: Body,
        idempotency_key: Option<[u8; 16]>,
    ) -> Result<(AppliedProposal, ActionRequest), ApiError> {
        let terms = CALL.try_with(Clone::clone).unwrap_or_default();
        let terms = ApprovalHeaders {
            idempotency_key: idempotency_key.or(terms.idempotency_key),
            ..terms
        };
        self.open_request(actor, action, terms).await
    }

    /// Like `request`, with explicit approval metadata.
    ///
    /// # Errors
    /// [`ApiError::ApprovalNeeded`] while the request is open, and [`ApiError::RequestEnded`] if it ended without being
    /// executed.
    pub async fn open_request(
        &self,
        actor: Actor,
        action: Body,
        headers: ApprovalHeaders,
    ) -> Result<(AppliedProposal, ActionRequest), ApiError> {
        let known = match headers.idempotency_key {
            None => None,
            Some(key) => self.find_repeated(key, &actor, &action).await?,
        };
        let drawn = || RequestId::draw(&*self.host.entropy);
        let id = headers
            .idempotency_key
            .map_or_else(drawn, RequestId::from_bytes);
        let (action, reason) = match known {
            Some(known) => (known.action, known.reason),
            None => (encode_action(action), headers.reason),
        };
        let body = Body::OpenRequest(OpenRequest {
            id: id.to_string(),
            action,
            reason,
            emergency: headers.emergency,
        });
        let proposed = self.consensus.propose(body, actor, None).await;
        let proposed = proposed?;
        check_accepted(&proposed.result)?;
        let request = self
            .consensus
            .read(|state| state.action_request(&id).cloned());
        let request = request.ok_or_else(|| ApiError::NotFound {
            item_name: format!("request {id}"),
        })?;
        match request.state() {
            RequestState::Open => Err(ApiError::ApprovalNeeded {
                until: Timestamp::from_unix_millis(request.expires_at_ms),
                due: (request.due_at_ms != 0)
                    .then(|| Timestamp::from_unix_millis(request.due_at_ms)),
                request: request.id,
            }),
            RequestState::Approved | RequestState::Done | RequestState::Failed => {
                Ok((proposed, request))
            }
            state => Err(ApiError::RequestEnded {
                request: request.id,
                outcome: describe_final_state(state),
            }),
        }
    }

    /// Finds the request that an earlier call with this key opened, so that values generated for it, such as an entry's
    /// creation time, are reused.
    async fn find_repeated(
        &self,
        key: [u8; 16],
        actor: &Actor,
        action: &Body,
    ) -> Result<Option<ActionRequest>, ApiError> {
        let read = self.consensus.read_index().await;
        read.map_err(|_| ApiError::StaleState)?;
        let id = RequestId::from_bytes(key);
        let known = self
            .consensus
            .read(|state| state.action_request(&id).cloned());
        Ok(known.filter(|known| is_request_for(known, actor, action)))
    }
}

/// Returns true if `request` is this actor's request for this action.
fn is_request_for(request: &ActionRequest, actor: &Actor, action: &Body) -> bool {
    request.requester == actor.spiffe_id
        && decode_action(&request.action).is_some_and(|asked| is_same_action(&asked, action))
}

/// Returns true if two commands could result from the same call.
fn is_same_action(known: &Body, new: &Body) -> bool {
    let is_same = |(one, other): (&Entry, &Entry)| without_drawn(one) == without_drawn(other);
    match (known, new) {
        (Body::CreateEntries(known), Body::CreateEntries(new)) => {
            known.entries.len() == new.entries.len()
                && known.entries.iter().zip(&new.entries).all(is_same)
        }
        // These are derived from the current state, which may have changed between the calls.
        (Body::ChangeSettings(_) | Body::UpdateEntries(_), new) => {
            discriminant(known) == discriminant(new)
        }
        (known, new) => known == new,
    }
}

fn without_drawn(entry: &Entry) -> Entry {
    Entry {
        id: String::new(),
        created_at_seconds: 0,
        revision: 0,
        ..entry.clone()
    }
}

/// Describes why a request was not executed.
#[must_use]
pub fn describe_final_state(state: RequestState) -> &'static str {
    match state {
        RequestState::Denied => "was denied or withdrawn",
        RequestState::Expired => "has expired, because too few people approved it in time",
        RequestState::Void => {
            "is void: what it was about has changed, or whoever asked or approved lost the right to"
        }
        _ => "has ended",
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_call_says_why_and_whether_it_is_urgent() {
        let mut headers = HeaderMap::new();
        assert_eq!(
            ApprovalHeaders::from_headers(&headers),
            ApprovalHeaders::default()
        );
        headers.insert(IDEMPOTENCY_HEADER, "07".repeat(16).parse().unwrap());
        headers.insert(EMERGENCY_HEADER, "yes".parse().unwrap());
        for reason in [
            STANDARD.encode("clé volée"),
            STANDARD_NO_PAD.encode("clé volée"),
        ] {
            headers.insert(REASON_HEADER, reason.parse().unwrap());
            let terms = ApprovalHeaders::from_headers(&headers);
            assert_eq!(terms.reason, "clé volée");
            assert!(terms.emergency && terms.idempotency_key == Some([7; 16]));
        }
    }
}
