//! `mintmark.approval.v1`: approval of critical actions by other operators.
//!
//! An approval comes from the caller's own session and is verified by `apply()` (`mintmark_state::approvals`). Callers
//! without cluster-wide read access see only their own requests. `request::approval` turns an RPC into an approval
//! request.

use mintmark_access::proposer::{ApprovalHeaders, Proposer};
use mintmark_access::{Action, Permit};
use mintmark_governance::approval::RequestId;
use mintmark_governance::grant::{GrantId, spiffe_id_selector};
use mintmark_governance::role::Permission;
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1 as wire;
use mintmark_proto::mintmark::approval::v1::ActionRequest;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::raft::v1::{
    AddAuthenticator, ApproveAction, ChangeApprovalRule, ChangePolicy, DenyAction, PutGrant,
    WithdrawAuthenticator, command,
};
use mintmark_proto::mintmark::state::v1::{Grant, Selector};
use mintmark_queries::certificate_names::name_obstacle;
use mintmark_signer::authority::rotation::AuthorityRotation;
use mintmark_state::State;
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::filter::PageRequest;
use super::governance;
use crate::request::error::ApiError;
use crate::request::{RequestGuard, parse_idempotency_key};

/// Implements `mintmark.approval.v1.Approvals`.
#[derive(Debug, Clone)]
pub struct ApprovalService {
    pub guard: RequestGuard,
    /// Triggered after each approval, because the approval may have completed a request to change the authorities.
    pub rotation: AuthorityRotation,
}

impl wire::approvals_server::Approvals for ApprovalService {
    async fn get_rule(
        &self,
        request: Request<wire::GetRuleRequest>,
    ) -> Result<Response<wire::GetRuleResponse>, Status> {
        let _permit = self
            .guard
            .authorize(&request, Action::GetApprovalRule)
            .await?;
        let now = self.guard.host.clock.now();
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let rule = |state: &State| {
            let open = |one: &&ActionRequest| one.state() == RequestState::Open;
            wire::GetRuleResponse {
                rule: state.approval_rule().copied(),
                open_requests: count(state.action_requests().filter(open).count()),
                unconfirmed: count(state.unconfirmed_and_overdue_emergencies().0),
                possible_approvers: count(state.possible_approver_count(now)),
                page: page_address(state),
            }
        };
        Ok(Response::new(self.guard.consensus.read(rule)))
    }

    async fn change_rule(
        &self,
        request: Request<wire::ChangeRuleRequest>,
    ) -> Result<Response<wire::ChangeRuleResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::ChangeApprovalRule)
            .await?;
        let wire::ChangeRuleRequest { rule, page } = request.into_inner();
        let body = command::Body::ChangeApprovalRule(ChangeApprovalRule { rule, page });
        let proposer = permit.proposer();
        self.guard.propose(proposer, body, None).await?;
        Ok(Response::new(wire::ChangeRuleResponse { rule }))
    }

    async fn list_requests(
        &self,
        request: Request<wire::ListRequestsRequest>,
    ) -> Result<Response<wire::ListRequestsResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::ListRequests).await?;
        let asked = request.get_ref();
        let page = PageRequest::from_wire(asked.page_size, &asked.page_token)?;
        let listed = self.guard.read_with_query_slot(&caller, |state| {
            let waits = |one: &ActionRequest| {
                let is_pending = matches!(one.state(), RequestState::Open | RequestState::Approved);
                is_pending || one.confirm_by_ms != 0
            };
            let requests = state.action_requests();
            let requests = requests.filter(|one| can_see(&permit, state, one));
            let requests = requests.filter(|one| asked.all || waits(one));
            let requests = requests.map(|one| visible_part(&permit, state, one));
            governance::take_size_limited_page(&page, requests, |one| &one.id)
        });
        let (requests, next_page_token) = listed.await;
        Ok(Response::new(wire::ListRequestsResponse {
            requests,
            next_page_token,
        }))
    }

    async fn get_request(
        &self,
        request: Request<wire::GetRequestRequest>,
    ) -> Result<Response<wire::GetRequestResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::GetRequest).await?;
        let id = parse_id(&request.get_ref().id)?;
        let found = self.guard.consensus.read(|state| {
            let request = state.action_request(&id)?;
            let context = wire::ActionContext {
                trust_domain: state.trust_domain()?.to_string(),
                cluster_id: state.cluster_id()?.to_vec(),
            };
            can_see(&permit, state, request).then(|| wire::GetRequestResponse {
                request: Some(visible_part(&permit, state, request)),
                context: Some(context),
                page: page_address(state),
                demands_authenticators: state
                    .approval_rule()
                    .is_some_and(|rule| rule.demands_authenticators),
            })
        });
        Ok(Response::new(found.ok_or_else(|| unknown(&id))?))
    }

    async fn check_requests(
        &self,
        request: Request<wire::CheckRequestsRequest>,
    ) -> Result<Response<wire::CheckRequestsResponse>, Status> {
        let (caller, permit) = self
            .guard
            .authorize(&request, Action::CheckRequests)
            .await?;
        let id = &request.get_ref().id;
        let is_wanted = |state: &State, one: &ActionRequest| {
            matches!(one.state(), RequestState::Open | RequestState::Approved)
                && (id.is_empty() || one.id == *id)
                && can_see(&permit, state, one)
        };
        let mut slot = self.guard.acquire_query_slot(&caller).await;
        let is_needed = |state: &State| state.action_requests().any(|one| is_wanted(state, one));
        if !slot.run_timed(|| self.guard.consensus.read(is_needed)) {
            return Ok(Response::new(wire::CheckRequestsResponse::default()));
        }
        // Work on a copy of the state, so that log entries can be applied concurrently.
        let state = self.guard.copy_state(&mut slot).await;
        let now = self.guard.host.clock.now();
        let requests = state.action_requests().filter(|one| is_wanted(&state, one));
        let requests = Vec::from_iter(requests);
        let obstacles = slot.run_timed(|| {
            let mut found = state.request_obstacles(&requests, now);
            found.extend(requests.iter().filter_map(|one| name_obstacle(&state, one)));
            found
        });
        Ok(Response::new(wire::CheckRequestsResponse { obstacles }))
    }

    async fn approve(
        &self,
        request: Request<wire::ApproveRequest>,
    ) -> Result<Response<wire::ApproveResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::ApproveRequest)
            .await?;
        let wire::ApproveRequest {
            id,
            public_key,
            signature,
        } = request.into_inner();
        let known = parse_id(&id)?;
        let body = command::Body::ApproveAction(ApproveAction {
            id,
            public_key,
            signature,
            assertion: None,
        });
        let request = Some(self.change(&permit, body, &known).await?);
        self.rotation.run_now();
        Ok(Response::new(wire::ApproveResponse { request }))
    }

    async fn deny(
        &self,
        request: Request<wire::DenyRequest>,
    ) -> Result<Response<wire::DenyResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::DenyRequest).await?;
        let id = request.into_inner().id;
        let known = parse_id(&id)?;
        let body = command::Body::DenyAction(DenyAction { id });
        let request = Some(self.change(&permit, body, &known).await?);
        Ok(Response::new(wire::DenyResponse { request }))
    }

    async fn elevate(
        &self,
        request: Request<wire::ElevateRequest>,
    ) -> Result<Response<wire::ElevateResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::Elevate).await?;
        let entropy = &*self.guard.host.entropy;
        let asked = request.into_inner();
        if (1..=self.guard.host.clock.now().unix_millis()).contains(&asked.until_ms) {
            return Err(ApiError::invalid("until", "is in the past").into());
        }
        let proposer = permit.proposer();
        let grant = Some(Grant {
            id: GrantId::draw(entropy).to_string(),
            who: own_selector(&proposer.actor.spiffe_id)?,
            role: asked.role,
            scope: asked.scope,
            until_ms: asked.until_ms,
            basis: asked.reason.clone(),
            ..Grant::default()
        });
        let key = draw_bytes::<16>(entropy);
        let approval = ApprovalHeaders {
            idempotency_key: Some(key),
            reason: asked.reason,
            emergency: false,
        };
        let body = command::Body::PutGrant(PutGrant { grant });
        let proposer = self
            .guard
            .evaluate_site_policy(
                Proposer {
                    approval,
                    ..proposer
                },
                &body,
            )
            .await?;
        // A request that was just opened cannot have been approved yet.
        match self.guard.open_request(proposer, body).await {
            Ok(_) | Err(ApiError::ApprovalNeeded { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        let request = Some(self.known(&permit, &RequestId::from_bytes(key))?);
        Ok(Response::new(wire::ElevateResponse { request }))
    }

    async fn add_authenticator(
        &self,
        request: Request<wire::AddAuthenticatorRequest>,
    ) -> Result<Response<wire::AddAuthenticatorResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::AddAuthenticator)
            .await?;
        let key = parse_idempotency_key(&request)?;
        let authenticator = request.into_inner().authenticator;
        let public_key = authenticator.as_ref().map(|one| one.public_key.clone());
        let body = command::Body::AddAuthenticator(AddAuthenticator { authenticator });
        self.guard.propose(permit.proposer(), body, key).await?;
        let is_it = |one: &&wire::Authenticator| Some(&one.public_key) == public_key.as_ref();
        let added = |state: &State| state.authenticators().find(is_it).cloned();
        let authenticator = self.guard.consensus.read(added);
        Ok(Response::new(wire::AddAuthenticatorResponse {
            authenticator,
        }))
    }

    async fn list_authenticators(
        &self,
        request: Request<wire::ListAuthenticatorsRequest>,
    ) -> Result<Response<wire::ListAuthenticatorsResponse>, Status> {
        let (caller, permit) = self
            .guard
            .authorize(&request, Action::ListAuthenticators)
            .await?;
        let listed = self.guard.read_with_query_slot(&caller, |state| {
            let oversees = permit
                .permitted_scopes(state, Permission::ReadClusterWide)
                .is_everywhere();
            let own = &permit.actor().spiffe_id;
            let all = state.authenticators();
            all.filter(|one| oversees || one.operator == *own)
                .cloned()
                .collect()
        });
        let authenticators = listed.await;
        Ok(Response::new(wire::ListAuthenticatorsResponse {
            authenticators,
        }))
    }

    async fn withdraw_authenticator(
        &self,
        request: Request<wire::WithdrawAuthenticatorRequest>,
    ) -> Result<Response<wire::WithdrawAuthenticatorResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::WithdrawAuthenticator)
            .await?;
        let id = request.into_inner().id;
        let body = command::Body::WithdrawAuthenticator(WithdrawAuthenticator { id: id.clone() });
        self.guard.propose(permit.proposer(), body, None).await?;
        let withdrawn = |state: &State| state.authenticators().find(|one| one.id == id).cloned();
        let authenticator = self.guard.consensus.read(withdrawn);
        Ok(Response::new(wire::WithdrawAuthenticatorResponse {
            authenticator,
        }))
    }

    async fn get_policy(
        &self,
        request: Request<wire::GetPolicyRequest>,
    ) -> Result<Response<wire::GetPolicyResponse>, Status> {
        let _permit = self.guard.authorize(&request, Action::GetPolicy).await?;
        let policy = Some(self.guard.consensus.read(|state| state.policy().clone()));
        Ok(Response::new(wire::GetPolicyResponse { policy }))
    }

    async fn change_policy(
        &self,
        request: Request<wire::ChangePolicyRequest>,
    ) -> Result<Response<wire::ChangePolicyResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::ChangePolicy).await?;
        let key = parse_idempotency_key(&request)?;
        let text = request.into_inner().text;
        if !text.is_empty() {
            self.guard.check_policy(&text).await?;
        }
        let body = command::Body::ChangePolicy(ChangePolicy { text });
        self.guard.propose(permit.proposer(), body, key).await?;
        let policy = Some(self.guard.consensus.read(|state| state.policy().clone()));
        Ok(Response::new(wire::ChangePolicyResponse { policy }))
    }
}

impl ApprovalService {
    /// Proposes an approval or a denial, and returns the updated request.
    async fn change(
        &self,
        permit: &Permit,
        body: command::Body,
        id: &RequestId,
    ) -> Result<ActionRequest, ApiError> {
        let proposer = permit.proposer();
        self.guard.propose(proposer, body, None).await?;
        self.known(permit, id)
    }

    fn known(&self, permit: &Permit, id: &RequestId) -> Result<ActionRequest, ApiError> {
        let known = |state: &State| Some(visible_part(permit, state, state.action_request(id)?));
        let known = self.guard.consensus.read(known);
        known.ok_or_else(|| unknown(id))
    }
}

fn page_address(state: &State) -> String {
    let page = state.approval_page();
    page.map(|page| page.to_string()).unwrap_or_default()
}

/// Callers with cluster-wide read access see all requests; others see only their own.
fn can_see(permit: &Permit, state: &State, request: &ActionRequest) -> bool {
    let oversees = permit.permitted_scopes(state, Permission::ReadClusterWide);
    oversees.is_everywhere() || request.requester == permit.actor().spiffe_id
}

/// The diff can refer to entries and join tokens in any scope, so viewing it requires cluster-wide read access, which
/// all approvers have.
fn visible_part(permit: &Permit, state: &State, request: &ActionRequest) -> ActionRequest {
    let mut request = request.clone();
    let oversees = permit.permitted_scopes(state, Permission::ReadClusterWide);
    if !oversees.is_everywhere() {
        request.changes.clear();
    }
    // Clients cannot interpret the numbered reasons that the state stores.
    if request.state() == RequestState::Failed {
        request.result = state.request_result(&request).encode_to_vec();
    }
    request
}

fn own_selector(spiffe_id: &str) -> Result<Vec<Selector>, ApiError> {
    let id = SpiffeId::parse(spiffe_id).ok();
    let own = id.as_ref().and_then(spiffe_id_selector);
    let own =
        own.ok_or_else(|| ApiError::invalid("caller", "has no SPIFFE ID that can have a role"))?;
    Ok(vec![Selector {
        kind: own.kind().to_owned(),
        value: own.value().to_owned(),
    }])
}

fn parse_id(text: &str) -> Result<RequestId, ApiError> {
    text.parse().map_err(|error| ApiError::invalid("id", error))
}

fn unknown(id: &RequestId) -> ApiError {
    ApiError::NotFound {
        item_name: format!("request {id}"),
    }
}

#[cfg(test)]
mod tests;
