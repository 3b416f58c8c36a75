//! SPIRE's `TrustDomain` service: federation relationships and their bundle endpoints.
//!
//! Batch calls return one result per item, in order. Deleting a relationship also deletes its bundle. Bundle fetching
//! is implemented in `mintmark_federation`, and bundles without an endpoint are managed through `bundle`.

use mintmark_access::{Action, Permit};
use mintmark_federation::refresh::BundleRefresher;
use mintmark_identity::bundle::Bundle;
use mintmark_proto::convert::federation::{endpoint_from_spire, relationship_to_spire};
use mintmark_proto::mintmark::raft::v1::PutFederation;
use mintmark_proto::mintmark::raft::v1::put_federation::Condition;
use mintmark_proto::spire::{trustdomain as wire, types};
use mintmark_records::federation::pin_in_url;
use mintmark_state::{FORMAT_PARTNER_PINS, FederatedTrustDomain, State};
use tonic::{Request, Response, Status};

use super::federated_domains::{
    check_batch_size, error_status, ok_status, parse_foreign_domain, relationship_not_found_error,
    remove_federation, save_federation,
};
use super::filter::PageRequest;
use crate::request::RequestGuard;
use crate::request::error::ApiError;

type Mask<'a> = Option<&'a types::FederationRelationshipMask>;

/// Implements SPIRE's `TrustDomain` service.
#[derive(Debug, Clone)]
pub struct TrustDomainService {
    pub guard: RequestGuard,
    pub bundle_refresher: BundleRefresher,
}

impl wire::trust_domain_server::TrustDomain for TrustDomainService {
    async fn list_federation_relationships(
        &self,
        request: Request<wire::ListFederationRelationshipsRequest>,
    ) -> Result<Response<wire::ListFederationRelationshipsResponse>, Status> {
        let action = Action::ListFederationRelationships;
        let _permit = self.guard.authorize(&request, action).await?;
        let request = request.get_ref();
        let page = PageRequest::from_wire(request.page_size, &request.page_token)?;
        let mask = request.output_mask.as_ref();
        Ok(Response::new(self.guard.consensus.read(|state| {
            let known = state.federated_domains();
            let known = known.filter(|known| known.endpoint().is_some());
            let (known, next_page_token) =
                page.take_page(known, |known| known.trust_domain().as_str());
            let shown = known.into_iter().filter_map(|known| show(known, mask));
            wire::ListFederationRelationshipsResponse {
                federation_relationships: shown.collect(),
                next_page_token,
            }
        })))
    }

    async fn get_federation_relationship(
        &self,
        request: Request<wire::GetFederationRelationshipRequest>,
    ) -> Result<Response<types::FederationRelationship>, Status> {
        let action = Action::GetFederationRelationship;
        let _permit = self.guard.authorize(&request, action).await?;
        let request = request.get_ref();
        let shown = self.shown(&request.trust_domain, request.output_mask.as_ref())?;
        Ok(Response::new(shown))
    }

    async fn batch_create_federation_relationship(
        &self,
        request: Request<wire::BatchCreateFederationRelationshipRequest>,
    ) -> Result<Response<wire::BatchCreateFederationRelationshipResponse>, Status> {
        let action = Action::BatchCreateFederationRelationship;
        let (_, permit) = self.guard.authorize(&request, action).await?;
        let request = request.get_ref();
        check_batch_size(request.federation_relationships.len())?;
        let mask = request.output_mask.as_ref();
        let mut results = Vec::new();
        for wanted in &request.federation_relationships {
            let made = self.save_federation(&permit, wanted, None, Condition::NoEndpoint, mask);
            let (status, federation_relationship) = outcome(made.await)?;
            results.push(
                wire::batch_create_federation_relationship_response::Result {
                    status,
                    federation_relationship,
                },
            );
        }
        Ok(Response::new(
            wire::BatchCreateFederationRelationshipResponse { results },
        ))
    }

    async fn batch_update_federation_relationship(
        &self,
        request: Request<wire::BatchUpdateFederationRelationshipRequest>,
    ) -> Result<Response<wire::BatchUpdateFederationRelationshipResponse>, Status> {
        let action = Action::BatchUpdateFederationRelationship;
        let (_, permit) = self.guard.authorize(&request, action).await?;
        let request = request.get_ref();
        check_batch_size(request.federation_relationships.len())?;
        let (input, output) = (request.input_mask.as_ref(), request.output_mask.as_ref());
        let mut results = Vec::new();
        for wanted in &request.federation_relationships {
            let made = self.save_federation(&permit, wanted, input, Condition::Endpoint, output);
            let (status, federation_relationship) = outcome(made.await)?;
            results.push(
                wire::batch_update_federation_relationship_response::Result {
                    status,
                    federation_relationship,
                },
            );
        }
        Ok(Response::new(
            wire::BatchUpdateFederationRelationshipResponse { results },
        ))
    }

    async fn batch_delete_federation_relationship(
        &self,
        request: Request<wire::BatchDeleteFederationRelationshipRequest>,
    ) -> Result<Response<wire::BatchDeleteFederationRelationshipResponse>, Status> {
        let action = Action::BatchDeleteFederationRelationship;
        let (_, permit) = self.guard.authorize(&request, action).await?;
        let trust_domains = &request.get_ref().trust_domains;
        check_batch_size(trust_domains.len())?;
        let mut results = Vec::new();
        for trust_domain in trust_domains {
            let deleted = self.delete(&permit, trust_domain).await;
            let status = deleted.map_or_else(|error| error.to_item_status(), |()| ok_status());
            results.push(
                wire::batch_delete_federation_relationship_response::Result {
                    status: Some(status),
                    trust_domain: trust_domain.clone(),
                },
            );
        }
        Ok(Response::new(
            wire::BatchDeleteFederationRelationshipResponse { results },
        ))
    }

    async fn refresh_bundle(
        &self,
        request: Request<wire::RefreshBundleRequest>,
    ) -> Result<Response<()>, Status> {
        let (caller, _) = self
            .guard
            .authorize(&request, Action::RefreshBundle)
            .await?;
        self.guard.rate_limit_report(&caller)?;
        let domain = parse_foreign_domain(&self.guard, &request.get_ref().trust_domain)?;
        // The relationship may have just been created through another server, and the change may not have been applied
        // locally yet.
        let read = self.guard.consensus.read_index().await;
        read.map_err(|_| ApiError::StaleState)?;
        let refreshed = self.bundle_refresher.refresh(&domain).await;
        refreshed.map_err(ApiError::RefreshBundle)?;
        Ok(Response::new(()))
    }
}

type RelationshipResult = Result<types::FederationRelationship, ApiError>;

type ItemOutcome = (Option<types::Status>, Option<types::FederationRelationship>);

/// Converts a result into a batch item.
fn outcome(shown: RelationshipResult) -> Result<ItemOutcome, ApiError> {
    match shown {
        Ok(shown) => Ok((Some(ok_status()), Some(shown))),
        Err(error) => Ok((Some(error_status(error)?), None)),
    }
}

fn show(known: &FederatedTrustDomain, mask: Mask<'_>) -> Option<types::FederationRelationship> {
    let bundle = known.bundle().map(AsRef::as_ref);
    let (domain, endpoint) = (known.trust_domain(), known.endpoint()?);
    Some(relationship_to_spire(domain, endpoint, bundle, mask))
}

impl TrustDomainService {
    fn shown(&self, trust_domain: &str, mask: Mask<'_>) -> RelationshipResult {
        let domain = parse_foreign_domain(&self.guard, trust_domain)?;
        let shown = |state: &State| show(state.federated_domain(&domain)?, mask);
        let shown = self.guard.consensus.read(shown);
        shown.ok_or_else(|| relationship_not_found_error(&domain))
    }

    async fn save_federation(
        &self,
        permit: &Permit,
        wanted: &types::FederationRelationship,
        input: Mask<'_>,
        condition: Condition,
        output: Mask<'_>,
    ) -> RelationshipResult {
        let domain = parse_foreign_domain(&self.guard, &wanted.trust_domain)?;
        let known = |state: &State| state.federated_domain(&domain)?.endpoint().cloned();
        let known = self.guard.consensus.read(known);
        let known = known.filter(|_| condition == Condition::Endpoint);
        let endpoint = endpoint_from_spire(wanted, input, known.as_ref())?;
        let bundle = wanted.trust_domain_bundle.as_ref();
        let bundle = bundle.filter(|_| input.is_none_or(|mask| mask.trust_domain_bundle));
        let bundle = bundle.map(Bundle::try_from).transpose();
        let bundle = bundle
            .map_err(|error| ApiError::Convert(error.with_parent_field("trust_domain_bundle")))?;
        if let Some(other) = bundle.as_ref().filter(|one| one.trust_domain != domain) {
            let problem = format!("belongs to {}, not to {domain}", other.trust_domain);
            return Err(ApiError::invalid("trust_domain_bundle", problem));
        }
        // In an earlier format, the pin is learned from the endpoint after the upgrade.
        let format = self.guard.consensus.read(State::format_version);
        let pin = pin_in_url(&wanted.bundle_endpoint_url)
            .filter(|_| bundle.is_some() && format >= FORMAT_PARTNER_PINS);
        let wanted = PutFederation {
            pin: pin.map(Vec::from).unwrap_or_default(),
            trust_domain: domain.to_string(),
            endpoint: Some((&endpoint).into()),
            bundle: bundle
                .map(|bundle| bundle.to_document())
                .unwrap_or_default(),
            condition: condition.into(),
            ..PutFederation::default()
        };
        save_federation(&self.guard, &permit.proposer(), wanted).await?;
        self.shown(domain.as_str(), output)
    }

    async fn delete(&self, permit: &Permit, trust_domain: &str) -> Result<(), ApiError> {
        let domain = parse_foreign_domain(&self.guard, trust_domain)?;
        let has_endpoint = |state: &State| state.federated_domain(&domain)?.endpoint().map(drop);
        let endpoint = self.guard.consensus.read(has_endpoint);
        endpoint.ok_or_else(|| relationship_not_found_error(&domain))?;
        remove_federation(&self.guard, &permit.proposer(), &domain, false).await
    }
}

#[cfg(test)]
mod tests;
