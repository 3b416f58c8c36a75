//! Helpers shared by the federation-related services (`bundle`, `trust_domain` and `federation`).
//!
//! Every change goes through the log, and is only proposed once the cluster format shows that all servers support it.

use mintmark_access::proposer::Proposer;
use mintmark_federation::refresh::warn_about_dropped_keys;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::convert::ids::parse_trust_domain;
use mintmark_proto::mintmark::raft::v1::{PutFederation, RemoveFederation, command};
use mintmark_proto::spire::types;
use mintmark_state::{FEDERATED_DOMAINS_MAX, State};

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Returns the status of a successful batch item.
pub(super) fn ok_status() -> types::Status {
    types::Status {
        code: 0,
        message: "OK".to_owned(),
    }
}

/// Returns the status of a failed batch item.
///
/// # Errors
/// Propagates approval errors, because they apply to the whole call. The client must retry the call after approval.
pub(super) fn error_status(error: ApiError) -> Result<types::Status, ApiError> {
    match error {
        ApiError::ApprovalNeeded { .. } | ApiError::RequestEnded { .. } => Err(error),
        error => Ok(error.to_item_status()),
    }
}

pub(super) fn check_batch_size(item_count: usize) -> Result<(), ApiError> {
    match item_count > FEDERATED_DOMAINS_MAX {
        true => Err(ApiError::TooLarge {
            item_name: "the batch",
            limit: FEDERATED_DOMAINS_MAX,
        }),
        false => Ok(()),
    }
}

/// Parses a trust domain name, rejecting this cluster's own.
pub(super) fn parse_foreign_domain(
    guard: &RequestGuard,
    name: &str,
) -> Result<TrustDomain, ApiError> {
    let domain = parse_trust_domain("trust_domain", name)?;
    let is_own = |state: &State| state.trust_domain() == Some(&domain);
    match guard.consensus.read(is_own) {
        true => Err(ApiError::invalid(
            "trust_domain",
            "is this server's own trust domain; a trust domain cannot federate with itself",
        )),
        false => Ok(domain),
    }
}

/// Creates or updates a federation relationship.
pub(super) async fn save_federation(
    guard: &RequestGuard,
    proposer: &Proposer,
    federation: PutFederation,
) -> Result<(), ApiError> {
    let domain = TrustDomain::parse(&federation.trust_domain).ok();
    let domain = domain.filter(|_| !federation.bundle.is_empty());
    let body = command::Body::PutFederation(federation);
    guard.propose(proposer.clone(), body, None).await?;
    let stored = |state: &State| {
        state
            .federated_domain(domain.as_ref()?)?
            .stored_bundle()
            .cloned()
    };
    if let Some(bundle) = guard.consensus.read(stored) {
        warn_about_dropped_keys(&bundle, &[]);
    }
    Ok(())
}

/// Removes a federation relationship.
pub(super) async fn remove_federation(
    guard: &RequestGuard,
    proposer: &Proposer,
    domain: &TrustDomain,
    only_if_unused: bool,
) -> Result<(), ApiError> {
    let body = command::Body::RemoveFederation(RemoveFederation {
        trust_domain: domain.to_string(),
        only_unused: only_if_unused,
        ..RemoveFederation::default()
    });
    guard.propose(proposer.clone(), body, None).await.map(drop)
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
