//! `FetchJWTSVID`, which returns one token per identity of the caller, and `ValidateJWTSVID`, which uses only the
//! bundles that the caller may see.
//!
//! A request for another workload's identity gets the same response as a request for a nonexistent identity (WLA-32). A
//! token is returned only if the caller is still entitled to it once issuance completes. A request for an operator's
//! identity returns a delegated token if that operator has granted a delegation. Caching is in `cache::jwt_svids`, and
//! the JWT-SVID rules are in `mintmark_identity::svid::jwt`.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::try_join_all;
use mintmark_identity::{
    bundle::BundleSet,
    clock::Timestamp,
    spiffe_id::SpiffeId,
    svid::jwt::{Audience, JwtSvidError, verify_jwt_svid},
};
use mintmark_proto::spiffe::workload::{
    Jwtsvid, JwtsvidRequest, JwtsvidResponse, ValidateJwtsvidRequest, ValidateJwtsvidResponse,
};
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::rate::RateLimiter;
use prost_types::{ListValue, Struct, Value, value::Kind};
use serde_json::{Map, Value as Json};
use tonic::{Code, Status};

use crate::{
    cache::{
        entries::CachedEntry,
        jwt_svids::fetch_uncached,
        state::{AgentState, WorkloadIdentity},
    },
    code, grpc_status,
    issuer::{IssueError, IssuedChain, IssuedToken, SvidIssuer, X509Request},
    local_api::{AttestedCaller, LocalApiState},
};

/// Allowed clock skew between issuer and verifier.
const LEEWAY: Duration = Duration::from_secs(10);
/// How often a call starts if entries or authorities keep changing during its issuance.
const ATTEMPTS_MAX: usize = 3;
/// The claims that are returned for a token of any trust domain.
const SPIFFE_CLAIMS: [&str; 3] = ["sub", "aud", "exp"];

/// A validated `JWTSVIDRequest`.
#[derive(Debug)]
pub struct JwtSvidQuery {
    audience: Audience,
    spiffe_id: Option<SpiffeId>,
}

impl JwtSvidQuery {
    /// Validates a request.
    ///
    /// # Errors
    /// `InvalidArgument` if the audience is missing or the SPIFFE ID is malformed (WLA-13).
    pub fn check(request: JwtsvidRequest) -> Result<Self, Status> {
        let audience = Audience::new(request.audience)
            .map_err(|error| grpc_status::malformed(&error.to_string()))?;
        let spiffe_id = match request.spiffe_id.as_str() {
            "" => None,
            text => Some(
                SpiffeId::parse(text)
                    .map_err(|error| grpc_status::malformed(&format!("spiffe_id: {error}")))?,
            ),
        };
        Ok(Self {
            audience,
            spiffe_id,
        })
    }
}

/// Returns a token for each requested identity.
///
/// # Errors
/// Fails if the caller has no matching identity, or if issuance fails.
pub async fn fetch_jwt_svids(
    local_api: &LocalApiState,
    mut caller: AttestedCaller,
    jwt_svid_query: &JwtSvidQuery,
) -> Result<JwtsvidResponse, Status> {
    let JwtSvidQuery {
        audience,
        spiffe_id,
    } = jwt_svid_query;
    // Brokers never get delegated tokens: the operator delegated to the workload, not to its broker.
    if let Some(id) = spiffe_id
        && caller.represented_workload().is_none()
        && can_delegate(id, &local_api.cache.current())
    {
        let delegated = fetch_delegated_svid(local_api, &mut caller, audience, id).await?;
        let svids = vec![delegated.svid];
        return Ok(JwtsvidResponse { svids });
    }
    let issuer = Arc::new(RateLimitedIssuer::new(local_api, &caller));
    for _ in 0..ATTEMPTS_MAX {
        let mut identities = local_api.identities_for(&local_api.cache.current(), &caller)?;
        if let Some(id) = spiffe_id {
            identities.retain(|identity| identity.entry.entry.spiffe_id == *id);
        }
        if identities.is_empty() {
            return Err(caller.no_identity());
        }
        let requests = identities
            .iter()
            .map(|identity| one(local_api, &issuer, identity, audience));
        let tokens = try_join_all(requests).await?;
        if let Some(svids) = release_tokens(local_api, &mut caller, &identities, tokens).await? {
            return Ok(JwtsvidResponse { svids });
        }
    }
    Err(outdated_tokens())
}

fn outdated_tokens() -> Status {
    grpc_status::svid_not_ready("each new token had expired, or its entry or authority had changed")
}

/// Returns true if the caller still has the identity that it requested.
fn is_still_held(now: &[WorkloadIdentity], asked: &WorkloadIdentity) -> bool {
    let (id, arrival_number) = (&asked.entry.entry.id, asked.entry.arrival_number);
    now.iter().any(|identity| {
        identity.entry.entry.id == *id && identity.entry.arrival_number == arrival_number
    })
}

/// Returns true if the ID belongs to an operator of this trust domain.
pub(super) fn can_delegate(id: &SpiffeId, state: &AgentState) -> bool {
    id.operator().is_some() && id.is_member_of(&state.trust_domain)
}

/// A token that allows a workload to act on an operator's behalf.
#[derive(Debug)]
pub(super) struct OnBehalfOfToken {
    pub(super) svid: Jwtsvid,
    pub(super) expires_at: Timestamp,
}

/// Returns a token for the caller's first identity that has a delegation from `delegator`. The token is not cached, so
/// revoking a delegation takes effect on the next request.
///
/// # Errors
/// Fails if none of the caller's identities has a delegation, or if issuance fails.
pub(super) async fn fetch_delegated_svid(
    local_api: &LocalApiState,
    caller: &mut AttestedCaller,
    audience: &Audience,
    delegator: &SpiffeId,
) -> Result<OnBehalfOfToken, Status> {
    for _ in 0..ATTEMPTS_MAX {
        let (identity, token) =
            issue_delegated_token(local_api, caller, audience, delegator).await?;
        let expires_at = token.expires_at;
        let released = release_tokens(local_api, caller, &[identity], vec![token]).await?;
        if let Some(mut svid) = released.into_iter().flatten().next() {
            svid.spiffe_id = delegator.to_string();
            return Ok(OnBehalfOfToken { svid, expires_at });
        }
    }
    Err(outdated_tokens())
}

async fn issue_delegated_token(
    local_api: &LocalApiState,
    caller: &AttestedCaller,
    audience: &Audience,
    delegator: &SpiffeId,
) -> Result<(WorkloadIdentity, IssuedToken), Status> {
    let identities = local_api.identities_for(&local_api.cache.current(), caller)?;
    let issuer = RateLimitedIssuer::new(local_api, caller);
    let mut refused = Vec::new();
    for identity in &identities {
        let asked = issuer.issue_jwt(&identity.entry, audience, Some(delegator), Urgency::Normal);
        match fetch_uncached(asked).await {
            Ok(token) => return Ok((identity.clone(), token)),
            Err(error) if error.code == Code::PermissionDenied => {
                refused.push(identity.entry.entry.spiffe_id.as_str());
            }
            Err(error) => return Err(no_token(local_api, &issuer, identity, &error)),
        }
    }
    Err(grpc_status::delegation_not_granted(delegator, &refused))
}

/// Releases a token for each identity. Returns `None` if one has expired, or its entry or authority has changed.
async fn release_tokens(
    local_api: &LocalApiState,
    caller: &mut AttestedCaller,
    identities: &[WorkloadIdentity],
    tokens: Vec<IssuedToken>,
) -> Result<Option<Vec<Jwtsvid>>, Status> {
    local_api.refresh_attestation(caller).await?;
    // There are no further await points, so the checks below hold when the response is returned.
    let state = local_api.cache.current();
    let held = local_api.identities_for(&state, caller)?;
    let mut svids = Vec::new();
    for (identity, token) in identities.iter().zip(tokens) {
        if !is_still_held(&held, identity)
            || state.is_jwt_authority_withdrawn(&token.authority_id)
            || token.expires_at <= local_api.now()
        {
            local_api
                .jwt_svid_cache
                .remove_invalid(&state, local_api.now());
            return Ok(None);
        }
        let entry = &identity.entry.entry;
        svids.push(Jwtsvid {
            spiffe_id: entry.spiffe_id.to_string(),
            svid: token.token,
            hint: entry.hint.clone(),
        });
    }
    Ok(Some(svids))
}

/// An issuer with a rate limit per pod or user, because each new token creates a permanent audit event,
/// and one caller must not starve others. A renewal is charged to the caller that caused it.
#[derive(Debug)]
struct RateLimitedIssuer {
    issuer: Arc<dyn SvidIssuer>,
    token_rate_limiter: Arc<RateLimiter>,
    /// The rate limit key for new tokens.
    quota_holder: String,
}

impl RateLimitedIssuer {
    fn new(local_api: &LocalApiState, caller: &AttestedCaller) -> Self {
        Self {
            issuer: Arc::clone(&local_api.issuer),
            token_rate_limiter: Arc::clone(&local_api.token_rate_limiter),
            quota_holder: caller.jwt_rate_limit_key(),
        }
    }
}

#[async_trait]
impl SvidIssuer for RateLimitedIssuer {
    async fn issue_x509(
        &self,
        items: Vec<X509Request>,
    ) -> Result<Vec<Result<IssuedChain, IssueError>>, IssueError> {
        self.issuer.issue_x509(items).await
    }

    async fn issue_jwt(
        &self,
        entry: &CachedEntry,
        audience: &Audience,
        person: Option<&SpiffeId>,
        urgency: Urgency,
    ) -> Result<IssuedToken, IssueError> {
        let taken = self.token_rate_limiter.try_acquire(&self.quota_holder, 1);
        taken.map_err(|wait| IssueError::rate_limited(&self.quota_holder, wait))?;
        self.issuer
            .issue_jwt(entry, audience, person, urgency)
            .await
    }
}

async fn one(
    local_api: &LocalApiState,
    issuer: &Arc<RateLimitedIssuer>,
    identity: &WorkloadIdentity,
    audience: &Audience,
) -> Result<IssuedToken, Status> {
    let clock = Arc::clone(&local_api.host.clock);
    let shared: Arc<dyn SvidIssuer> = Arc::<RateLimitedIssuer>::clone(issuer);
    let issued = local_api
        .jwt_svid_cache
        .get(&shared, &identity.entry, audience, move || clock.now())
        .await;
    issued.map_err(|error| no_token(local_api, issuer, identity, &error))
}

/// Converts an issuance error into the caller's status.
fn no_token(
    local_api: &LocalApiState,
    issuer: &RateLimitedIssuer,
    identity: &WorkloadIdentity,
    error: &IssueError,
) -> Status {
    let text = error.to_string();
    let entry = &identity.entry.entry;
    let (spiffe_id, entry_id) = (&entry.spiffe_id, &entry.id);
    if error.code == Code::ResourceExhausted {
        tracing::debug!(%error, %spiffe_id, %entry_id, "too many JWT-SVIDs");
        return grpc_status::status_with_code(
            Code::ResourceExhausted,
            code::TOO_MANY_TOKENS,
            &text,
        );
    }
    if local_api.caller_log_limiter.may_log(&issuer.quota_holder) {
        tracing::warn!(%error, %spiffe_id, %entry_id, "no JWT-SVID issued");
    }
    local_api.explain_clock(grpc_status::svid_not_ready(&text))
}

/// Validates a `ValidateJWTSVIDRequest`.
///
/// # Errors
/// `InvalidArgument` if a field is empty (WLA-13).
pub fn parse_validation_request(
    request: ValidateJwtsvidRequest,
) -> Result<(String, Audience), Status> {
    if request.svid.is_empty() {
        return Err(grpc_status::malformed("svid is empty"));
    }
    let audience = Audience::new([request.audience])
        .map_err(|error| grpc_status::malformed(&error.to_string()))?;
    Ok((request.svid, audience))
}

/// Verifies a token for the caller.
///
/// # Errors
/// `InvalidArgument` for any invalid token, and `PermissionDenied` if the caller has no identity.
pub fn validate_jwt_svid(
    local_api: &LocalApiState,
    caller: &AttestedCaller,
    token: &str,
    audience: &Audience,
    allowed_foreign_claims: &[String],
) -> Result<ValidateJwtsvidResponse, Status> {
    let state = local_api.cache.current();
    let identities = local_api.identities_for(&state, caller)?;
    let mut visible: BundleSet = state.federated_bundles(&identities).into_values().collect();
    if let Some(own) = state.trust_bundle() {
        visible.insert(Arc::clone(own));
    }
    let verified =
        verify_jwt_svid(token, audience, &visible, local_api.now(), LEEWAY).map_err(|error| {
            let text = error.to_string();
            let status =
                grpc_status::status_with_code(Code::InvalidArgument, code::TOKEN_INVALID, &text);
            match error {
                JwtSvidError::Expired { .. } | JwtSvidError::NotYetValid { .. } => {
                    local_api.explain_clock(status)
                }
                _ => status,
            }
        })?;
    let foreign = !verified.spiffe_id.is_member_of(&state.trust_domain);
    let mut claims = verified.claims;
    if foreign {
        claims.retain(|name, _| {
            SPIFFE_CLAIMS.contains(&name.as_str()) || allowed_foreign_claims.contains(name)
        });
    }
    if let Some(Json::String(one)) = claims.get("aud") {
        let list = Json::Array(vec![Json::String(one.clone())]);
        claims.insert("aud".to_owned(), list);
    }
    Ok(ValidateJwtsvidResponse {
        spiffe_id: verified.spiffe_id.to_string(),
        claims: Some(to_struct(claims)),
    })
}

fn to_struct(claims: Map<String, Json>) -> Struct {
    Struct {
        fields: claims
            .into_iter()
            .map(|(name, value)| (name, to_value(value)))
            .collect(),
    }
}

/// The recursion is bounded by the token parser's depth limit.
fn to_value(json: Json) -> Value {
    let kind = match json {
        Json::Null => Kind::NullValue(0),
        Json::Bool(value) => Kind::BoolValue(value),
        Json::Number(number) => Kind::NumberValue(number.as_f64().unwrap_or(f64::NAN)),
        Json::String(text) => Kind::StringValue(text),
        Json::Array(list) => Kind::ListValue(ListValue {
            values: list.into_iter().map(to_value).collect(),
        }),
        Json::Object(members) => Kind::StructValue(to_struct(members)),
    };
    Value { kind: Some(kind) }
}
