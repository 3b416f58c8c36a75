//! SPIRE's `Bundle` service.
//!
//! The public bundle always contains the authorities that currently verify this cluster's SVIDs. The cluster's own
//! authorities are added and removed only by rotation. See `federated` for the bundles of other trust domains, and
//! `foreign_authorities` for appending another server's authorities.

mod federated;
pub(super) mod foreign_authorities;

use mintmark_access::{Action, CallerIdentity};
use mintmark_proto::convert::bundle::bundle_to_spire;
use mintmark_proto::mintmark::raft::v1::put_federation::Condition;
use mintmark_proto::spire::bundle::batch_delete_federated_bundle_request::Mode;
use mintmark_proto::spire::{bundle as wire, types};
use mintmark_state::State;
use tonic::{Request, Response, Status};

use self::federated::{BundleChange, BundleOutcome, delete_bundle, put_bundles};
use super::federated_domains::{
    bundle_not_found_error, check_batch_size, ok_status, parse_foreign_domain,
};
use super::filter::PageRequest;
use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Implements SPIRE's `Bundle` service.
#[derive(Debug, Clone)]
pub struct BundleService(pub RequestGuard);

fn not_offered(method: &'static str, alternative: &'static str) -> Status {
    ApiError::NotOffered {
        method,
        alternative,
    }
    .into()
}

impl wire::bundle_server::Bundle for BundleService {
    async fn get_bundle(
        &self,
        request: Request<wire::GetBundleRequest>,
    ) -> Result<Response<types::Bundle>, Status> {
        let (caller, permit) = self.0.authorize(&request, Action::GetBundle).await?;
        // Local callers may read this server's copy even if it is stale. Remote callers should try another server.
        if !matches!(caller.identity(), CallerIdentity::Local) {
            self.0.check_fresh()?;
        }
        let bundle = self.0.consensus.read(|state| state.trust_bundle());
        let bundle = bundle.ok_or(ApiError::NotReady("the cluster is not initialized"))?;
        // An empty bundle would invalidate every SVID of the trust domain.
        if bundle.is_empty() {
            return Err(ApiError::NotReady("no authority is active yet").into());
        }
        if let Some(agent) = permit.agent() {
            // SPIRE agents acknowledge a bundle implicitly, by polling again.
            self.0
                .acknowledgements
                .record_bundle_polled(&agent.id, bundle.sequence.unwrap_or(0));
        }
        Ok(Response::new(bundle_to_spire(
            &bundle,
            request.get_ref().output_mask.as_ref(),
        )))
    }

    async fn count_bundles(
        &self,
        request: Request<wire::CountBundlesRequest>,
    ) -> Result<Response<wire::CountBundlesResponse>, Status> {
        let _permit = self.0.authorize(&request, Action::CountBundles).await?;
        let count = |state: &State| {
            let others = state
                .federated_domains()
                .filter(|one| one.bundle().is_some());
            others.count().saturating_add(1)
        };
        let count = i32::try_from(self.0.consensus.read(count)).unwrap_or(i32::MAX);
        Ok(Response::new(wire::CountBundlesResponse { count }))
    }

    async fn append_bundle(
        &self,
        request: Request<wire::AppendBundleRequest>,
    ) -> Result<Response<types::Bundle>, Status> {
        let (_, permit) = self.0.authorize(&request, Action::AppendBundle).await?;
        let request = request.get_ref();
        foreign_authorities::append(&self.0, &permit, request).await?;
        let bundle = self.0.consensus.read(|state| state.trust_bundle());
        let bundle = bundle.ok_or(ApiError::NotReady("the cluster is not initialized"))?;
        Ok(Response::new(bundle_to_spire(
            &bundle,
            request.output_mask.as_ref(),
        )))
    }

    async fn publish_jwt_authority(
        &self,
        _request: Request<wire::PublishJwtAuthorityRequest>,
    ) -> Result<Response<wire::PublishJwtAuthorityResponse>, Status> {
        Err(not_offered(
            "PublishJWTAuthority",
            "downstream clusters are not supported",
        ))
    }

    async fn publish_wit_authority(
        &self,
        _request: Request<wire::PublishWitAuthorityRequest>,
    ) -> Result<Response<wire::PublishWitAuthorityResponse>, Status> {
        Err(not_offered(
            "PublishWITAuthority",
            "downstream clusters are not supported",
        ))
    }

    async fn list_federated_bundles(
        &self,
        request: Request<wire::ListFederatedBundlesRequest>,
    ) -> Result<Response<wire::ListFederatedBundlesResponse>, Status> {
        let _permit = self.0.authorize(&request, Action::CountBundles).await?;
        let request = request.get_ref();
        let page = PageRequest::from_wire(request.page_size, &request.page_token)?;
        let mask = request.output_mask.as_ref();
        Ok(Response::new(self.0.consensus.read(|state| {
            let bundles = state.federated_domains().filter_map(|one| one.bundle());
            let (bundles, next_page_token) =
                page.take_page(bundles, |bundle| bundle.trust_domain.as_str());
            let bundles = bundles.into_iter();
            wire::ListFederatedBundlesResponse {
                bundles: bundles
                    .map(|bundle| bundle_to_spire(bundle, mask))
                    .collect(),
                next_page_token,
            }
        })))
    }

    async fn get_federated_bundle(
        &self,
        request: Request<wire::GetFederatedBundleRequest>,
    ) -> Result<Response<types::Bundle>, Status> {
        let (_, permit) = self
            .0
            .authorize(&request, Action::GetFederatedBundle)
            .await?;
        if permit.agent().is_some() {
            // If this server is stale, the agent keeps its bundle and tries another server.
            self.0.check_fresh()?;
        }
        let request = request.get_ref();
        let domain = parse_foreign_domain(&self.0, &request.trust_domain)?;
        let bundle = |state: &State| state.federated_bundle(&domain).cloned();
        let bundle = self.0.consensus.read(bundle);
        let bundle = bundle.ok_or_else(|| bundle_not_found_error(&domain))?;
        let mask = request.output_mask.as_ref();
        Ok(Response::new(bundle_to_spire(&bundle, mask)))
    }

    async fn batch_create_federated_bundle(
        &self,
        request: Request<wire::BatchCreateFederatedBundleRequest>,
    ) -> Result<Response<wire::BatchCreateFederatedBundleResponse>, Status> {
        let action = Action::BatchCreateFederatedBundle;
        let (_, permit) = self.0.authorize(&request, action).await?;
        let request = request.get_ref();
        let put = BundleChange {
            condition: Condition::NoBundle,
            input_mask: None,
            output_mask: request.output_mask,
        };
        let outcomes = put_bundles(&self.0, &permit.proposer(), &request.bundle, &put).await?;
        let results = outcomes
            .into_iter()
            .map(|BundleOutcome { status, bundle }| {
                wire::batch_create_federated_bundle_response::Result { status, bundle }
            });
        Ok(Response::new(wire::BatchCreateFederatedBundleResponse {
            results: results.collect(),
        }))
    }

    async fn batch_update_federated_bundle(
        &self,
        request: Request<wire::BatchUpdateFederatedBundleRequest>,
    ) -> Result<Response<wire::BatchUpdateFederatedBundleResponse>, Status> {
        let action = Action::BatchUpdateFederatedBundle;
        let (_, permit) = self.0.authorize(&request, action).await?;
        let request = request.get_ref();
        let put = BundleChange {
            condition: Condition::Bundle,
            input_mask: request.input_mask,
            output_mask: request.output_mask,
        };
        let outcomes = put_bundles(&self.0, &permit.proposer(), &request.bundle, &put).await?;
        let results = outcomes
            .into_iter()
            .map(|BundleOutcome { status, bundle }| {
                wire::batch_update_federated_bundle_response::Result { status, bundle }
            });
        Ok(Response::new(wire::BatchUpdateFederatedBundleResponse {
            results: results.collect(),
        }))
    }

    async fn batch_set_federated_bundle(
        &self,
        request: Request<wire::BatchSetFederatedBundleRequest>,
    ) -> Result<Response<wire::BatchSetFederatedBundleResponse>, Status> {
        let action = Action::BatchSetFederatedBundle;
        let (_, permit) = self.0.authorize(&request, action).await?;
        let request = request.get_ref();
        let put = BundleChange {
            condition: Condition::Unspecified,
            input_mask: None,
            output_mask: request.output_mask,
        };
        let outcomes = put_bundles(&self.0, &permit.proposer(), &request.bundle, &put).await?;
        let results = outcomes
            .into_iter()
            .map(|BundleOutcome { status, bundle }| {
                wire::batch_set_federated_bundle_response::Result { status, bundle }
            });
        Ok(Response::new(wire::BatchSetFederatedBundleResponse {
            results: results.collect(),
        }))
    }

    async fn batch_delete_federated_bundle(
        &self,
        request: Request<wire::BatchDeleteFederatedBundleRequest>,
    ) -> Result<Response<wire::BatchDeleteFederatedBundleResponse>, Status> {
        let action = Action::BatchDeleteFederatedBundle;
        let (_, permit) = self.0.authorize(&request, action).await?;
        let request = request.get_ref();
        check_batch_size(request.trust_domains.len())?;
        let mode = Mode::try_from(request.mode);
        let mode = mode.map_err(|_| ApiError::invalid("mode", "means nothing"))?;
        let mut results = Vec::new();
        for trust_domain in &request.trust_domains {
            let deleted = delete_bundle(&self.0, &permit.proposer(), trust_domain, mode).await;
            let status = deleted.map_or_else(|error| error.to_item_status(), |()| ok_status());
            results.push(wire::batch_delete_federated_bundle_response::Result {
                status: Some(status),
                trust_domain: trust_domain.clone(),
            });
        }
        Ok(Response::new(wire::BatchDeleteFederatedBundleResponse {
            results,
        }))
    }
}

#[cfg(test)]
mod tests;
