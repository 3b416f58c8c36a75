//! SPIRE's `SVID` service.
//!
//! An agent's request refers to entries, which determine the SPIFFE ID, TTL and DNS names. Only the public key is taken
//! from the CSR. The only exception is minting by an administrator, which is audited as such.

use std::time::Duration;

use mintmark_access::Action;
use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::jwt::Audience;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_identity::svid::x509::csr::AllowedKeyType;
use mintmark_proto::convert::svid::{JwtSvidRecord, X509SvidRecord};
use mintmark_proto::mintmark::approval::v1::MintSvid;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::spire::{svid as wire, types};
use mintmark_queries::certificate_names::active_name_rules;
use mintmark_runtime::metrics::svids::SvidKind;
use mintmark_signer::issuance::release::{SignedJwt, SignedX509};
use mintmark_signer::issuance::subject::SvidSubject;
use tonic::{Request, Response, Status};

use crate::issuance::admission::Turn;
use crate::issuance::svid_requests::{RequestedEntry, SvidRequestHandler};
use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Implements SPIRE's `SVID` service.
#[derive(Debug, Clone)]
pub struct SvidService {
    pub guard: RequestGuard,
    pub svid_requests: SvidRequestHandler,
}

impl wire::svid_server::Svid for SvidService {
    async fn mint_x509svid(
        &self,
        request: Request<wire::MintX509svidRequest>,
    ) -> Result<Response<wire::MintX509svidResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::MintX509Svid).await?;
        let request = request.get_ref();
        let csr = VerifiedCsr::verify(&request.csr).map_err(ApiError::Csr)?;
        let names = csr.requested_names().clone();
        // As in SPIRE, the administrator specifies the identity in the CSR.
        let [id] = names.uris.as_slice() else {
            return Err(ApiError::invalid("csr", "must contain exactly one URI").into());
        };
        let id = SpiffeId::parse(id).map_err(|error| ApiError::invalid("csr", error))?;
        let spiffe_id = self.mintable(id)?;
        if names.other_name_count > 0 {
            let problem = "has an IP address or another name that an SVID cannot carry: use only the URI and DNS names";
            return Err(ApiError::invalid("csr", problem).into());
        }
        // Check now, so that nobody is asked to approve an SVID that cannot be issued.
        let is_ml_dsa = csr.key_type() == AllowedKeyType::MlDsa65;
        let rules = self.guard.consensus.read(active_name_rules);
        let checked = rules.check(spiffe_id.as_str(), &names.dns_names, is_ml_dsa);
        checked
            .map_err(|problem| ApiError::invalid("csr", format!("cannot be signed: {problem}")))?;
        let ttl = ttl(request.ttl)?;
        let asked_for = Allowed::Mint(MintSvid {
            spiffe_id: spiffe_id.to_string(),
            spki_sha256: spki_sha256(csr.public_key_spki()).to_vec(),
            dns_names: names.dns_names.clone(),
            ttl_seconds: ttl.map_or(0, |ttl| ttl.as_secs()),
            ..MintSvid::default()
        });
        let permit = self
            .guard
            .authorize_once_with_permit(permit, asked_for)
            .await?;
        let subject = SvidSubject::Mint {
            spiffe_id,
            ttl,
            dns_names: names.dns_names,
        };
        let asked = self.svid_requests.mint_x509(permit, subject, csr);
        let svid = Some(x509_to_wire(
            self.guard.record_issuance(SvidKind::X509, asked).await?,
        ));
        Ok(Response::new(wire::MintX509svidResponse { svid }))
    }

    async fn mint_jwtsvid(
        &self,
        request: Request<wire::MintJwtsvidRequest>,
    ) -> Result<Response<wire::MintJwtsvidResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::MintJwtSvid).await?;
        let request = request.get_ref();
        let id = request
            .id
            .as_ref()
            .ok_or_else(|| ApiError::invalid("id", "is missing"))?;
        let spiffe_id = SpiffeId::try_from(id).map_err(|error| error.with_parent_field("id"));
        let spiffe_id = self.mintable(spiffe_id.map_err(ApiError::Convert)?)?;
        let ttl = ttl(request.ttl)?;
        let audience = Audience::new(request.audience.clone());
        let audience = audience.map_err(|error| ApiError::invalid("audience", error))?;
        let asked_for = Allowed::Mint(MintSvid {
            spiffe_id: spiffe_id.to_string(),
            audience: audience.values().to_vec(),
            audience_sha256: audience.sha256().to_vec(),
            ttl_seconds: ttl.map_or(0, |ttl| ttl.as_secs()),
            ..MintSvid::default()
        });
        let permit = self
            .guard
            .authorize_once_with_permit(permit, asked_for)
            .await?;
        let subject = SvidSubject::Mint {
            spiffe_id,
            ttl,
            dns_names: Vec::new(),
        };
        let asked = self
            .svid_requests
            .mint_jwt(permit, subject, &request.audience);
        let svid = Some(jwt_to_wire(
            self.guard.record_issuance(SvidKind::Jwt, asked).await?,
        ));
        Ok(Response::new(wire::MintJwtsvidResponse { svid }))
    }

    async fn batch_new_x509svid(
        &self,
        request: Request<wire::BatchNewX509svidRequest>,
    ) -> Result<Response<wire::BatchNewX509svidResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::BatchNewX509Svid)
            .await?;
        let items = request.get_ref().params.iter();
        let items = items.map(|one| (wanted(&one.entry_id), one.csr.as_slice()));
        let asked = self
            .svid_requests
            .issue_x509_by_entry(permit, Turn::NORMAL, items);
        let outcomes = self.guard.record_batch_issuance(asked).await?;
        let results = outcomes
            .into_iter()
            .map(|outcome| match outcome {
                Ok(signed) => wire::batch_new_x509svid_response::Result {
                    status: Some(types::Status {
                        code: 0,
                        message: "OK".to_owned(),
                    }),
                    svid: Some(x509_to_wire(signed)),
                },
                Err(error) => wire::batch_new_x509svid_response::Result {
                    status: Some(error.to_item_status()),
                    svid: None,
                },
            })
            .collect();
        Ok(Response::new(wire::BatchNewX509svidResponse { results }))
    }

    async fn new_jwtsvid(
        &self,
        request: Request<wire::NewJwtsvidRequest>,
    ) -> Result<Response<wire::NewJwtsvidResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::NewJwtSvid).await?;
        let request = request.get_ref();
        let wanted = wanted(&request.entry_id);
        let asked =
            self.svid_requests
                .issue_jwt_by_entry(permit, Turn::NORMAL, wanted, &request.audience);
        let svid = Some(jwt_to_wire(
            self.guard.record_issuance(SvidKind::Jwt, asked).await?,
        ));
        Ok(Response::new(wire::NewJwtsvidResponse { svid }))
    }

    async fn new_downstream_x509ca(
        &self,
        _request: Request<wire::NewDownstreamX509caRequest>,
    ) -> Result<Response<wire::NewDownstreamX509caResponse>, Status> {
        let (method, alternative) = (
            "NewDownstreamX509CA",
            "downstream clusters are not supported",
        );
        Err(ApiError::NotOffered {
            method,
            alternative,
        }
        .into())
    }

    async fn mint_witsvid(
        &self,
        _request: Request<wire::MintWitsvidRequest>,
    ) -> Result<Response<wire::MintWitsvidResponse>, Status> {
        Err(wit("MintWITSVID"))
    }

    async fn batch_new_witsvid(
        &self,
        _request: Request<wire::BatchNewWitsvidRequest>,
    ) -> Result<Response<wire::BatchNewWitsvidResponse>, Status> {
        Err(wit("BatchNewWITSVID"))
    }
}

impl SvidService {
    /// Checks that `id` is a workload identity in our trust domain. Administrators may mint any such identity.
    fn mintable(&self, id: SpiffeId) -> Result<SpiffeId, ApiError> {
        self.guard.consensus.read(|state| {
            let domain = state
                .trust_domain()
                .ok_or(ApiError::NotReady("the cluster is not initialized"))?;
            if !id.is_member_of(domain) {
                let problem = format!("is {id}, which is not in trust domain {domain}");
                return Err(ApiError::invalid("id", problem));
            }
            if !id.has_path() || id.is_reserved() || state.is_reserved_for_operators(&id) {
                let problem = format!("is {id}, which is not a workload ID");
                return Err(ApiError::invalid("id", problem));
            }
            Ok(id)
        })
    }
}

/// SPIRE's agents do not report the entry revision that they have seen.
fn wanted(entry_id: &str) -> RequestedEntry<'_> {
    RequestedEntry {
        entry_id,
        revision: None,
        on_behalf_of: "",
    }
}

fn wit(method: &'static str) -> Status {
    ApiError::NotOffered {
        method,
        alternative: "use X.509- or JWT-SVIDs",
    }
    .into()
}

fn ttl(seconds: i32) -> Result<Option<Duration>, ApiError> {
    let seconds = u64::try_from(seconds).map_err(|_| ApiError::invalid("ttl", "is negative"))?;
    Ok((seconds > 0).then(|| Duration::from_secs(seconds)))
}

/// Converts to SPIRE's wire format.
#[must_use]
pub fn x509_to_wire(signed: SignedX509) -> types::X509svid {
    X509SvidRecord {
        chain: signed.chain,
        spiffe_id: signed.spiffe_id,
        expires_at: signed.validity.not_after,
        hint: signed.hint,
    }
    .into()
}

/// Converts to SPIRE's wire format.
#[must_use]
pub fn jwt_to_wire(signed: SignedJwt) -> types::Jwtsvid {
    JwtSvidRecord {
        token: signed.token,
        spiffe_id: signed.spiffe_id,
        expires_at: signed.expires_at,
        issued_at: signed.issued_at,
        hint: signed.hint,
    }
    .into()
}

#[cfg(test)]
mod tests;
