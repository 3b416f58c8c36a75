//! Parses and validates a server's update.
//!
//! An unparsable entry or federated bundle is treated as removed, since its previous version may have been withdrawn.
//! If our own bundle cannot be parsed, the whole update is rejected.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mintmark_identity::{
    cluster_trust::ClusterAuthorities,
    entry::{EntryId, RegistrationEntry},
    trust_domain::TrustDomain,
};
use mintmark_proto::mintmark::{agent::v1 as pb, state::v1::PqMode};

use crate::{
    cache::renewal_urgency::TaintSchedule,
    cache::state::{BundleChange, NodeAliases, ServerPosition, ServerUpdate, TrustDomainDefaults},
    code,
};

#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    #[error("the update has no position")]
    NoPosition,
    #[error("the bundle of the agent's own trust domain is malformed")]
    OwnBundle(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Upper limit on the renewal window of a tainted authority's SVIDs.
const TAINT_SPREAD_MAX: Duration = Duration::from_secs(24 * 3600);

fn taint_schedules(wire: Vec<pb::TaintSpread>) -> BTreeMap<String, TaintSchedule> {
    wire.into_iter()
        .map(|one| {
            let schedule = TaintSchedule {
                spread: Duration::from_secs(one.seconds).min(TAINT_SPREAD_MAX),
                background_delay: one
                    .background_delay_ms
                    .map(|ms| Duration::from_millis(ms.into())),
                is_routine: one.routine,
            };
            (one.authority_id, schedule)
        })
        .collect()
}

/// Parses an update.
///
/// # Errors
/// Fails if the update has no position, or our own bundle is malformed.
pub fn parse_update(
    wire: pb::Update,
    own_trust_domain: &TrustDomain,
) -> Result<ServerUpdate, ConvertError> {
    let position = wire.position.ok_or(ConvertError::NoPosition)?;
    let mut update = ServerUpdate {
        position: ServerPosition {
            epoch: position.epoch,
            index: position.index,
        },
        history_fingerprint: wire.history_fingerprint,
        complete: wire.complete,
        tainted_authorities: wire.tainted_authorities.into_iter().collect(),
        server_parks_requests: wire.parks_requests,
        taint_schedules: taint_schedules(wire.taint_spreads),
        statement_spread: Duration::from_millis(wire.statement_spread_ms.into()),
        defaults: wire.defaults.map(defaults),
        node: wire.node.map(|node| NodeAliases {
            names: node.names,
            conflicting_agents: node.namesakes,
        }),
        privileged_ids: wire.privileged_ids.map(|list| {
            let ids = list.spiffe_ids.iter();
            ids.filter_map(|id| id.parse().ok()).collect()
        }),
        ..ServerUpdate::default()
    };
    if wire.marks_shared_entries || !wire.shared_entry_ids.is_empty() {
        let ids = wire.shared_entry_ids.into_iter();
        update.shared_entries = Some(ids.filter_map(|id| EntryId::parse(id).ok()).collect());
    }
    for id in wire.removed_entry_ids {
        if let Ok(id) = EntryId::parse(id) {
            update.removed_entries.push(id);
        }
    }
    for wire in wire.entries {
        match entry(&wire, own_trust_domain) {
            Ok(entry) => update.entries.push(entry),
            Err(error) => {
                tracing::error!(
                    entry_id = wire.id, error, code = %code::SERVER_MISBEHAVED,
                    "skipping an entry that cannot be parsed"
                );
                update
                    .removed_entries
                    .extend(EntryId::parse(wire.id.as_str()));
            }
        }
    }
    for name in &wire.removed_bundles {
        update
            .removed_bundles
            .extend(TrustDomain::from_id_or_name(name));
    }
    for wire in wire.bundles {
        bundle(&wire, own_trust_domain, &mut update)?;
    }
    Ok(update)
}

fn entry(
    wire: &mintmark_proto::mintmark::state::v1::Entry,
    own: &TrustDomain,
) -> Result<RegistrationEntry, String> {
    let entry = RegistrationEntry::try_from(wire).map_err(|error| error.full_message())?;
    entry.validate(own).map_err(|error| error.to_string())?;
    Ok(entry)
}

fn bundle(
    wire: &pb::Bundle,
    own: &TrustDomain,
    update: &mut ServerUpdate,
) -> Result<(), ConvertError> {
    let Ok(domain) = TrustDomain::from_id_or_name(&wire.trust_domain) else {
        tracing::error!(
            trust_domain = wire.trust_domain,
            "a bundle has an invalid trust domain name"
        );
        return Ok(());
    };
    match ClusterAuthorities::from_document(&domain, &wire.document) {
        Ok((trust, skipped)) => {
            for key in skipped {
                tracing::warn!(trust_domain = %domain, ?key, "cannot parse a key in a bundle");
            }
            update.bundles.push(BundleChange {
                bundle: Arc::clone(trust.bundle()),
                sequence: wire.sequence,
            });
            if domain == *own {
                update.cluster_authorities = Some(Arc::new(trust));
            }
        }
        Err(error) if domain == *own => return Err(ConvertError::OwnBundle(Box::new(error))),
        Err(error) => {
            tracing::error!(trust_domain = %domain, %error, "cannot parse a federated bundle");
            update.removed_bundles.push(domain);
        }
    }
    Ok(())
}

fn defaults(wire: pb::Defaults) -> TrustDomainDefaults {
    let ttl = |seconds: u64| (seconds != 0).then(|| Duration::from_secs(seconds));
    TrustDomainDefaults {
        x509_svid_ttl: ttl(wire.x509_svid_ttl_seconds),
        jwt_svid_ttl: ttl(wire.jwt_svid_ttl_seconds),
        uses_hybrid_signatures: wire.pq() == PqMode::Hybrid,
        servers: wire.servers,
        trust_domain_key_pin: wire.trust_domain_key_pin,
        jwt_issuer: wire.jwt_issuer,
    }
}

#[cfg(test)]
mod tests;
