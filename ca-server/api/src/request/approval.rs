//! Turns an RPC that needs approval into an approval request, and returns its result once it is approved
//! (`services::approval`).
//!
//! The state machine (`mintmark_state::approvals`) determines which commands need approval, so no method can skip the
//! check. Calls with the same idempotency key map to the same request, and repeating the call after the final approval
//! returns the action's result.

use std::mem::discriminant;

use mintmark_access::Permit;
use mintmark_access::proposer::{ApprovalHeaders, Proposer};
use mintmark_consensus::AppliedProposal;
use mintmark_governance::approval::RequestId;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::header::{EMERGENCY_HEADER, IDEMPOTENCY_HEADER, REASON_HEADER};
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, AllowOnce};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, OpenRequest};
use mintmark_proto::mintmark::state::v1::Entry;
use mintmark_state::{State, decode_action, encode_action};
use tonic::metadata::MetadataMap;

use super::error::ApiError;
use super::{RequestGuard, check_accepted};

/// Reads the approval metadata of an RPC. Malformed values are treated as absent.
pub(super) fn approval_headers(metadata: &MetadataMap) -> ApprovalHeaders {
    let key = metadata.get(IDEMPOTENCY_HEADER);
    let reason = metadata.get_bin(REASON_HEADER);
    let reason = reason.and_then(|value| String::from_utf8(value.to_bytes().ok()?.to_vec()).ok());
    ApprovalHeaders {
        idempotency_key: key.and_then(|key| hex::FromHex::from_hex(key.as_bytes()).ok()),
        reason: reason.unwrap_or_default(),
        emergency: metadata.contains_key(EMERGENCY_HEADER),
    }
}

impl RequestGuard {
    /// Requests approval for an action on the caller's behalf. Returns the action's result if it has been approved.
    pub(super) async fn propose_with_approval(
        &self,
        proposer: Proposer,
        action: Body,
    ) -> Result<AppliedProposal, ApiError> {
        let (mut proposed, request) = self.open_request(proposer, action).await?;
        let result = |state: &State| state.request_result(&request);
        proposed.result = self.consensus.read(result);
        check_accepted(&proposed.result)?;
        Ok(proposed)
    }

    /// Authorizes an action that uses this server's secrets, either immediately or after approval. The subsequent
    /// command must use the returned proposer.
    ///
    /// # Errors
    /// `ApiError::ApprovalNeeded` while approval is pending.
    pub async fn authorize_once(
        &self,
        proposer: Proposer,
        action: Allowed,
    ) -> Result<Proposer, ApiError> {
        let body = Body::AllowOnce(AllowOnce {
            action: Some(action.clone()),
        });
        let mut proposer = Box::pin(self.evaluate_site_policy(proposer, &body)).await?;
        let needs_approval = |state: &State| state.needs_approval(&proposer.actor, &body);
        if self.consensus.read(needs_approval) {
            let (_, request) = Box::pin(self.open_request(proposer.clone(), body)).await?;
            // From format 7 onwards, `apply()` also recounts the approvals.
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
            proposer.actor.approved_request = request.id;
        }
        let Proposer { actor, approval } = proposer;
        let actor = self
            .consensus
            .read(|state| state.actor_carrying_out(actor, action));
        Ok(Proposer { actor, approval })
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
        let proposer = self.authorize_once(permit.proposer(), action).await?;
        Ok(permit.with_authorized_actor(proposer.actor))
    }

    /// Returns true if this call repeats the actor's earlier request for this action, which may have been executed
    /// since.
    #[must_use]
    pub fn continues_approval_request(&self, proposer: &Proposer, action: &Body) -> bool {
        self.find_earlier_request(proposer, action).is_some()
    }

    /// Finds the approval request opened for this action by an earlier call with the same key. That request's result
    /// also applies to this call.
    pub(super) fn find_earlier_request(
        &self,
        proposer: &Proposer,
        action: &Body,
    ) -> Option<ActionRequest> {
        let id = RequestId::from_bytes(proposer.approval.idempotency_key?);
        let known = self.consensus.read(|state| {
            // If there is no approval rule, execute the action again instead of reusing the request's result.
            state.approval_rule()?;
            state.action_request(&id).cloned()
        });
        known.filter(|known| is_request_for(known, &proposer.actor, action))
    }

    /// Opens a request unless an earlier call already did, and returns it if it has been approved.
    ///
    /// # Errors
    /// Returns `ApiError::ApprovalNeeded` while the request is open, and `ApiError::RequestEnded` if it was closed
    /// without being executed.
    pub async fn open_request(
        &self,
        proposer: Proposer,
        action: Body,
    ) -> Result<(AppliedProposal, ActionRequest), ApiError> {
        let Proposer {
            actor,
            approval: headers,
        } = proposer;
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
        let proposed = self.consensus.propose(body, actor, None).await?;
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

    /// Finds the request opened by an earlier call with this key, so that generated values such as an entry's creation
    /// time can be reused.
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
    let is_same = |(one, other): (&Entry, &Entry)| {
        without_generated_fields(one) == without_generated_fields(other)
    };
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

fn without_generated_fields(entry: &Entry) -> Entry {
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
        RequestState::Expired => "has expired without enough approvals",
        RequestState::Void => {
            "is void: its target has changed, or the requester or an approver has lost the required role"
        }
        _ => "has ended",
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use base64::Engine as _;
    use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
    use http::HeaderMap;

    use super::*;

    #[test]
    fn a_call_says_why_and_whether_it_is_urgent() {
        let mut headers = HeaderMap::new();
        assert_eq!(
            approval_headers(&MetadataMap::from_headers(headers.clone())),
            ApprovalHeaders::default()
        );
        headers.insert(IDEMPOTENCY_HEADER, "07".repeat(16).parse().unwrap());
        headers.insert(EMERGENCY_HEADER, "yes".parse().unwrap());
        for reason in [
            STANDARD.encode("clé volée"),
            STANDARD_NO_PAD.encode("clé volée"),
        ] {
            headers.insert(REASON_HEADER, reason.parse().unwrap());
            let approval = approval_headers(&MetadataMap::from_headers(headers.clone()));
            assert_eq!(approval.reason, "clé volée");
            assert!(approval.emergency && approval.idempotency_key == Some([7; 16]));
        }
    }
}
