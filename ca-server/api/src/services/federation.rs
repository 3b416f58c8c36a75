//! `mintmark.federation.v1`: federation features beyond SPIRE's API.
//!
//! Relationships are created through SPIRE's API (`trust_domain`, `bundle`).

use mintmark_access::Action;
use mintmark_federation::invitation::build_invitation;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::KeyType;
use mintmark_identity::federation::{BundleEndpoint, EndpointProfile};
use mintmark_identity::svid::x509::usability::check_bundle;
use mintmark_proto::mintmark::federation::v1 as wire;
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_state::{FederatedTrustDomain, State};
use tonic::{Request, Response, Status};

use super::federated_domains::{parse_foreign_domain, remove_federation};
use super::filter::PageRequest;
use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Implements `mintmark.federation.v1.Federation`.
#[derive(Debug, Clone)]
pub struct FederationService {
    pub guard: RequestGuard,
    /// This server's bundle endpoint, if configured.
    pub bundle_endpoint: Option<BundleEndpoint>,
}

impl wire::federation_server::Federation for FederationService {
    async fn get_invitation(
        &self,
        request: Request<wire::GetInvitationRequest>,
    ) -> Result<Response<wire::Invitation>, Status> {
        let _permit = self
            .guard
            .authorize(&request, Action::GetInvitation)
            .await?;
        let endpoint = self.bundle_endpoint.as_ref();
        let endpoint = endpoint.ok_or(ApiError::NoBundleEndpoint)?;
        // Catch up first: the invitation must contain the authorities that the endpoint will serve.
        let read = self.guard.consensus.read_index().await;
        read.map_err(|_| ApiError::StaleState)?;
        let invitation = |state: &State| build_invitation(state, endpoint);
        let invitation = self.guard.consensus.read(invitation);
        let invitation = invitation.ok_or(ApiError::NotReady("no authority is active yet"))?;
        Ok(Response::new(invitation))
    }

    async fn list_domains(
        &self,
        request: Request<wire::ListDomainsRequest>,
    ) -> Result<Response<wire::ListDomainsResponse>, Status> {
        let action = Action::ListFederatedDomains;
        let (caller, _) = self.guard.authorize(&request, action).await?;
        let request = request.get_ref();
        let page = PageRequest::from_wire(request.page_size, &request.page_token)?;
        let now = self.guard.host.clock.now();
        let listed = self.guard.read_with_query_slot(&caller, |state| {
            let domains = state.federated_domains();
            let (domains, next_page_token) =
                page.take_page(domains, |domain| domain.trust_domain().as_str());
            let domains = domains.into_iter().map(|domain| show(domain, state, now));
            wire::ListDomainsResponse {
                domains: domains.collect(),
                next_page_token,
                own_bundle: Some(own_bundle(state, self.bundle_endpoint.as_ref(), now)),
            }
        });
        Ok(Response::new(listed.await))
    }

    async fn remove_domain(
        &self,
        request: Request<wire::RemoveDomainRequest>,
    ) -> Result<Response<wire::RemoveDomainResponse>, Status> {
        let action = Action::RemoveFederatedDomain;
        let (_, permit) = self.guard.authorize(&request, action).await?;
        let domain = parse_foreign_domain(&self.guard, &request.get_ref().trust_domain)?;
        remove_federation(&self.guard, &permit.proposer(), &domain, false).await?;
        let count = |state: &State| state.entries_federating_with(&domain).count();
        let entries = self.guard.consensus.read(count) as u64;
        Ok(Response::new(wire::RemoveDomainResponse { entries }))
    }
}

fn own_bundle(state: &State, endpoint: Option<&BundleEndpoint>, now: Timestamp) -> wire::OwnBundle {
    let active = state.active_authority(AuthorityKind::X509);
    let delay = active.and_then(|active| state.partner_lead_time(active, now));
    wire::OwnBundle {
        pollers: state.bundle_pollers(now).cloned().collect(),
        activation_delay_seconds: delay.unwrap_or_default().as_secs(),
        has_stable_anchor: endpoint.is_some_and(|one| one.profile == EndpointProfile::HttpsWeb)
            || active.is_some_and(|active| !active.upstream_chain.is_empty()),
    }
}

fn show(domain: &FederatedTrustDomain, state: &State, now: Timestamp) -> wire::Domain {
    let (record, bundle) = (domain.record(), domain.bundle());
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let entries = || state.entries_federating_with(domain.trust_domain());
    wire::Domain {
        trust_domain: record.trust_domain.clone(),
        endpoint: record.endpoint.clone(),
        has_bundle: bundle.is_some(),
        sequence: bundle.and_then(|bundle| bundle.sequence).unwrap_or(0),
        x509_authorities: bundle.map_or(0, |bundle| count(bundle.all_x509_authorities().count())),
        jwt_authorities: bundle.map_or(0, |bundle| count(bundle.jwt.len())),
        bundle_changed_at_ms: record.bundle_changed_at_ms,
        fetched_at_ms: record.fetched_at_ms,
        problem: record.problem.clone(),
        failing_since_ms: record.failing_since_ms,
        entries: entries().count() as u64,
        ml_dsa_entries: entries()
            .filter(|one| one.key_type == KeyType::MlDsa65)
            .count() as u64,
        post_quantum_only_entries: entries().filter(|one| one.require_post_quantum).count() as u64,
        lacks_ml_dsa_root: bundle.is_some_and(|one| one.post_quantum.is_empty()),
        pin: record.pin.clone(),
        expiry_problem: bundle
            .and_then(|one| check_bundle(one, now).err())
            .unwrap_or_default(),
        dropped_keys: domain.dropped_keys().cloned().collect(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::federation::EndpointUrl;
    use mintmark_proto::code;
    use mintmark_proto::mintmark::federation::v1::federation_server::Federation as _;
    use tonic::Code;

    use super::*;
    use crate::testing::{TestServer, local_request};

    #[tokio::test(start_paused = true)]
    async fn an_invitation_has_what_the_endpoint_is_recognised_by() {
        let server = Box::pin(TestServer::issuing(false)).await;
        let mut service = server.services.federation.clone();
        let asked = || local_request(wire::GetInvitationRequest {});
        let refused = service.get_invitation(asked()).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        let code = code::NO_BUNDLE_ENDPOINT.to_string();
        assert!(refused.message().starts_with(&code), "{refused}");

        let id = "spiffe://example.org/spire/server";
        let authorities = server.consensus.read(|state| {
            let bundle = state.trust_bundle().unwrap();
            let known = bundle.x509.iter().map(|one| one.certificate.clone());
            known.collect::<Vec<_>>()
        });
        for (profile, expected) in [
            (EndpointProfile::HttpsWeb, Vec::new()),
            (
                EndpointProfile::parse("https_spiffe", Some(id)).unwrap(),
                authorities,
            ),
        ] {
            let url = EndpointUrl::parse("https://ca.example.org").unwrap();
            service.bundle_endpoint = Some(BundleEndpoint { url, profile });
            let invitation = service.get_invitation(asked()).await.unwrap().into_inner();
            assert_eq!(invitation.trust_domain, "example.org");
            assert_eq!(invitation.endpoint.unwrap().url, "https://ca.example.org/");
            assert_eq!(invitation.authorities, expected);
        }
    }
}
