//! `mintmark.governance.v1`: operators and their role grants.
//!
//! Every change is proposed to the log, where `mintmark_state::grants` or `mintmark_state::operators` accepts or
//! rejects it, and the response reflects the resulting state. Lists are paginated so that each page fits into one
//! response.

use mintmark_access::{Action, Permit};
use mintmark_governance::grant::{Grant, GrantId};
use mintmark_governance::operator::{Operator, OperatorId};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::governance::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{
    EnableGovernance, EndGrant, PutGrant, SetOperatorState, command,
};
use mintmark_proto::mintmark::state::v1 as record;
use mintmark_state::State;
use prost::Message;
use tonic::{Request, Response, Status};

use super::filter::PageRequest;
use crate::request::error::ApiError;
use crate::request::{RequestGuard, parse_idempotency_key};

/// Approximate size limit of a page: half of the response limit.
const PAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of `admin` entry SPIFFE IDs listed in a status response.
const LISTED_ADMIN_IDS_MAX: usize = 100;

/// Implements `mintmark.governance.v1.Governance`.
#[derive(Debug, Clone)]
pub struct GovernanceService(pub RequestGuard);

impl wire::governance_server::Governance for GovernanceService {
    async fn get_status(
        &self,
        request: Request<wire::GetStatusRequest>,
    ) -> Result<Response<wire::GetStatusResponse>, Status> {
        let (caller, _) = self.0.authorize(&request, Action::GetGovernance).await?;
        let now = self.0.host.clock.now();
        let status = self
            .0
            .read_with_query_slot(&caller, |state| status(state, now));
        Ok(Response::new(status.await))
    }

    async fn enable(
        &self,
        request: Request<wire::EnableRequest>,
    ) -> Result<Response<wire::EnableResponse>, Status> {
        let (_, permit) = self.0.authorize(&request, Action::EnableGovernance).await?;
        let key = parse_idempotency_key(&request)?;
        let first = request.into_inner().first;
        let id = grant_id(first.as_ref())?;
        let body = command::Body::EnableGovernance(EnableGovernance { first });
        self.0.propose(permit.proposer(), body, key).await?;
        let first = Some(self.grant(&id)?);
        Ok(Response::new(wire::EnableResponse { first }))
    }

    async fn put_grant(
        &self,
        request: Request<wire::PutGrantRequest>,
    ) -> Result<Response<wire::PutGrantResponse>, Status> {
        let (_, permit) = self.0.authorize(&request, Action::PutGrant).await?;
        let key = parse_idempotency_key(&request)?;
        let grant = request.into_inner().grant;
        let id = grant_id(grant.as_ref())?;
        let body = command::Body::PutGrant(PutGrant { grant });
        self.0.propose(permit.proposer(), body, key).await?;
        let grant = Some(self.grant(&id)?);
        Ok(Response::new(wire::PutGrantResponse { grant }))
    }

    async fn list_grants(
        &self,
        request: Request<wire::ListGrantsRequest>,
    ) -> Result<Response<wire::ListGrantsResponse>, Status> {
        let (caller, _) = self.0.authorize(&request, Action::ListGrants).await?;
        let request = request.get_ref();
        let page = PageRequest::from_wire(request.page_size, &request.page_token)?;
        let looked = self.0.read_with_query_slot(&caller, |state| {
            let grants = state.grants().map(record::Grant::from);
            take_size_limited_page(&page, grants, |grant| &grant.id)
        });
        let (grants, next_page_token) = looked.await;
        Ok(Response::new(wire::ListGrantsResponse {
            grants,
            next_page_token,
        }))
    }

    async fn end_grant(
        &self,
        request: Request<wire::EndGrantRequest>,
    ) -> Result<Response<wire::EndGrantResponse>, Status> {
        let (_, permit) = self.0.authorize(&request, Action::EndGrant).await?;
        let key = parse_idempotency_key(&request)?;
        let id = request.into_inner().id;
        let body = command::Body::EndGrant(EndGrant { id });
        self.0.propose(permit.proposer(), body, key).await?;
        Ok(Response::new(wire::EndGrantResponse {}))
    }

    async fn list_operators(
        &self,
        request: Request<wire::ListOperatorsRequest>,
    ) -> Result<Response<wire::ListOperatorsResponse>, Status> {
        let (caller, _) = self.0.authorize(&request, Action::ListOperators).await?;
        let request = request.get_ref();
        let page = PageRequest::from_wire(request.page_size, &request.page_token)?;
        let now = self.0.host.clock.now();
        let looked = self.0.read_with_query_slot(&caller, |state| {
            let operators = state.operators().map(|one| record::Operator {
                // A lockout is shown as a suspension, because resuming the operator clears both.
                suspended: one.suspended || state.operator_locked_out_until(&one.id, now).is_some(),
                ..record::Operator::from(one)
            });
            take_size_limited_page(&page, operators, |operator| &operator.id)
        });
        let (operators, next_page_token) = looked.await;
        Ok(Response::new(wire::ListOperatorsResponse {
            operators,
            next_page_token,
        }))
    }

    async fn suspend_operator(
        &self,
        request: Request<wire::SuspendOperatorRequest>,
    ) -> Result<Response<wire::SuspendOperatorResponse>, Status> {
        let (_, permit) = self.0.authorize(&request, Action::SuspendOperator).await?;
        let key = parse_idempotency_key(&request)?;
        let id = &request.get_ref().id;
        let operator = Some(self.set_state(permit, id, true, key).await?);
        Ok(Response::new(wire::SuspendOperatorResponse { operator }))
    }

    async fn resume_operator(
        &self,
        request: Request<wire::ResumeOperatorRequest>,
    ) -> Result<Response<wire::ResumeOperatorResponse>, Status> {
        let (_, permit) = self.0.authorize(&request, Action::ResumeOperator).await?;
        let key = parse_idempotency_key(&request)?;
        let id = &request.get_ref().id;
        let operator = Some(self.set_state(permit, id, false, key).await?);
        Ok(Response::new(wire::ResumeOperatorResponse { operator }))
    }
}

impl GovernanceService {
    fn grant(&self, id: &GrantId) -> Result<record::Grant, ApiError> {
        let stands = |state: &State| state.grant(id).map(Into::into);
        // Missing only if it was ended concurrently.
        let gone = || ApiError::NotFound {
            item_name: format!("grant {id}"),
        };
        self.0.consensus.read(stands).ok_or_else(gone)
    }

    async fn set_state(
        &self,
        permit: Permit,
        id: &str,
        suspended: bool,
        key: Option<[u8; 16]>,
    ) -> Result<record::Operator, ApiError> {
        let operator = id.parse::<OperatorId>();
        let operator = operator.map_err(|error| ApiError::invalid("id", error))?;
        let body = command::Body::SetOperatorState(SetOperatorState {
            id: operator.to_string(),
            suspended,
        });
        self.0.propose(permit.proposer(), body, key).await?;
        let stands = |state: &State| state.operator(&operator).map(Into::into);
        let gone = || ApiError::NotFound {
            item_name: format!("operator {operator}"),
        };
        self.0.consensus.read(stands).ok_or_else(gone)
    }
}

/// Parses the ID of a grant. `apply()` validates the other fields.
fn grant_id(wire: Option<&record::Grant>) -> Result<GrantId, ApiError> {
    let wire = wire.ok_or_else(|| ApiError::invalid("grant", "is missing"))?;
    let id = wire.id.parse();
    id.map_err(|error| ApiError::invalid("grant.id", error))
}

fn status(state: &State, now: Timestamp) -> wire::GetStatusResponse {
    let count = |number: usize| number as u64;
    let is_lapsed = |grant: &&Grant| {
        let has_ended = grant.until.is_some_and(|end| end <= now);
        !has_ended && !grant.is_live(now)
    };
    let is_suspended = |operator: &&Operator| operator.suspended;
    let admins = state.entries_marked_admin(now);
    let admins = admins.map(|entry| entry.spiffe_id.to_string());
    wire::GetStatusResponse {
        governed_since_ms: state
            .governance_enabled_at()
            .map_or(0, Timestamp::unix_millis),
        grants: count(state.grants().filter(|grant| grant.is_live(now)).count()),
        lapsed_grants: count(state.grants().filter(is_lapsed).count()),
        operators: count(state.operators().filter(|one| one.is_active(now)).count()),
        suspended_operators: count(state.operators().filter(is_suspended).count()),
        admin_entries: admins.take(LISTED_ADMIN_IDS_MAX).collect(),
    }
}

/// Takes one page from `records`, which must be sorted by ID, stopping early if the size limit is reached. Returns the
/// page and the next page token, which is empty on the last page.
pub(super) fn take_size_limited_page<T: Message>(
    page: &PageRequest,
    records: impl Iterator<Item = T>,
    id: impl Fn(&T) -> &str,
) -> (Vec<T>, String) {
    let mut taken: Vec<T> = Vec::new();
    let mut bytes = 0_usize;
    for record in records.filter(|record| id(record) > page.after.as_str()) {
        bytes = bytes.saturating_add(record.encoded_len());
        if let Some(last) = taken.last()
            && (taken.len() == page.size || bytes > PAGE_BYTES_MAX)
        {
            let token = id(last).to_owned();
            return (taken, token);
        }
        taken.push(record);
    }
    (taken, String::new())
}

#[cfg(test)]
mod tests;
