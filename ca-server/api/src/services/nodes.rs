//! `mintmark.node.v1`: enrols TPMs and readmits cloud VMs. The rules are in `mintmark_state::agents`.

use mintmark_access::Action;
use mintmark_proto::mintmark::node::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{
    CreateTpmEnrolments, DeleteTpmEnrolment, ReadmitInstance, command,
};
use mintmark_state::State;
use tonic::{Request, Response, Status};

use super::filter::PageRequest;
use crate::request::error::ApiError;
use crate::request::{RequestGuard, parse_idempotency_key};

/// Implements `mintmark.node.v1.Nodes`.
#[derive(Debug, Clone)]
pub struct NodesService(pub RequestGuard);

impl wire::nodes_server::Nodes for NodesService {
    async fn create_tpm_enrolments(
        &self,
        request: Request<wire::CreateTpmEnrolmentsRequest>,
    ) -> Result<Response<wire::CreateTpmEnrolmentsResponse>, Status> {
        let guard = &self.0;
        let (_, permit) = guard
            .authorize(&request, Action::CreateTpmEnrolments)
            .await?;
        let key = parse_idempotency_key(&request)?;
        let enrolments = request.into_inner().enrolments;
        let body = CreateTpmEnrolments {
            enrolments: enrolments.clone(),
        };
        let body = command::Body::CreateTpmEnrolments(body);
        guard.propose(permit.proposer(), body, key).await?;
        let enrolments = guard.consensus.read(|state| {
            let stored = enrolments.iter();
            let stored = stored.filter_map(|one| state.tpm_enrolment(&one.ek_sha256));
            stored.map(|one| describe(state, one)).collect()
        });
        Ok(Response::new(wire::CreateTpmEnrolmentsResponse {
            enrolments,
        }))
    }

    async fn get_tpm_enrolment(
        &self,
        request: Request<wire::GetTpmEnrolmentRequest>,
    ) -> Result<Response<wire::TpmEnrolmentInfo>, Status> {
        let (_, _permit) = self.0.authorize(&request, Action::GetTpmEnrolment).await?;
        let hash = parse_hash(&request.get_ref().ek_sha256)?;
        let read = |state: &State| state.tpm_enrolment(&hash).map(|one| describe(state, one));
        let found = self.0.consensus.read(read);
        Ok(Response::new(found.ok_or_else(|| ApiError::NotFound {
            item_name: format!("the enrolment of TPM {}", hex::encode(hash)),
        })?))
    }

    async fn list_tpm_enrolments(
        &self,
        request: Request<wire::ListTpmEnrolmentsRequest>,
    ) -> Result<Response<wire::ListTpmEnrolmentsResponse>, Status> {
        let guard = &self.0;
        let (caller, _) = guard.authorize(&request, Action::ListTpmEnrolments).await?;
        let request = request.get_ref();
        let page = PageRequest::from_wire(request.page_size, &request.page_token)?;
        let after = Some(&page.after).filter(|token| !token.is_empty());
        let after = after.map(<[u8; 32] as hex::FromHex>::from_hex).transpose();
        let after =
            after.map_err(|_| ApiError::invalid("page_token", "was not issued by this server"))?;
        let read = |state: &State| {
            let mut all = state.tpm_enrolments_after(after);
            let shown = all.by_ref().take(page.size);
            let enrolments: Vec<_> = shown.map(|one| describe(state, one)).collect();
            let last = enrolments.last().filter(|_| all.next().is_some());
            let next = last.map(|last| hex::encode(&last.ek_sha256));
            wire::ListTpmEnrolmentsResponse {
                next_page_token: next.unwrap_or_default(),
                enrolments,
            }
        };
        Ok(Response::new(
            guard.read_with_query_slot(&caller, read).await,
        ))
    }

    async fn delete_tpm_enrolment(
        &self,
        request: Request<wire::DeleteTpmEnrolmentRequest>,
    ) -> Result<Response<wire::DeleteTpmEnrolmentResponse>, Status> {
        let guard = &self.0;
        let (_, permit) = guard
            .authorize(&request, Action::DeleteTpmEnrolment)
            .await?;
        let key = parse_idempotency_key(&request)?;
        let ek_sha256 = parse_hash(&request.get_ref().ek_sha256)?.to_vec();
        let body = command::Body::DeleteTpmEnrolment(DeleteTpmEnrolment { ek_sha256 });
        let applied = guard.propose(permit.proposer(), body, key).await?;
        let evicted = applied.result.node.map(|node| node.agent_id);
        Ok(Response::new(wire::DeleteTpmEnrolmentResponse {
            evicted_agent_id: evicted.unwrap_or_default(),
        }))
    }

    async fn readmit_instance(
        &self,
        request: Request<wire::ReadmitInstanceRequest>,
    ) -> Result<Response<wire::ReadmitInstanceResponse>, Status> {
        let (_, permit) = self.0.authorize(&request, Action::ReadmitInstance).await?;
        let key = parse_idempotency_key(&request)?;
        let instance = request.into_inner().instance;
        let body = command::Body::ReadmitInstance(ReadmitInstance { instance });
        self.0.propose(permit.proposer(), body, key).await?;
        Ok(Response::new(wire::ReadmitInstanceResponse {}))
    }
}

fn parse_hash(bytes: &[u8]) -> Result<[u8; 32], ApiError> {
    let hash = bytes.try_into();
    hash.map_err(|_| ApiError::invalid("ek_sha256", "must be 32 bytes"))
}

fn describe(state: &State, stored: &wire::StoredTpmEnrolment) -> wire::TpmEnrolmentInfo {
    let wire::TpmEnrolment { ek_sha256, name } = stored.enrolment.clone().unwrap_or_default();
    let agent = state.tpm_agent_id(&ek_sha256);
    let record = agent.as_ref().and_then(|agent| state.agent_record(agent));
    wire::TpmEnrolmentInfo {
        ek_sha256,
        name,
        created_at_ms: stored.created_at_ms,
        agent_id: agent.map(|agent| agent.to_string()).unwrap_or_default(),
        joined: record.is_some(),
        banned: record.is_some_and(|record| record.banned),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::raft::v1::RaiseFormat;
    use mintmark_state::FORMAT_TOKENLESS_JOINS;
    use wire::nodes_server::Nodes as _;

    use super::*;
    use crate::testing::{TestServer, local_request};

    #[tokio::test(start_paused = true)]
    async fn pages_cover_every_enrolment_once() {
        let server = TestServer::new().await;
        let format = FORMAT_TOKENLESS_JOINS;
        server
            .apply(command::Body::RaiseFormat(RaiseFormat { format }))
            .await;
        let enrolments = (1..=4).map(|byte| wire::TpmEnrolment {
            ek_sha256: vec![byte; 32],
            name: String::new(),
        });
        let enrolments = enrolments.collect();
        let request = local_request(wire::CreateTpmEnrolmentsRequest { enrolments });
        let service = &server.services.nodes;
        let created = service.create_tpm_enrolments(request).await.unwrap();
        let (mut listed, mut page_token) = (Vec::new(), String::new());
        for is_last in [false, true] {
            let request = local_request(wire::ListTpmEnrolmentsRequest {
                page_size: 2,
                page_token,
            });
            let page = service
                .list_tpm_enrolments(request)
                .await
                .unwrap()
                .into_inner();
            assert_eq!(page.next_page_token.is_empty(), is_last);
            page_token = page.next_page_token;
            listed.extend(page.enrolments);
        }
        assert_eq!(listed, created.into_inner().enrolments);
    }
}
