//! People who let programs act for them.
//!
//! Always: the person is the caller, never a field of the request; each person sees and ends their own delegations only.
//!
//! Not here: which delegations are allowed (`state::delegations`), and the tokens (`mintmark_agent`).

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{CreateDelegation, EndDelegation, command};

use super::ExchangeService;
use crate::policy::Permit;
use crate::request::error::ApiError;
use crate::state::{FORMAT_WITHDRAWALS, State};

impl ExchangeService {
    pub(super) async fn delegate(
        &self,
        permit: &Permit,
        request: wire::CreateDelegationRequest,
        idempotency_key: Option<[u8; 16]>,
    ) -> Result<wire::CreateDelegationResponse, ApiError> {
        self.guard.check_cluster_format(FORMAT_WITHDRAWALS)?;
        let actor = permit.actor();
        let body = command::Body::CreateDelegation(CreateDelegation {
            program: request.program.clone(),
            audience: request.audience.clone(),
            until_ms: request.until_ms,
        });
        self.guard
            .propose(actor.clone(), body, idempotency_key)
            .await?;
        let is_new = |one: &wire::Delegation| {
            one.program == request.program && one.audience == request.audience
        };
        let delegation = self.delegations_of(permit).into_iter().find(is_new);
        // Only when it ended in the same moment.
        let delegation = delegation.ok_or_else(|| ApiError::NotFound {
            item_name: "the delegation".to_owned(),
        })?;
        Ok(wire::CreateDelegationResponse {
            delegation: Some(delegation),
            spiffe_id: actor.spiffe_id.clone(),
        })
    }

    /// Those of the caller that have not ended.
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
        self.guard.check_cluster_format(FORMAT_WITHDRAWALS)?;
        let wire::EndDelegationRequest { program, audience } = request;
        let body = command::Body::EndDelegation(EndDelegation { program, audience });
        let actor = permit.actor().clone();
        self.guard
            .propose(actor, body, idempotency_key)
            .await
            .map(drop)
    }
}
