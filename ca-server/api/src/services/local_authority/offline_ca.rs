//! The `OfflineCa` service: exports the CSR of the next X.509 authority, and imports its certificate.

use mintmark_access::Action;
use mintmark_proto::mintmark::offlineca::v1 as wire;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::state::v1::Authority;
use mintmark_queries::rotation::newest_x509_authority;
use mintmark_state::{FORMAT_OFFLINE_CA, State};
use tonic::{Request, Response, Status};

use super::LocalAuthorityService;
use crate::request::error::ApiError;

impl LocalAuthorityService {
    /// Waits until a request or an import made through another server is visible here.
    async fn catch_up(&self) -> Result<(), ApiError> {
        let read = self.guard.consensus.read_index().await;
        read.map_err(|_| ApiError::StaleState)?;
        self.guard.check_cluster_format(FORMAT_OFFLINE_CA)
    }
}

fn pending_csr(state: &State) -> Option<wire::CreateCsrResponse> {
    let request = state.authority_request()?;
    Some(wire::CreateCsrResponse {
        csr: request.csr.clone(),
        created_at_ms: request.created_at_ms,
        key_exposed: state.may_requested_key_be_exposed(request),
    })
}

impl wire::offline_ca_server::OfflineCa for LocalAuthorityService {
    async fn create_csr(
        &self,
        request: Request<wire::CreateCsrRequest>,
    ) -> Result<Response<wire::CreateCsrResponse>, Status> {
        let action = Action::CreateAuthorityCsr;
        let (_, permit) = self.guard.authorize(&request, action).await?;
        self.catch_up().await?;
        let new_key = request.get_ref().new_key;
        if new_key || self.guard.consensus.read(pending_csr).is_none() {
            let body = self.rotation.draft_authority_request(new_key);
            let body = Body::RequestAuthority(body.map_err(ApiError::from)?);
            self.guard.propose(permit.proposer(), body, None).await?;
        }
        let pending = self.guard.consensus.read(pending_csr);
        Ok(Response::new(pending.ok_or(ApiError::StaleState)?))
    }

    async fn import_chain(
        &self,
        request: Request<wire::ImportChainRequest>,
    ) -> Result<Response<wire::ImportChainResponse>, Status> {
        let action = Action::ImportAuthority;
        let (_, permit) = self.guard.authorize(&request, action).await?;
        self.catch_up().await?;
        let asked = request.get_ref();
        let imported = |state: &State| {
            let is_given = |one: &&Authority| {
                one.offline && !one.tainted && asked.certificates.contains(&one.certificate)
            };
            newest_x509_authority(state).filter(is_given).cloned()
        };
        // The client retries its request after approval, by which time the import has already been applied.
        if self.guard.consensus.read(imported).is_none() {
            let certificates = asked.certificates.clone();
            let body = (self.rotation).draft_import(certificates, asked.allow_exposed_key);
            let body = Body::ImportAuthority(body.map_err(ApiError::from)?);
            self.guard.propose(permit.proposer(), body, None).await?;
            self.rotation.run_now();
        }
        let authority = self.guard.consensus.read(imported);
        Ok(Response::new(wire::ImportChainResponse { authority }))
    }
}
