//! Starts operator sessions.
//!
//! A session requires a [`VerifiedSignIn`], and its SVID is issued for the key that the credential is bound to. The
//! SVID is issued only after the state machine has accepted the operator.

use mintmark_access::{AccessDenied, Caller, Permit};
use mintmark_governance::operator::{Operator, SESSION_LENGTH_MAX};
use mintmark_identity::selector::Selectors;
use mintmark_proto::mintmark::raft::v1::{PutOperator, Refusal, command};
use mintmark_proto::mintmark::signin::v1 as wire;
use mintmark_runtime::metrics::svids::SvidKind;
use mintmark_signer::OperatorNames;
use mintmark_signer::issuance::subject::SvidSubject;
use mintmark_state::State;

use super::operator_names::save_operator_name;
use super::verifier::{VerifiedSignIn, find_operator_by_person, monotonic_sign_in_time};
use crate::issuance::svid_requests::SvidRequestHandler;
use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Maximum number of selectors listed in a rejection, for the user to pass on to an admin.
const SELECTORS_IN_ERROR_MAX: usize = 12;

/// Records the sign-in and issues the session's SVID.
///
/// # Errors
/// If the state rejects the operator, or issuance fails.
pub async fn start_session(
    guard: &RequestGuard,
    names: &OperatorNames,
    svid_requests: &SvidRequestHandler,
    caller: &Caller,
    permit: Permit,
    verified_sign_in: VerifiedSignIn,
) -> Result<wire::Session, ApiError> {
    let (mut operator, name, csr) = verified_sign_in.into_parts();
    if guard.refuses_key(csr.public_key_spki()) {
        return Err(AccessDenied::ClassicalOperator.into());
    }
    let mut admitted = record(guard, caller, &operator).await;
    if let Err(ApiError::Refused {
        kind: Refusal::Conflict,
        ..
    }) = &admitted
        && let Some(known) = became_known(guard, &operator).await?
    {
        operator.id = known.id;
        operator.signed_in_at = monotonic_sign_in_time(&known, operator.signed_in_at);
        operator.session_until = operator.signed_in_at.saturating_add(SESSION_LENGTH_MAX);
        admitted = record(guard, caller, &operator).await;
    }
    admitted.map_err(|error| with_selectors(error, &operator.selectors))?;
    if let Some(name) = name {
        save_operator_name(guard, names, &operator.id, &name).await;
    }
    let subject = SvidSubject::Operator {
        id: operator.id,
        session_expires_at: operator.session_until,
    };
    let asked = svid_requests.mint_x509(permit, subject, csr);
    let signed = guard.record_issuance(SvidKind::X509, asked).await?;
    Ok(wire::Session {
        certificate_chain: signed.chain,
        spiffe_id: signed.spiffe_id.to_string(),
        session_until_ms: operator.session_until.unix_millis(),
    })
}

async fn record(
    guard: &RequestGuard,
    caller: &Caller,
    operator: &Operator,
) -> Result<(), ApiError> {
    let body = command::Body::PutOperator(PutOperator {
        operator: Some(operator.into()),
    });
    let subject = |state: &State| match state.operator(&operator.id) {
        Some(known) => format!("operator/{}", known.id),
        None => String::new(),
    };
    guard
        .propose_for_anonymous(caller, body, subject)
        .await
        .map(drop)
}

/// Finds the operator record that was created when the same user concurrently signed in for the first time on another
/// server.
async fn became_known(
    guard: &RequestGuard,
    operator: &Operator,
) -> Result<Option<Operator>, ApiError> {
    let read = guard.consensus.read_index().await;
    read.map_err(|_| ApiError::StaleState)?;
    let known = operator
        .person_selector()
        .and_then(|person| find_operator_by_person(guard, person));
    Ok(known.filter(|known| known.id != operator.id))
}

/// Adds the caller's selectors to a missing-grant error, so that an admin knows which selectors to use for the grant.
fn with_selectors(error: ApiError, shown: &Selectors) -> ApiError {
    match error {
        ApiError::Refused {
            kind: Refusal::OutOfRole,
            detail,
        } => {
            let shown: Vec<_> = shown
                .iter()
                .take(SELECTORS_IN_ERROR_MAX)
                .map(ToString::to_string)
                .collect();
            ApiError::Refused {
                kind: Refusal::OutOfRole,
                detail: format!("{detail}. It showed {}", shown.join(", ")),
            }
        }
        error => error,
    }
}
