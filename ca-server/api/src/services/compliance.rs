//! `mintmark.compliance.v1`: audit-logged reports, access reviews and incidents.
//!
//! Every change is proposed to the log and accepted or rejected by the state machine. The response reflects the
//! resulting state. The CLI generates the contents of reports.

use mintmark_access::Action;
use mintmark_audit::AuditLog;
use mintmark_audit::tail::read_when_stored;
use mintmark_governance::grant::GrantId;
use mintmark_proto::mintmark::compliance::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{
    ChangeIncident, ConfirmGrant, OpenIncident, RecordReport, command,
};
use mintmark_proto::mintmark::state::v1::Incident;
use tonic::{Request, Response, Status};

use crate::request::error::ApiError;
use crate::request::{RequestGuard, parse_idempotency_key};

/// Implements `mintmark.compliance.v1.Compliance`.
#[derive(Debug, Clone)]
pub struct ComplianceService {
    pub guard: RequestGuard,
    pub audit: AuditLog,
}

impl wire::compliance_server::Compliance for ComplianceService {
    async fn record_report(
        &self,
        request: Request<wire::RecordReportRequest>,
    ) -> Result<Response<wire::RecordReportResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::RecordReport).await?;
        // Even a read-only caller appends an audit event here.
        self.guard.rate_limit_report(&caller)?;
        let key = parse_idempotency_key(&request)?;
        let wire::RecordReportRequest { kind, sha256 } = request.into_inner();
        let body = command::Body::RecordReport(RecordReport { kind, sha256 });
        let proposed = self.guard.propose(permit.proposer(), body, key);
        let leaf_index = proposed.await?.result.first_leaf_index;
        let leaves = self.audit.reader().leaves;
        let end = leaf_index.saturating_add(1);
        let read = read_when_stored(&*leaves, leaf_index, end, usize::MAX).await;
        let read = read.map_err(ApiError::from)?;
        let leaf = read.first().map(|leaf| leaf.to_vec()).unwrap_or_default();
        Ok(Response::new(wire::RecordReportResponse {
            leaf_index,
            leaf,
        }))
    }

    async fn confirm_grant(
        &self,
        request: Request<wire::ConfirmGrantRequest>,
    ) -> Result<Response<wire::ConfirmGrantResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::ConfirmGrant).await?;
        let key = parse_idempotency_key(&request)?;
        let wire::ConfirmGrantRequest { id, review_by_ms } = request.into_inner();
        let grant = id.parse::<GrantId>();
        let grant = grant.map_err(|error| ApiError::invalid("id", error))?;
        let body = command::Body::ConfirmGrant(ConfirmGrant { id, review_by_ms });
        let proposed = self.guard.propose(permit.proposer(), body, key);
        proposed.await?;
        let consensus = &self.guard.consensus;
        let grant = consensus.read(|state| state.grant(&grant).map(Into::into));
        Ok(Response::new(wire::ConfirmGrantResponse { grant }))
    }

    async fn open_incident(
        &self,
        request: Request<wire::OpenIncidentRequest>,
    ) -> Result<Response<Incident>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::OpenIncident).await?;
        let key = parse_idempotency_key(&request)?;
        let incident = request.into_inner().incident;
        let asked = incident.clone().unwrap_or_default();
        let body = command::Body::OpenIncident(OpenIncident { incident });
        let proposed = self.guard.propose(permit.proposer(), body, key);
        proposed.await?;
        // The incident number is assigned by the state machine, so look up the latest incident with this text.
        self.find_incident(|one| one.text == asked.text && one.aware_at_ms == asked.aware_at_ms)
    }

    async fn change_incident(
        &self,
        request: Request<wire::ChangeIncidentRequest>,
    ) -> Result<Response<Incident>, Status> {
        let authorized = self.guard.authorize(&request, Action::ChangeIncident);
        let (_, permit) = authorized.await?;
        let key = parse_idempotency_key(&request)?;
        let asked = request.into_inner();
        let body = command::Body::ChangeIncident(ChangeIncident {
            number: asked.number,
            note: asked.note,
            done_duty: asked.done_duty,
            close: asked.close,
        });
        let proposed = self.guard.propose(permit.proposer(), body, key);
        proposed.await?;
        self.find_incident(|one| one.number == asked.number)
    }

    async fn list_incidents(
        &self,
        request: Request<wire::ListIncidentsRequest>,
    ) -> Result<Response<wire::ListIncidentsResponse>, Status> {
        let (caller, _) = self
            .guard
            .authorize(&request, Action::ListIncidents)
            .await?;
        let number = request.get_ref().number;
        let is_asked = |one: &&Incident| number == 0 || one.number == number;
        let incidents = self.guard.read_with_query_slot(&caller, |state| {
            state.incidents().filter(is_asked).cloned().collect()
        });
        let incidents = incidents.await;
        Ok(Response::new(wire::ListIncidentsResponse { incidents }))
    }
}

impl ComplianceService {
    /// Returns the latest incident that matches.
    fn find_incident(
        &self,
        fits: impl Fn(&Incident) -> bool,
    ) -> Result<Response<Incident>, Status> {
        let consensus = &self.guard.consensus;
        let found =
            consensus.read(|state| state.incidents().filter(|one| fits(one)).last().cloned());
        let item_name = "this incident".to_owned();
        let found = found.ok_or(ApiError::NotFound { item_name })?;
        Ok(Response::new(found))
    }
}

#[cfg(test)]
mod tests;
