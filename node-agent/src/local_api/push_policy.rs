//! Decides when an open stream gets its next message.
//!
//! A client treats a missing SVID as withdrawn, and uses the first SVID by default. A message is therefore held back
//! while an SVID that the client had is being replaced. Nothing delays a withdrawal for long.

use std::{sync::Arc, time::Duration};

use mintmark_identity::{bundle::Bundle, entry::FixedClaims, spiffe_id::SpiffeId};

use crate::cache::state::{AgentState, WorkloadIdentity};

/// How long a withdrawal waits for missing SVIDs, before it is sent without them. It has one second to reach the
/// workload, which includes attesting the workload again.
const WITHDRAWAL_HOLD_MAX: Duration = Duration::from_millis(500);
/// How long a renewed SVID waits for missing ones. Without a limit, one failing entry would let the others expire.
const RENEWAL_HOLD_MAX: Duration = Duration::from_secs(30);
/// The longest splay for a withdrawal.
const WITHDRAWAL_SPLAY_MAX: Duration = Duration::from_millis(100);

/// The SVIDs and bundles that a message was built from.
#[derive(Debug)]
pub(super) struct MessageContents {
    /// SPIFFE IDs and serial numbers.
    pub(super) svids: Vec<(SpiffeId, String)>,
    bundles: Vec<Arc<Bundle>>,
    is_post_quantum_only: bool,
    /// Empty unless the stream announces outdated tokens.
    pub(super) token_inputs: TokenInputs,
}

/// The state that decides whether a caller's JWT-SVIDs are still current.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TokenInputs {
    /// SPIFFE IDs, hints and claims.
    identities: Vec<(SpiffeId, String, FixedClaims)>,
    tainted_keys: Vec<String>,
}

impl TokenInputs {
    pub(super) fn new(state: &AgentState, identities: &[WorkloadIdentity]) -> Self {
        let entries = identities.iter().map(|one| &one.entry.entry);
        let keys = state.trust_bundle().into_iter().flat_map(|own| &own.jwt);
        let tainted = keys.filter(|key| state.is_jwt_authority_withdrawn(key.kid()));
        Self {
            identities: entries
                .map(|entry| {
                    (
                        entry.spiffe_id.clone(),
                        entry.hint.clone(),
                        entry.jwt_claims.clone(),
                    )
                })
                .collect(),
            tainted_keys: tainted.map(|key| key.kid().to_owned()).collect(),
        }
    }
}

impl MessageContents {
    pub(super) fn new(state: &AgentState, identities: &[WorkloadIdentity]) -> Self {
        let svids = identities.iter().filter_map(|one| one.svid.as_ref());
        let svids = svids.map(|svid| (svid.issued_for.spiffe_id.clone(), svid.serial.clone()));
        let federated = state.federated_bundles(identities).into_values();
        Self {
            svids: svids.collect(),
            bundles: federated.chain(state.trust_bundle().cloned()).collect(),
            is_post_quantum_only: identities.iter().any(|one| one.is_post_quantum_only),
            token_inputs: TokenInputs::default(),
        }
    }

    /// Returns true if this message has an SVID that the caller is no longer entitled to.
    pub(super) fn has_withdrawn_svid(&self, identities: &[WorkloadIdentity]) -> bool {
        let is_entitled = |id: &SpiffeId| identities.iter().any(|one| one.has_id(id));
        !self.svids.iter().all(|(id, _)| is_entitled(id))
    }

    fn has_authority_missing_from(&self, next: &Self) -> bool {
        if next.is_post_quantum_only && !self.is_post_quantum_only {
            return true;
        }
        !self.bundles.iter().all(|before| {
            next.bundles.iter().any(|after| {
                after.trust_domain == before.trust_domain
                    && before
                        .all_x509_authorities()
                        .all(|one| after.all_x509_authorities().any(|kept| kept == one))
                    && before.jwt.iter().all(|one| after.jwt.contains(one))
            })
        })
    }

    /// Returns how long to delay the message that follows this one, or `None` to wait for the `pending` SVIDs.
    pub(super) fn delay_before(
        &self,
        next: &Self,
        identities: &[WorkloadIdentity],
        pending: &[&WorkloadIdentity],
        splay: Duration,
    ) -> Option<Duration> {
        let withdraws = self.has_withdrawn_svid(identities)
            || self.has_authority_missing_from(next)
            || self.token_inputs.identities != next.token_inputs.identities;
        let is_incomplete = pending
            .iter()
            .any(|one| next.svids.is_empty() || self.svids.iter().any(|(id, _)| one.has_id(id)));
        let renews = next.svids.iter().any(|svid| !self.svids.contains(svid));
        match (is_incomplete, withdraws) {
            (true, true) => Some(WITHDRAWAL_HOLD_MAX),
            (true, false) => renews.then_some(RENEWAL_HOLD_MAX),
            (false, _) if self.svids != next.svids => Some(Duration::ZERO),
            (false, true) => Some(splay.min(WITHDRAWAL_SPLAY_MAX)),
            (false, false) => Some(splay),
        }
    }
}
