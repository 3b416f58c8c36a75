//! The federated-bundle methods of SPIRE's `Bundle` service.
//!
//! A batch returns one result per item, in order. Deleting a bundle also removes the federation relationship
//! (`trust_domain`), so that the next fetch does not restore the bundle.

use std::sync::Arc;

use mintmark_access::proposer::Proposer;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::convert::bundle::bundle_to_spire;
use mintmark_proto::mintmark::raft::v1::put_federation::Condition;
use mintmark_proto::mintmark::raft::v1::{
    DeleteEntries, PutFederation, Refusal, UpdateEntries, command, update_entries,
};
use mintmark_proto::spire::bundle::batch_delete_federated_bundle_request::Mode;
use mintmark_proto::spire::types;
use mintmark_state::{ENTRY_BATCH_MAX, State};

use super::super::federated_domains::{
    bundle_not_found_error, check_batch_size, error_status, ok_status, parse_foreign_domain,
    remove_federation, save_federation,
};
use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Maximum number of attempts to delete a bundle while entries that federate with its trust domain are being created
/// concurrently.
const ATTEMPTS: usize = 3;

/// The result for one bundle of a create, update or set batch.
pub(super) struct BundleOutcome {
    pub(super) status: Option<types::Status>,
    pub(super) bundle: Option<types::Bundle>,
}

/// Specifies how the bundles in a batch replace the stored bundles.
pub(super) struct BundleChange {
    pub(super) condition: Condition,
    /// The fields to change, or `None` for all.
    pub(super) input_mask: Option<types::BundleMask>,
    pub(super) output_mask: Option<types::BundleMask>,
}

/// Stores each bundle that satisfies the change's precondition.
pub(super) async fn put_bundles(
    guard: &RequestGuard,
    proposer: &Proposer,
    bundles: &[types::Bundle],
    change: &BundleChange,
) -> Result<Vec<BundleOutcome>, ApiError> {
    check_batch_size(bundles.len())?;
    let mut outcomes = Vec::new();
    for bundle in bundles {
        let outcome = match put_bundle(guard, proposer, bundle, change).await {
            Ok(bundle) => BundleOutcome {
                status: Some(ok_status()),
                bundle: Some(bundle_to_spire(&bundle, change.output_mask.as_ref())),
            },
            Err(error) => BundleOutcome {
                status: Some(error_status(error)?),
                bundle: None,
            },
        };
        outcomes.push(outcome);
    }
    Ok(outcomes)
}

async fn put_bundle(
    guard: &RequestGuard,
    proposer: &Proposer,
    wire: &types::Bundle,
    change: &BundleChange,
) -> Result<Arc<Bundle>, ApiError> {
    let domain = parse_foreign_domain(guard, &wire.trust_domain)?;
    let wanted = Bundle::try_from(wire)?;
    let present = |state: &State| state.federated_bundle(&domain).cloned();
    let bundle = match (&change.input_mask, guard.consensus.read(present)) {
        (Some(mask), Some(present)) => merge(&present, wanted, mask),
        _ => wanted,
    };
    let wanted = PutFederation {
        trust_domain: domain.to_string(),
        endpoint: None,
        bundle: bundle.to_document(),
        condition: change.condition.into(),
        ..PutFederation::default()
    };
    save_federation(guard, proposer, wanted).await?;
    let stands = guard.consensus.read(present);
    // Missing only if it was deleted concurrently.
    stands.ok_or_else(|| bundle_not_found_error(&domain))
}

/// Returns `present` with the fields selected by `mask` taken from `wanted`.
fn merge(present: &Bundle, wanted: Bundle, mask: &types::BundleMask) -> Bundle {
    let mut merged = present.clone();
    if mask.x509_authorities {
        merged.x509 = wanted.x509;
        merged.post_quantum = wanted.post_quantum;
    }
    if mask.jwt_authorities {
        merged.jwt = wanted.jwt;
    }
    if mask.wit_authorities {
        merged.wit = wanted.wit;
    }
    if mask.refresh_hint {
        merged.refresh_hint = wanted.refresh_hint;
    }
    if mask.sequence_number {
        merged.sequence = wanted.sequence;
    }
    merged
}

/// Deletes a bundle. `mode` determines what happens to the entries that federate with its trust domain.
pub(super) async fn delete_bundle(
    guard: &RequestGuard,
    proposer: &Proposer,
    domain_name: &str,
    mode: Mode,
) -> Result<(), ApiError> {
    let domain = parse_foreign_domain(guard, domain_name)?;
    let has_bundle = |state: &State| state.federated_bundle(&domain).is_some();
    if !guard.consensus.read(has_bundle) {
        return Err(bundle_not_found_error(&domain));
    }
    let mut attempts = 0;
    loop {
        if mode != Mode::Restrict {
            release_entries(guard, proposer, &domain, mode).await?;
        }
        attempts += 1;
        match remove_federation(guard, proposer, &domain, true).await {
            Err(ApiError::Refused {
                kind: Refusal::Conflict,
                ..
            }) if mode != Mode::Restrict && attempts < ATTEMPTS => {}
            removed => return removed,
        }
    }
}

/// Deletes the entries that federate with a trust domain, or dissociates them from it.
async fn release_entries(
    guard: &RequestGuard,
    proposer: &Proposer,
    domain: &TrustDomain,
    mode: Mode,
) -> Result<(), ApiError> {
    loop {
        let entries: Vec<_> = guard.consensus.read(|state| {
            let entries = state.entries_federating_with(domain);
            entries.take(ENTRY_BATCH_MAX).cloned().collect()
        });
        if entries.is_empty() {
            return Ok(());
        }
        let body = if mode == Mode::Delete {
            let ids = entries.iter().map(|entry| entry.id.to_string());
            command::Body::DeleteEntries(DeleteEntries { ids: ids.collect() })
        } else {
            let updates = entries.into_iter().map(|mut entry| {
                entry.federates_with.remove(domain);
                update_entries::Update {
                    expected_revision: entry.revision,
                    entry: Some((&entry).into()),
                }
            });
            command::Body::UpdateEntries(UpdateEntries {
                updates: updates.collect(),
            })
        };
        let proposed = guard.propose(proposer.clone(), body, None).await?;
        let mut items = proposed.result.items.into_iter();
        let is_refused = |refusal| !matches!(refusal, Refusal::Unspecified | Refusal::Stale);
        if let Some(item) = items.find(|item| is_refused(item.refusal())) {
            return Err(ApiError::Refused {
                kind: item.refusal(),
                detail: item.detail,
            });
        }
    }
}
