//! What the services about other trust domains have in common.
//!
//! Always: the log decides about each change; nothing is proposed that servers of an earlier release do not know.
//!
//! Not here: SPIRE's messages (`bundle`, `trust_domain`) and our own (`federation`).

use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::convert::ids::parse_trust_domain;
use mintmark_proto::mintmark::raft::v1::{Actor, PutFederation, RemoveFederation, command};
use mintmark_proto::spire::types;

use crate::request::RequestGuard;
use crate::request::error::ApiError;
use crate::state::{FEDERATED_DOMAINS_MAX, FORMAT_WITHDRAWALS, State};

/// The status of an item that was done.
pub(super) fn ok_status() -> types::Status {
    types::Status {
        code: 0,
        message: "OK".to_owned(),
    }
}

/// The status of an item that failed.
///
/// # Errors
/// What the whole call has to say: that it is to be repeated once others have approved it.
pub(super) fn error_status(error: ApiError) -> Result<types::Status, ApiError> {
    match error {
        ApiError::ApprovalNeeded { .. } | ApiError::RequestEnded { .. } => Err(error),
        error => Ok(error.to_item_status()),
    }
}

/// Refuses a batch that is too long.
pub(super) fn check_batch_size(item_count: usize) -> Result<(), ApiError> {
    match item_count > FEDERATED_DOMAINS_MAX {
        true => Err(ApiError::TooLarge {
            item_name: "the batch",
            limit: FEDERATED_DOMAINS_MAX,
        }),
        false => Ok(()),
    }
}

/// The trust domain that a request names, which has to be another one.
pub(super) fn parse_foreign_domain(
    guard: &RequestGuard,
    name: &str,
) -> Result<TrustDomain, ApiError> {
    let domain = parse_trust_domain("trust_domain", name)?;
    let is_own = |state: &State| state.trust_domain() == Some(&domain);
    match guard.consensus.read(is_own) {
        true => Err(ApiError::invalid(
            "trust_domain",
            "is the one of this server, which does not federate with itself",
        )),
        false => Ok(domain),
    }
}

/// Federates with a trust domain, or changes how.
pub(super) async fn save_federation(
    guard: &RequestGuard,
    actor: &Actor,
    federation: PutFederation,
) -> Result<(), ApiError> {
    guard.check_cluster_format(FORMAT_WITHDRAWALS)?;
    let body = command::Body::PutFederation(federation);
    guard.propose(actor.clone(), body, None).await.map(drop)
}

/// Ends a federation.
pub(super) async fn remove_federation(
    guard: &RequestGuard,
    actor: &Actor,
    domain: &TrustDomain,
    only_if_unused: bool,
) -> Result<(), ApiError> {
    guard.check_cluster_format(FORMAT_WITHDRAWALS)?;
    let body = command::Body::RemoveFederation(RemoveFederation {
        trust_domain: domain.to_string(),
        only_unused: only_if_unused,
        ..RemoveFederation::default()
    });
    guard.propose(actor.clone(), body, None).await.map(drop)
}

pub(super) fn bundle_not_found_error(domain: &TrustDomain) -> ApiError {
    ApiError::NotFound {
        item_name: format!("a bundle of {domain}"),
    }
}

pub(super) fn relationship_not_found_error(domain: &TrustDomain) -> ApiError {
    ApiError::NotFound {
        item_name: format!("a federation with {domain}"),
    }
}
