//! The part of an update that is the same for all agents. It is built once per change and shared by all streams.

use std::sync::Arc;

use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_proto::convert::bundle::post_quantum_root;
use mintmark_proto::mintmark::agent::v1 as wire;
use mintmark_proto::mintmark::state::v1::{KeyRevocation, PqMode};
use mintmark_queries::affected_agents::Urgency;
use mintmark_queries::privileged_ids::{PrivilegedIds, may_outdate_privileged_ids, privileged_ids};
use mintmark_queries::renewal_pace::{
    announced_spread, background_delay, is_manual_taint, is_routine_taint,
};
use mintmark_state::{State, StatePosition};
use parking_lot::Mutex;

/// The trust bundle, the tainted authorities and the defaults at one position.
#[derive(Debug)]
pub struct SharedUpdate {
    /// The source of `bundle`. It is compared by pointer, because the state replaces it on every change.
    trust: Option<Arc<ClusterAuthorities>>,
    pub(super) bundle: Option<Arc<wire::Bundle>>,
    pub(super) tainted: Vec<String>,
    pub(super) taint_spreads: Vec<wire::TaintSpread>,
    pub(super) defaults: Option<wire::Defaults>,
    /// Gains an item only when the pin in `defaults` changes.
    pub(super) key_revocations: Vec<KeyRevocation>,
    /// Each agent receives only the IDs that apply to it. The value is replaced only when its content changes, so it is
    /// compared by pointer.
    pub(super) privileged_ids: Arc<PrivilegedIds>,
}

impl SharedUpdate {
    fn new(state: &State, previous: Option<&Self>, privileged_ids: Arc<PrivilegedIds>) -> Self {
        let trust = state.cluster_authorities();
        let bundle = match previous.filter(|previous| previous.has_trust(trust.as_ref())) {
            Some(previous) => previous.bundle.clone(),
            None => bundle(state).map(Arc::new),
        };
        // Agents match taints against the key ID of an SVID's issuer, and an ML-DSA root has its own.
        let mut tainted = Vec::new();
        for one in state.all_authorities().filter(|one| one.tainted) {
            tainted.push((one.id.clone(), one));
            tainted.extend(post_quantum_root(one).map(|root| (root.id().to_owned(), one)));
        }
        let spreads = tainted.iter().map(|(id, one)| {
            // The spread of a manual taint follows the number of SVIDs, and each change would wake every stream.
            let mut known = previous.iter().flat_map(|previous| &previous.taint_spreads);
            let known = known
                .find(|known| known.authority_id == *id && is_manual_taint(one))
                .cloned();
            known.unwrap_or_else(|| wire::TaintSpread {
                authority_id: id.clone(),
                seconds: announced_spread(state, one).as_secs(),
                background_delay_ms: background_delay(state, one).as_millis().try_into().ok(),
                routine: is_routine_taint(state, one),
            })
        });
        Self {
            trust,
            bundle,
            taint_spreads: spreads.collect(),
            tainted: tainted.into_iter().map(|(id, _)| id).collect(),
            defaults: defaults(state),
            key_revocations: state.key_revocations().cloned().collect(),
            privileged_ids,
        }
    }

    /// Returns how urgently to wake streams that last saw `previous`, or `None` if nothing changed.
    pub(super) fn urgency_since(&self, previous: &Self) -> Option<Urgency> {
        // Any change of trust may be a revocation.
        if !self.has_trust(previous.trust.as_ref()) || !self.has_taints_of(previous) {
            return Some(Urgency::BroadcastDenial);
        }
        (self.defaults != previous.defaults).then_some(Urgency::Broadcast)
    }

    pub(super) fn has_taints_of(&self, other: &Self) -> bool {
        self.tainted == other.tainted && self.taint_spreads == other.taint_spreads
    }

    pub(super) fn bundle_sequence(&self) -> Option<u64> {
        self.bundle.as_ref().map(|bundle| bundle.sequence)
    }

    fn has_trust(&self, trust: Option<&Arc<ClusterAuthorities>>) -> bool {
        self.trust.as_ref().map(Arc::as_ptr) == trust.map(Arc::as_ptr)
    }
}

/// Holds the latest [`SharedUpdate`].
#[derive(Debug, Default)]
pub struct SharedUpdateCache(Mutex<Option<(StatePosition, Arc<SharedUpdate>)>>);

impl SharedUpdateCache {
    /// Returns the shared update of this state.
    pub fn get(&self, state: &State) -> Arc<SharedUpdate> {
        let mut cached = self.0.lock();
        let position = state.position();
        let shared = match cached.take() {
            Some((at, shared)) if at == position => shared,
            Some((at, previous)) => {
                let known = &previous.privileged_ids;
                let rebuilt =
                    may_outdate_privileged_ids(state, known, at).then(|| privileged_ids(state));
                let changed = rebuilt.filter(|rebuilt| *rebuilt != **known);
                let is_changed = changed.is_some();
                let privileged_ids = changed.map_or_else(|| Arc::clone(known), Arc::new);
                let next = SharedUpdate::new(state, Some(&previous), privileged_ids);
                if is_changed || next.urgency_since(&previous).is_some() {
                    Arc::new(next)
                } else {
                    previous
                }
            }
            None => Arc::new(SharedUpdate::new(state, None, privileged_ids(state).into())),
        };
        *cached = Some((position, Arc::clone(&shared)));
        shared
    }
}

fn bundle(state: &State) -> Option<wire::Bundle> {
    Some(wire::Bundle {
        trust_domain: state.trust_domain()?.to_string(),
        document: state.bundle_document()?,
        sequence: state.bundle_sequence(),
    })
}

fn defaults(state: &State) -> Option<wire::Defaults> {
    let settings = state.settings()?;
    let addresses = state.servers().map(|server| server.api_address.clone());
    Some(wire::Defaults {
        x509_svid_ttl_seconds: settings.x509_svid_ttl_seconds,
        jwt_svid_ttl_seconds: settings.jwt_svid_ttl_seconds,
        // Agents of release 0.4 would read `full` as `off`. Newer agents learn about it from the bundle.
        pq: settings.pq().min(PqMode::Hybrid).into(),
        servers: addresses.filter(|address| !address.is_empty()).collect(),
        trust_domain_key_pin: state
            .trust_domain_key()
            .map(|key| key.spki_sha256.clone())
            .unwrap_or_default(),
        jwt_issuer: Some(settings.jwt_issuer.clone()),
    })
}
