//! The RFC 8693 token endpoint, `POST /token` on the public socket, for HTTP clients that act on an operator's behalf.
//!
//! The calling workload is identified by the kernel, never by the request's contents. Requests without the Workload
//! Endpoint's security header are rejected before anything is read or attested. The servers check the delegation, and
//! `jwt` fetches the token.

use std::{borrow::Cow, collections::BTreeMap};

use axum::{
    Json, Router,
    body::to_bytes,
    extract::{Request, State},
    response::{IntoResponse, Response},
    routing::post,
};
use http::{
    HeaderMap, StatusCode,
    header::{CACHE_CONTROL, PRAGMA},
};
use mintmark_identity::{spiffe_id::SpiffeId, svid::jwt::Audience};
use serde_json::json;
use tonic::{Code, Extensions, Status, metadata::MetadataMap};

use super::{check_workload_api_header, jwt};
use crate::{grpc_status, local_api::LocalApiState};

const TOKEN_EXCHANGE: &str = "urn:ietf:params:oauth:grant-type:token-exchange";
const JWT: &str = "urn:ietf:params:oauth:token-type:jwt";
const ACCESS_TOKEN: &str = "urn:ietf:params:oauth:token-type:access_token";
/// The subject token type. The subject is a SPIFFE ID, because operators delegate in advance and do not pass a token to
/// the workload.
const SPIFFE_ID: &str = "urn:mintmark:token-type:spiffe-id";

/// Maximum size of the form. A SPIFFE ID is at most 2 KiB.
const FORM_BYTES_MAX: usize = 16 << 10;

/// Returns the router for `POST /token`.
pub fn token_exchange_router(local_api: LocalApiState) -> Router {
    Router::new()
        .route("/token", post(answer_token_request))
        .with_state(local_api)
}

async fn answer_token_request(
    State(local_api): State<LocalApiState>,
    request: Request,
) -> Response {
    let answer = match exchange_token(&local_api, request).await {
        Ok(issued) => issued.into_response(),
        Err(refused) => refused.into_response(),
    };
    // Section 2.2.1, and RFC 6749 section 5.1.
    let headers = [(CACHE_CONTROL, "no-store"), (PRAGMA, "no-cache")];
    (headers, answer).into_response()
}

async fn exchange_token(
    local_api: &LocalApiState,
    request: Request,
) -> Result<Json<serde_json::Value>, TokenError> {
    let (parts, body) = request.into_parts();
    check_http_header(parts.headers)?;
    let Ok(form) = to_bytes(body, FORM_BYTES_MAX).await else {
        let text = "the form is incomplete, or longer than 16 KiB";
        return Err(TokenError::invalid_request(text));
    };
    let exchange = TokenExchange::parse(&form)?;
    let mut caller = local_api.attest_caller(&parts.extensions).await?;
    let _slot = local_api.streams.open(&caller.quota_key())?;
    if !jwt::can_delegate(&exchange.person, &local_api.cache.current()) {
        let text = "subject_token is not the SPIFFE ID of a person in this trust domain";
        return Err(TokenError::invalid_request(text));
    }
    let (audience, person) = (&exchange.audience, &exchange.person);
    let issued = jwt::fetch_delegated_svid(local_api, &mut caller, audience, person).await?;
    Ok(Json(json!({
        "access_token": issued.svid.svid,
        "issued_token_type": JWT,
        "token_type": "Bearer",
        "expires_in": issued.expires_at.since(local_api.now()).as_secs(),
    })))
}

fn check_http_header(headers: HeaderMap) -> Result<(), Status> {
    let metadata = MetadataMap::from_headers(headers);
    check_workload_api_header(tonic::Request::from_parts(metadata, Extensions::new(), ())).map(drop)
}

/// A parsed token exchange request.
#[derive(Debug, PartialEq, Eq)]
struct TokenExchange {
    /// The operator on whose behalf the workload wants to act.
    person: SpiffeId,
    /// The service that the token is for.
    audience: Audience,
}

impl TokenExchange {
    /// Validates the parameters of section 2.1. As RFC 6749 requires, empty ones are treated as missing and unknown
    /// ones are ignored.
    fn parse(form: &[u8]) -> Result<Self, TokenError> {
        let invalid = TokenError::invalid_request;
        let mut parameters: BTreeMap<Cow<'_, str>, Cow<'_, str>> = BTreeMap::new();
        for (name, value) in form_urlencoded::parse(form) {
            if value.is_empty() {
                continue;
            }
            if parameters.contains_key(&name) {
                return Err(match &*name {
                    "audience" | "resource" => TokenError::one_audience(),
                    _ => invalid(&format!("duplicate parameter {name}")),
                });
            }
            parameters.insert(name, value);
        }
        let mut take = |name: &str| parameters.remove(name);
        match take("grant_type").as_deref() {
            Some(TOKEN_EXCHANGE) => {}
            Some(_) => {
                let text = format!("grant_type must be {TOKEN_EXCHANGE}");
                return Err(TokenError::new("unsupported_grant_type", &text));
            }
            None => return Err(invalid("grant_type is missing; send a form")),
        }
        if take("actor_token").is_some() || take("actor_token_type").is_some() {
            let text = "actor_token and actor_token_type are not supported: the agent attests the calling workload";
            return Err(invalid(text));
        }
        if take("scope").is_some() {
            let text =
                "scope is not supported: the receiving service decides what a token authorizes";
            return Err(TokenError::new("invalid_scope", text));
        }
        let wanted = take("requested_token_type");
        if !matches!(wanted.as_deref(), None | Some(JWT | ACCESS_TOKEN)) {
            return Err(invalid(&format!("requested_token_type must be {JWT}")));
        }
        if take("subject_token_type").as_deref() != Some(SPIFFE_ID) {
            return Err(invalid(&format!("subject_token_type must be {SPIFFE_ID}")));
        }
        let person = take("subject_token").unwrap_or_default();
        let person = SpiffeId::parse(&person)
            .map_err(|error| invalid(&format!("subject_token is not a SPIFFE ID: {error}")))?;
        let audience = match (take("audience"), take("resource")) {
            (None, Some(resource)) if !is_absolute_uri(&resource) => {
                let text = "resource must be an absolute URI without a fragment; send other names as audience";
                return Err(TokenError::new("invalid_target", text));
            }
            (Some(audience), None) | (None, Some(audience)) => audience.into_owned(),
            _ => return Err(TokenError::one_audience()),
        };
        let audience = Audience::new([audience])
            .map_err(|error| TokenError::new("invalid_target", &error.to_string()))?;
        Ok(Self { person, audience })
    }
}

/// Returns true if the text has a scheme, only URI characters, and no fragment (RFC 3986 section 4.3).
fn is_absolute_uri(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once(':') else {
        return false;
    };
    let has_only = |part: &str, signs: &str| {
        part.chars()
            .all(|c| c.is_ascii_alphanumeric() || signs.contains(c))
    };
    let begins_with_two_hex_digits =
        |part: &str| part.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    scheme.starts_with(|c: char| c.is_ascii_alphabetic())
        && has_only(scheme, "+-.")
        && has_only(rest, "-._~:/?[]@!$&'()*+,;=%")
        && rest.split('%').skip(1).all(begins_with_two_hex_digits)
}

/// An error response in the format of RFC 6749 section 5.2.
#[derive(Debug, PartialEq, Eq)]
struct TokenError {
    status: StatusCode,
    error: &'static str,
    description: String,
}

impl TokenError {
    /// Creates an error that is not retryable.
    fn new(error: &'static str, text: &str) -> Self {
        // Include the stable error code.
        let description = grpc_status::malformed(text).message().to_owned();
        Self {
            status: StatusCode::BAD_REQUEST,
            error,
            description,
        }
    }

    fn invalid_request(text: &str) -> Self {
        Self::new("invalid_request", text)
    }

    fn one_audience() -> Self {
        let text = "a token is valid for one service: send exactly one audience or resource";
        Self::new("invalid_target", text)
    }
}

impl From<Status> for TokenError {
    fn from(status: Status) -> Self {
        let (code, error) = match status.code() {
            // Section 2.2.2 also uses this error for policy denials.
            Code::InvalidArgument | Code::PermissionDenied => {
                (StatusCode::BAD_REQUEST, "invalid_request")
            }
            Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, "temporarily_unavailable"),
            Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "temporarily_unavailable"),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "server_error"),
        };
        Self {
            status: code,
            error,
            description: status.message().to_owned(),
        }
    }
}

impl IntoResponse for TokenError {
    fn into_response(self) -> Response {
        // Section 5.2 of RFC 6749 allows only these characters.
        let is_allowed = |c: char| matches!(c, ' '..='~') && !matches!(c, '"' | '\\');
        let characters = self.description.chars();
        let description: String = characters
            .map(|c| if is_allowed(c) { c } else { '\'' })
            .collect();
        let body = json!({"error": self.error, "error_description": description});
        (self.status, Json(body)).into_response()
    }
}
