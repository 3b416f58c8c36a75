//! Lists in the audit log every party that a rotation did not wait for.
//!
//! One event has room for only a few names, so the list spans several `replacement.continue` events, whose subject is
//! the outgoing authority. Clients of earlier releases already know that action. The deadlines themselves are in
//! `mintmark_queries::rotation_deadlines`.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind};

use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::format::FORMAT_ROTATION_DEADLINES;

/// The number of list items that an audit event keeps when it is shortened.
const NAMES_PER_EVENT: usize = 4;

impl State {
    /// Returns true if this authority may be superseded at a deadline, without being tainted first.
    #[must_use]
    pub fn may_skip_parties(&self, outgoing: &Authority) -> bool {
        self.format_version() >= FORMAT_ROTATION_DEADLINES
            && (self.should_replace_authority(outgoing) || self.is_authority_compromised(outgoing))
    }

    /// Returns the parties that may not know the successor of this authority.
    pub(super) fn skipped_at_activation(
        &self,
        outgoing: &Authority,
        missing: &[String],
        now: Timestamp,
    ) -> Vec<String> {
        if !self.may_skip_parties(outgoing) {
            return Vec::new();
        }
        let mut skipped = missing.to_vec();
        if self.is_authority_compromised(outgoing) {
            let pollers = self.bundle_pollers(now);
            skipped.extend(pollers.map(|poller| format!("partner/{}", poller.address)));
        }
        skipped
    }

    /// Returns the parties that may still hold X.509-SVIDs from this authority.
    pub(super) fn skipped_at_revocation(
        &self,
        outgoing: &Authority,
        now: Timestamp,
    ) -> Vec<String> {
        if !self.may_skip_parties(outgoing) || outgoing.kind() != AuthorityKind::X509 {
            return Vec::new();
        }
        let agents = self.agents_with_svids_signed_by(outgoing, now);
        let has_pods = now.unix_millis() < outgoing.last_pod_svid_not_after_ms;
        let pods = has_pods.then(|| "pods".to_owned());
        agents
            .map(|node| node.agent_id.clone())
            .chain(pods)
            .collect()
    }

    pub(super) fn record_skipped(
        &mut self,
        context: &mut ApplyContext<'_>,
        outgoing_id: &str,
        step: &str,
        skipped: &[String],
    ) {
        for names in skipped.chunks(NAMES_PER_EVENT) {
            let leaf = Leaf {
                reason: format!("skipped at {step}"),
                missing: names.to_vec(),
                ..leaf_with_subject(context, "replacement.continue", outgoing_id.to_owned())
            };
            self.append_leaf(context, leaf);
        }
    }
}
