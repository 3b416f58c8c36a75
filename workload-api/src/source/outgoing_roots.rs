//! The roots that may be about to be revoked.
//!
//! The Workload API does not announce a revocation, but agents move their SVIDs to another root before it. A root is
//! outgoing for a limited time, because a move can also be routine. This only affects when connections are replaced,
//! never whom they trust.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mintmark_identity::bundle::BundleCertificate;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::rotation::renewal_time;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::Certificate;
use mintmark_identity::svid::x509::verify::VerifiedX509Svid;
use mintmark_identity::validity::Validity;

use super::x509::X509Context;

/// How long a large fleet may take to replace the SVIDs of a tainted authority.
const FORCED_MOVE_PERIOD: Duration = Duration::from_mins(10);
/// A renewal that was due anyway rarely belongs to a forced rotation.
const ROUTINE_MOVE_PERIOD: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(crate) struct OutgoingRoots(Mutex<History>);

#[derive(Debug, Default)]
struct History {
    /// The SVIDs of the last update, by identity and root ID.
    svids: BTreeMap<(SpiffeId, String), Validity>,
    /// By root ID.
    departures: BTreeMap<String, Departure>,
}

#[derive(Debug)]
struct Departure {
    at: Timestamp,
    until: Timestamp,
}

impl OutgoingRoots {
    pub(super) fn record(&self, update: &X509Context, now: Timestamp) {
        let mut history = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if history.svids.is_empty() {
            history.record_start(update, now);
        }
        let current = update.anchored_identities().map(|(identity, root)| {
            let key = (identity.svid.spiffe_id().clone(), root.clone());
            (key, identity.svid.validity())
        });
        for (key, validity) in std::mem::replace(&mut history.svids, current.collect()) {
            if history.svids.contains_key(&key) {
                continue;
            }
            let period = if now < renewal_time(validity, 0) {
                FORCED_MOVE_PERIOD
            } else {
                ROUTINE_MOVE_PERIOD
            };
            let (_, root) = key;
            history.depart(root, now, now.saturating_add(period));
        }
        history.departures.retain(|_, left| now < left.until);
    }

    /// Returns true if the peer's agent is probably about to replace this SVID.
    pub(crate) fn awaits_renewal(&self, peer: &VerifiedX509Svid, now: Timestamp) -> bool {
        let history = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // A root that still signs is not tainted. With SPIRE, it belongs to another server.
        history
            .departures
            .get(&peer.anchor_id)
            .is_some_and(|left| now < left.until && peer.validity.not_before <= left.at)
    }
}

impl History {
    fn depart(&mut self, root: String, at: Timestamp, until: Timestamp) {
        let departure = self
            .departures
            .entry(root)
            .or_insert(Departure { at, until });
        departure.at = at;
        departure.until = departure.until.max(until);
    }

    /// A process that starts during a forced rotation sees no move, but its root has only just been created.
    fn record_start(&mut self, update: &X509Context, now: Timestamp) {
        for (identity, own_id) in update.anchored_identities() {
            let domain = identity.svid.spiffe_id().trust_domain();
            let bundle = update.bundles().as_set().get(domain);
            let roots = bundle
                .into_iter()
                .flat_map(|one| one.all_x509_authorities());
            let own = roots.clone().find(|root| root.id() == own_id);
            let Some(created) = own.and_then(creation_time) else {
                continue;
            };
            let until = created.saturating_add(FORCED_MOVE_PERIOD);
            for older in roots.filter(|root| now < until && creation_time(root) < Some(created)) {
                self.depart(older.id().to_owned(), now, until);
            }
        }
    }
}

fn creation_time(root: &BundleCertificate) -> Option<Timestamp> {
    let certificate = Certificate::parse(&root.certificate).ok()?;
    Some(certificate.content.validity.not_before)
}
