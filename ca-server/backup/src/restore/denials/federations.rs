//! Replays changes to federations, including a partner's changes to its own bundle.
//!
//! The log does not contain the new bundle, and the old bundle may include a revoked key, so only the authorities
//! listed in the most recent event are kept. Logs older than format 7 do not list any authorities.

use mintmark_identity::bundle::Bundle;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{PutFederation, RemoveFederation};
use sha2::{Digest as _, Sha256};

use super::{DenialReplayStep, LostDenial, Remedy};
use mintmark_state::{FederatedTrustDomain, State, with_authorities_among};

/// Removes a federation even if it is absent from the state, so that a configuration file cannot recreate it.
pub(super) fn ended_federation(subject: &str) -> Body {
    Body::RemoveFederation(RemoveFederation {
        trust_domain: subject.to_owned(),
        even_unknown: true,
        ..RemoveFederation::default()
    })
}

pub(super) fn changed_federation(denial: &LostDenial, state: &State) -> DenialReplayStep {
    let domain = TrustDomain::parse(&denial.subject).ok();
    let Some(old) = domain.and_then(|domain| state.federated_domain(&domain)) else {
        // Otherwise, a configuration file or resource would recreate the federation with its original endpoint and
        // bundle.
        return DenialReplayStep::withdraw(Some(ended_federation(&denial.subject)));
    };
    let (record, removal) = (old.record(), ended_federation(&denial.subject));
    let endpoint = record.endpoint.clone().unwrap_or_default();
    let mut new = denial.federation.iter();
    let new = new.find(|new| (&new.url, &new.endpoint_id) == (&endpoint.url, &endpoint.spiffe_id));
    let Some(new) = new else {
        return DenialReplayStep::withdraw(Some(removal));
    };
    // The event may record the revocation of the pin. Storing the bundle again removes the pin until the next fetch.
    let is_changed =
        old.pin().is_some() || new.bundle_sha256 != Sha256::digest(&record.bundle).as_slice();
    let Some(bundle) = old.stored_bundle().filter(|_| is_changed) else {
        return DenialReplayStep::NothingToReplay;
    };
    let mut kept = with_authorities_among(bundle, &new.authority_hashes);
    // Advance the sequence number, or the intervening bundles would be treated as newer.
    kept.sequence = kept.sequence.max(Some(new.sequence).filter(|n| *n != 0));
    if is_useless(old, &kept) {
        return DenialReplayStep::withdraw(Some(removal));
    }
    let narrowing = Body::PutFederation(PutFederation {
        trust_domain: denial.subject.clone(),
        bundle: kept.to_document(),
        managed_by: record.managed_by.clone(),
        ..PutFederation::default()
    });
    if (&kept.x509, &kept.jwt, &kept.wit) == (&bundle.x509, &bundle.jwt, &bundle.wit)
        && kept.post_quantum == bundle.post_quantum
    {
        return DenialReplayStep::Command(narrowing);
    }
    DenialReplayStep::NeedsOperator(vec![
        (Remedy::Narrowed, narrowing),
        (Remedy::Withdrawn, removal),
    ])
}

/// Returns true if the remaining authorities cannot authenticate the endpoint, or there is neither an endpoint nor an
/// authority.
fn is_useless(federation: &FederatedTrustDomain, kept: &Bundle) -> bool {
    let has_no_root = kept.all_x509_authorities().next().is_none();
    match federation.endpoint() {
        None => has_no_root && kept.jwt.is_empty() && kept.wit.is_empty(),
        Some(_) => has_no_root && federation.is_self_authenticating(),
    }
}
