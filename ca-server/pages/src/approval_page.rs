//! The WebAuthn approval pages of the HTTP listener: `/approve/REQUEST` and `/authenticator`.
//!
//! - The pages use no sign-in session or cookie that another site could abuse. The approver is identified by the
//!   signature, which `apply()` verifies on every server.
//! - The displayed text is derived from the same bytes that are hashed and signed.
//! - Viewing a request requires its random ID.
//! - The pages are disabled until an admin configures their origin.

use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, Extension, Path, Query, State as Shared};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::StatusCode;
use maud::{Markup, html};
use mintmark_consensus::Consensus;
use mintmark_governance::approval::RequestId;
use mintmark_governance::webauthn::{
    ApprovalPageOrigin, registration_challenge, signature_from_browser,
};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, Assertion};
use mintmark_proto::mintmark::raft::v1::ApproveAction;
use mintmark_queries::request_text::describe_request;
use mintmark_runtime::http::ConnectionInfo;
use mintmark_runtime::network::ConnectionPeer;
use mintmark_state::State;
use serde::Deserialize;
use tonic::{Code, Status};

use crate::page::PageLayout;

const STYLE: &str = include_str!("approval_page/style.css");
const SCRIPT: &str = include_str!("approval_page/sign.js");
/// Maximum size of a submitted assertion.
const BODY_MAX: usize = 16 * 1024;

/// The interface through which the pages submit approvals to the server's request checks. `source` is the caller's
/// address.
#[tonic::async_trait]
pub trait ApprovalGate: Send + Sync + 'static {
    /// Rate-limits an unauthenticated request, and rejects it if this server's state is stale.
    fn admit(&self, source: &str) -> Result<(), Status>;

    /// Commits an approval, whose assertion `apply()` verifies.
    async fn approve(&self, source: &str, approval: ApproveAction) -> Result<(), Status>;
}

struct ApprovalPages {
    consensus: Consensus,
    gate: Box<dyn ApprovalGate>,
    layout: PageLayout,
}

pub fn approval_router(consensus: Consensus, gate: impl ApprovalGate) -> Router {
    let pages = ApprovalPages {
        consensus,
        gate: Box::new(gate),
        layout: PageLayout::new(STYLE, SCRIPT),
    };
    Router::new()
        .route("/approve/{id}", get(show_request).post(approve))
        .route("/authenticator", get(show_registration))
        .layer(DefaultBodyLimit::max(BODY_MAX))
        .with_state(Arc::new(pages))
}

/// An authenticator's assertion, as submitted by the page.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SignedForm {
    credential: String,
    authenticator_data: String,
    client_data: String,
    signature: String,
}

impl SignedForm {
    fn to_assertion(&self) -> Option<Assertion> {
        let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).ok();
        Some(Assertion {
            credential_id: decode(&self.credential)?,
            authenticator_data: decode(&self.authenticator_data)?,
            client_data: decode(&self.client_data)?,
            signature: signature_from_browser(&decode(&self.signature)?)?,
        })
    }
}

/// The operator for whom an authenticator is registered.
#[derive(Deserialize)]
struct RegistrationQuery {
    operator: String,
}

/// A failure to show a page or accept a signature.
struct PageError(StatusCode, String);

impl From<Status> for PageError {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::Unavailable | Code::ResourceExhausted => StatusCode::SERVICE_UNAVAILABLE,
            Code::NotFound => StatusCode::NOT_FOUND,
            _ => StatusCode::FORBIDDEN,
        };
        Self(code, status.message().to_owned())
    }
}

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        (self.0, self.1).into_response()
    }
}

fn not_found(problem: &str) -> PageError {
    let message = format!("{}: {problem}", code::NOT_FOUND);
    PageError(StatusCode::NOT_FOUND, message)
}

fn invalid(field: &str, problem: impl std::fmt::Display) -> PageError {
    let message = format!("{}: {field} {problem}", code::INVALID_ARGUMENT);
    PageError(StatusCode::FORBIDDEN, message)
}

impl ApprovalPages {
    /// Admits an unauthenticated request, and returns its source address and the page's origin.
    fn admit(&self, info: &ConnectionInfo) -> Result<(String, ApprovalPageOrigin), PageError> {
        let source = match &info.peer {
            ConnectionPeer::Tcp(address) => address.ip().to_string(),
            ConnectionPeer::Unix(_) => "local".to_owned(),
        };
        self.gate.admit(&source)?;
        let page = self.consensus.read(State::approval_page).ok_or_else(|| {
            not_found("the approval page is not configured: an admin can enable it with `mintmark governance approvals --page URL`")
        })?;
        Ok((source, page))
    }
}

async fn show_request(
    Shared(pages): Shared<Arc<ApprovalPages>>,
    Extension(info): Extension<ConnectionInfo>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    let (_, page) = pages.admit(&info)?;
    let found = pages.consensus.read(|state| {
        let request = state.action_request(&id.parse::<RequestId>().ok()?)?;
        Some((request.clone(), state.action_sha256(request)))
    });
    let is_pending = |(request, _): &(ActionRequest, _)| {
        request.state() == RequestState::Open || request.confirm_by_ms != 0
    };
    let found = found.filter(is_pending);
    let (request, action) =
        found.ok_or_else(|| not_found("no request with this ID is awaiting approval"))?;
    let description = describe_request(&request.action, &request.changes);
    let description =
        description.ok_or_else(|| not_found("this release cannot describe the request"))?;
    let body = html! {
        main data-host=(page.host()) data-challenge=(URL_SAFE_NO_PAD.encode(action)) {
            @if request.confirm_by_ms == 0 {
                h1 { "Do you approve this request?" }
            } @else {
                h1 { "This action was performed without approval. Do you confirm it?" }
            }
            ul.card { @for line in &description { li { (line) } } }
            dl {
                dt { "Asked by" } dd { (request.requester) }
                dt { "Reason" } dd { @if request.reason.is_empty() { "none given" } @else { (request.reason) } }
                dt { "Expires" } dd { (Timestamp::from_unix_millis(request.expires_at_ms)) }
            }
            (sign_button("Approve"))
        }
    };
    Ok(pages.layout.respond("Approve", Markup::default(), body))
}

/// Renders the button that the script attaches to, and the element in which the script displays the result.
fn sign_button(label: &str) -> Markup {
    html! {
        button type="button" { (label) }
        p id="answer" role="status" {}
    }
}

async fn approve(
    Shared(pages): Shared<Arc<ApprovalPages>>,
    Extension(info): Extension<ConnectionInfo>,
    Path(id): Path<String>,
    Json(form): Json<SignedForm>,
) -> Result<String, PageError> {
    let (source, _) = pages.admit(&info)?;
    let request: RequestId = id.parse().map_err(|error| invalid("request", error))?;
    let assertion = form
        .to_assertion()
        .ok_or_else(|| invalid("signature", "is malformed"))?;
    let approval = ApproveAction {
        id: request.to_string(),
        assertion: Some(assertion),
        ..ApproveAction::default()
    };
    pages.gate.approve(&source, approval).await?;
    let known = |state: &State| state.action_request(&request).cloned();
    let known = pages.consensus.read(known).unwrap_or_default();
    Ok(match known.state() {
        RequestState::Open => format!(
            "You have approved it. The request has {} of {} required approvals.",
            known.approvals.len(),
            known.approvals_needed
        ),
        RequestState::Failed | RequestState::Void => {
            "You have approved it, but the cluster could no longer execute the action.".to_owned()
        }
        _ => "You have approved it. You can close this page.".to_owned(),
    })
}

async fn show_registration(
    Shared(pages): Shared<Arc<ApprovalPages>>,
    Extension(info): Extension<ConnectionInfo>,
    Query(query): Query<RegistrationQuery>,
) -> Result<Response, PageError> {
    let (_, page) = pages.admit(&info)?;
    let operator = query.operator.as_str();
    let id = SpiffeId::parse(operator).ok().and_then(|id| id.operator());
    let id = id.ok_or_else(|| not_found("the SPIFFE ID does not identify an operator"))?;
    let title = "Add an authenticator";
    let challenge = URL_SAFE_NO_PAD.encode(registration_challenge(operator));
    let accepts_rsa = pages.consensus.read(State::accepts_rsa_authenticators);
    let body = html! {
        main data-host=(page.host()) data-challenge=(challenge) data-user=(id) data-rsa[accepts_rsa] {
            h1 { (title) }
            p {
                "Register a security key, a phone or this computer to approve requests as " (operator)
                ". The authenticator must perform user verification (PIN or biometric)."
            }
            @if !accepts_rsa {
                p {
                    "Authenticators that support only RS256, such as Windows Hello on some computers, can be added after "
                    code { "mintmark cluster finish-upgrade" } "."
                }
            }
            (sign_button("Add"))
        }
    };
    Ok(pages.layout.respond(title, Markup::default(), body))
}
