//! `mintmark.exchange.v1`: exchanges third-party tokens, such as those of CI jobs, for SVIDs.
//!
//! - A token is marked as used in the log before any SVID is signed for it.
//! - Per-address rate limits are checked before any cryptography.
//! - Errors may include the token's claims, but reveal nothing about entries that the token does not match.

mod delegations;

use mintmark_access::{Action, Caller, Permit};
use mintmark_attestation::Verified;
use mintmark_attestation::program_token::{
    ProgramTokenError, ProgramTokenEvidence, ProgramTokenVerifier,
};
use mintmark_governance::id_token::ProviderKeys;
use mintmark_governance::token_issuer::{ClaimRules, TokenIssuer, TokenPlatform};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::VerifiedCsr;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::header::KEY_TYPE_HEADER;
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{
    ExchangeToken, PutTokenIssuer, RemoveTokenIssuer, command,
};
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::metrics::svids::SvidKind;
use mintmark_signer::issuance::IssueError;
use mintmark_signer::issuance::subject::SvidSubject;
use mintmark_state::{FORMAT_RELEASE_0_3, State};
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use crate::issuance::svid_requests::SvidRequestHandler;
use crate::request::error::ApiError;
use crate::request::{RequestGuard, parse_idempotency_key};

/// Maximum selectors quoted in a rejection, to help an operator write the entry.
const SELECTORS_IN_ERROR_MAX: usize = 24;
/// Maximum JWT-SVIDs per exchange.
const AUDIENCES_MAX: usize = 16;

/// Implements `mintmark.exchange.v1.Exchange`.
#[derive(Debug, Clone)]
pub struct ExchangeService {
    pub guard: RequestGuard,
    pub svid_requests: SvidRequestHandler,
    pub verifier: ProgramTokenVerifier,
}

impl wire::exchange_server::Exchange for ExchangeService {
    async fn exchange_token(
        &self,
        request: Request<wire::ExchangeTokenRequest>,
    ) -> Result<Response<wire::ExchangeTokenResponse>, Status> {
        let (caller, permit) = self
            .guard
            .authorize(&request, Action::ExchangeToken)
            .await?;
        self.guard.rate_limit_anonymous_attempt(&caller, None)?;
        let request = request.into_inner();
        let given = self.exchange(&caller, permit, &request).await;
        given.map(Response::new).map_err(with_key_type_header)
    }

    async fn put_issuer(
        &self,
        request: Request<wire::PutIssuerRequest>,
    ) -> Result<Response<wire::PutIssuerResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::PutIssuer).await?;
        let key = parse_idempotency_key(&request)?;
        let wire::PutIssuerRequest { issuer, replace } = request.into_inner();
        let issuer = self.complete_issuer(issuer.unwrap_or_default())?;
        let body = command::Body::PutTokenIssuer(PutTokenIssuer {
            issuer: Some(issuer.clone()),
            replace,
        });
        self.guard.propose(permit.proposer(), body, key).await?;
        let name = issuer.name.clone();
        let domain = self.trust_domain()?;
        let parent_id = SpiffeId::token_issuer_id(&domain, &name);
        let parent_id = parent_id.map_err(|error| ApiError::invalid("name", error))?;
        Ok(Response::new(wire::PutIssuerResponse {
            issuer: Some(issuer),
            parent_id: parent_id.to_string(),
        }))
    }

    async fn remove_issuer(
        &self,
        request: Request<wire::RemoveIssuerRequest>,
    ) -> Result<Response<wire::RemoveIssuerResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::RemoveIssuer).await?;
        let key = parse_idempotency_key(&request)?;
        let name = request.into_inner().name;
        let body = command::Body::RemoveTokenIssuer(RemoveTokenIssuer { name });
        self.guard.propose(permit.proposer(), body, key).await?;
        Ok(Response::new(wire::RemoveIssuerResponse {}))
    }

    async fn list_issuers(
        &self,
        request: Request<wire::ListIssuersRequest>,
    ) -> Result<Response<wire::ListIssuersResponse>, Status> {
        let _permit = self.guard.authorize(&request, Action::ListIssuers).await?;
        let all = |state: &State| state.token_issuers().map(Into::into).collect();
        let issuers = self.guard.consensus.read(all);
        Ok(Response::new(wire::ListIssuersResponse {
            issuers,
            trust_domain: self.trust_domain()?.to_string(),
        }))
    }

    async fn create_delegation(
        &self,
        request: Request<wire::CreateDelegationRequest>,
    ) -> Result<Response<wire::CreateDelegationResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::CreateDelegation)
            .await?;
        let key = parse_idempotency_key(&request)?;
        let made = self.delegate(&permit, request.into_inner(), key).await?;
        Ok(Response::new(made))
    }

    async fn list_delegations(
        &self,
        request: Request<wire::ListDelegationsRequest>,
    ) -> Result<Response<wire::ListDelegationsResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::ListDelegations)
            .await?;
        let delegations = self.delegations_of(&permit);
        Ok(Response::new(wire::ListDelegationsResponse { delegations }))
    }

    async fn end_delegation(
        &self,
        request: Request<wire::EndDelegationRequest>,
    ) -> Result<Response<wire::EndDelegationResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::EndDelegation)
            .await?;
        let key = parse_idempotency_key(&request)?;
        let asked = request.into_inner();
        self.end_delegations(&permit, asked, key).await?;
        Ok(Response::new(wire::EndDelegationResponse {}))
    }
}

/// Converts an error, and names the key type with which the caller can retry.
fn with_key_type_header(error: ApiError) -> Status {
    let ApiError::Issue(IssueError::WrongKeyType(key_type)) = error else {
        return error.into();
    };
    let mut status = Status::from(error);
    status.metadata_mut().insert(
        KEY_TYPE_HEADER,
        MetadataValue::from_static(key_type.as_str()),
    );
    status
}

impl ExchangeService {
    async fn exchange(
        &self,
        caller: &Caller,
        permit: Permit,
        request: &wire::ExchangeTokenRequest,
    ) -> Result<wire::ExchangeTokenResponse, ApiError> {
        if request.audiences.len() > AUDIENCES_MAX {
            let item_name = "the list of audiences";
            let limit = AUDIENCES_MAX;
            return Err(ApiError::TooLarge { item_name, limit });
        }
        self.guard.check_cluster_format(FORMAT_RELEASE_0_3)?;
        let slot = self
            .guard
            .admission
            .admit_enrolment(caller, Urgency::Normal)
            .await?;
        let csr = VerifiedCsr::verify(&request.csr).map_err(ApiError::Csr)?;
        slot.release_after_yield().await;
        let evidence = self.verify(caller, &request.token).await?;
        let entry = self.find_entry(&evidence, &request.spiffe_id).await?;
        // The signer would refuse too, but only after the token has been used.
        if !entry.key_type.accepts(csr.key_type()) {
            return Err(IssueError::WrongKeyType(entry.key_type).into());
        }
        let body = command::Body::ExchangeToken(ExchangeToken {
            issuer: evidence.issuer.name.clone(),
            token_sha256: evidence.token_sha256.to_vec(),
            issued_at_ms: evidence.issued_at.unix_millis(),
            expires_at_ms: evidence.expires_at.unix_millis(),
            selectors: evidence.selectors.iter().map(ToString::to_string).collect(),
            entry_id: entry.id.to_string(),
            entry_revision: entry.revision,
            key_sha256: csr.spki_sha256().to_vec(),
            token_id: evidence.token_id.clone(),
        });
        let subject = |_: &State| format!("issuer/{}", evidence.issuer.name);
        self.guard
            .propose_for_anonymous(caller, body, subject)
            .await?;
        self.issue(permit, &evidence, &entry, csr, &request.audiences)
            .await
    }

    async fn issue(
        &self,
        permit: Permit,
        evidence: &ProgramTokenEvidence,
        entry: &RegistrationEntry,
        csr: VerifiedCsr,
        audiences: &[String],
    ) -> Result<wire::ExchangeTokenResponse, ApiError> {
        let subject = SvidSubject::ExchangedToken {
            token_sha256: evidence.token_sha256,
        };
        let asked = self
            .svid_requests
            .issue_for_token_exchange(permit, subject, csr, audiences);
        let (signed, tokens) = self.guard.record_issuance(SvidKind::X509, asked).await?;
        let ends = tokens.iter().map(|one| one.expires_at);
        Ok(wire::ExchangeTokenResponse {
            spiffe_id: signed.spiffe_id.to_string(),
            not_after_ms: signed.validity.not_after.unix_millis(),
            certificate_chain: signed.chain,
            jwt_not_after_ms: ends.min().map_or(0, Timestamp::unix_millis),
            jwt_svids: tokens.into_iter().map(|one| one.token).collect(),
            require_post_quantum: entry.require_post_quantum,
        })
    }

    /// Verifies a token, allowing for an issuer that was just added through another server and has not been replicated
    /// here yet.
    async fn verify(
        &self,
        caller: &Caller,
        token: &str,
    ) -> Result<Verified<ProgramTokenEvidence>, ApiError> {
        let now = self.guard.host.clock.now();
        let issuers = || -> Vec<TokenIssuer> {
            let consensus = &self.guard.consensus;
            consensus.read(|state| state.token_issuers().cloned().collect())
        };
        let mut verified = self.verifier.verify(token, &issuers(), now).await;
        if matches!(verified, Err(ProgramTokenError::UnknownIssuer { .. })) {
            let read = self.guard.consensus.read_index().await;
            read.map_err(|_| ApiError::StaleState)?;
            verified = self.verifier.verify(token, &issuers(), now).await;
        }
        verified.map_err(|error| {
            if !error.is_issuer_keys_unavailable() {
                self.guard.record_refused_token(caller);
            }
            error.into()
        })
    }

    /// Returns the entry that matches a token, along with its revision. The match must be unique unless the caller
    /// specifies the SPIFFE ID.
    async fn find_entry(
        &self,
        evidence: &ProgramTokenEvidence,
        spiffe_id: &str,
    ) -> Result<RegistrationEntry, ApiError> {
        let now = self.guard.host.clock.now();
        let is_asked = |entry: &&RegistrationEntry| {
            spiffe_id.is_empty() || entry.spiffe_id.as_str() == spiffe_id
        };
        let look = |state: &State| {
            let found = state.entries_for_token(&evidence.issuer, &evidence.selectors, now);
            let found = found.into_iter().filter(is_asked);
            found.cloned().collect::<Vec<_>>()
        };
        let consensus = &self.guard.consensus;
        let mut found = consensus.read(look);
        if found.is_empty() {
            let read = consensus.read_index().await;
            read.map_err(|_| ApiError::StaleState)?;
            found = consensus.read(look);
        }
        match found.as_slice() {
            [entry] => Ok(entry.clone()),
            [] => {
                let detail = without_entry(&evidence.issuer, &evidence.selectors, spiffe_id);
                Err(ProgramTokenError::NoMatchingEntry(detail).into())
            }
            several => {
                let ids: Vec<&str> = several.iter().map(|one| one.spiffe_id.as_str()).collect();
                let problem = format!(
                    "is required, because the token matches {}",
                    ids.join(" and ")
                );
                Err(ApiError::invalid("spiffe_id", problem))
            }
        }
    }

    fn trust_domain(&self) -> Result<TrustDomain, ApiError> {
        let domain = |state: &State| state.trust_domain().cloned();
        let domain = self.guard.consensus.read(domain);
        domain.ok_or(ApiError::NotReady("the cluster is not initialized"))
    }

    /// Fills in the default audience and performs the validation that is not done by the state machine.
    fn complete_issuer(&self, mut wire: wire::TokenIssuer) -> Result<wire::TokenIssuer, ApiError> {
        if wire.audience.is_empty() {
            wire.audience = format!("mintmark:{}", self.trust_domain()?);
        }
        for claims in [&mut wire.owner_claims, &mut wire.claims] {
            claims.sort();
            claims.dedup();
        }
        let issuer = TokenIssuer::try_from(&wire)?;
        let checked = issuer.validate();
        checked
            .map_err(|error| ApiError::invalid("issuer", format!("cannot be added: {error}")))?;
        if wire.keys.is_empty() {
            let address = wire.url.parse::<WebAddress>();
            address.map_err(|problem| ApiError::invalid("url", problem))?;
        } else {
            let keys = ProviderKeys::parse(&wire.keys);
            keys.map_err(|problem| {
                ApiError::invalid("keys", format!("cannot be used: {problem}"))
            })?;
        }
        Ok(wire)
    }
}

/// Builds the rejection message, with the details that an operator needs to create an entry.
fn without_entry(issuer: &TokenIssuer, shown: &Selectors, spiffe_id: &str) -> String {
    let platform: &TokenPlatform = &issuer.platform;
    let texts = shown
        .iter()
        .take(SELECTORS_IN_ERROR_MAX)
        .map(ToString::to_string);
    let texts = texts.collect::<Vec<_>>().join(", ");
    let mut detail = match spiffe_id {
        "" => format!("no entry under {} matches this token", issuer.name),
        id => format!("no entry under {} for {id} matches this token", issuer.name),
    };
    detail.push_str(&format!(". It showed {texts}"));
    let more = shown.iter().skip(SELECTORS_IN_ERROR_MAX).count();
    if more > 0 {
        detail.push_str(&format!(" and {more} more"));
    }
    if platform.is_tag_with_bare_name(shown) {
        detail.push_str(
            ". The job runs for a tag, which gitlab:ref matches only together with gitlab:ref_type:tag",
        );
    }
    if let Some(event) = shown
        .iter()
        .find(|one| platform.requires_explicit_match(one, ClaimRules::Current))
    {
        detail.push_str(&format!(
            ". An outsider may have triggered the job, so the entry must have the selector {event}"
        ));
    }
    detail
}

#[cfg(test)]
mod tests;
