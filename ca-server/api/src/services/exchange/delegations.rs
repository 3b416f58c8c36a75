//! Delegations, which allow a workload to act on an operator's behalf.
//!
//! The delegating operator is always the caller and is never taken from a request field. Operators can list and revoke
//! only their own delegations. The rules are in `mintmark_state::delegations`, and `mintmark_agent` issues the tokens.

use mintmark_access::Permit;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{CreateDelegation, EndDelegation, command};
use mintmark_state::State;

use super::ExchangeService;
use crate::request::error::ApiError;

impl ExchangeService {
    pub(super) async fn delegate(
        &self,
        permit: &Permit,
        request: wire::CreateDelegationRequest,
        idempotency_key: Option<[u8; 16]>,
    ) -> Result<wire::CreateDelegationResponse, ApiError> {
        let body = command::Body::CreateDelegation(CreateDelegation {
            program: request.program.clone(),
            audience: request.audience.clone(),
            until_ms: request.until_ms,
            entry_ids: request.entry_ids.clone(),
        });
        self.guard
            .propose(permit.proposer(), body, idempotency_key)
            .await?;
        let is_new = |one: &wire::Delegation| {
            one.program == request.program && one.audience == request.audience
        };
        let delegation = self.delegations_of(permit).into_iter().find(is_new);
        // Missing only if it ended concurrently.
        let delegation = delegation.ok_or_else(|| ApiError::NotFound {
            item_name: "the delegation".to_owned(),
        })?;
        Ok(wire::CreateDelegationResponse {
            delegation: Some(delegation),
            spiffe_id: permit.actor().spiffe_id.clone(),
        })
    }

    /// Returns the caller's active delegations.
    pub(super) fn delegations_of(&self, permit: &Permit) -> Vec<wire::Delegation> {
        let now = self.guard.host.clock.now();
        let id = SpiffeId::parse(&permit.actor().spiffe_id).ok();
        let operator = id.and_then(|id| id.operator());
        let own = |state: &State| operator.map(|id| state.delegations_of(&id, now));
        self.guard.consensus.read(own).unwrap_or_default()
    }

    pub(super) async fn end_delegations(
        &self,
        permit: &Permit,
        request: wire::EndDelegationRequest,
        idempotency_key: Option<[u8; 16]>,
    ) -> Result<(), ApiError> {
        let wire::EndDelegationRequest { program, audience } = request;
        let body = command::Body::EndDelegation(EndDelegation { program, audience });
        let proposer = permit.proposer();
        self.guard
            .propose(proposer, body, idempotency_key)
            .await
            .map(drop)
    }
}
