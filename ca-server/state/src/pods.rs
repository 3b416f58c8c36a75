//! SVIDs for pods whose kubelet asks, on nodes that may have no agent.
//!
//! Responsible for: which entry gives such a pod its identity.
//! Always holds: the same entries count as for the agent of the node, if there is one; a node whose agent is banned gets
//! nothing.
//! Not here: what is true of a pod and of its node (`ca-server` asks Kubernetes).

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::intent::PodSubject;
use mintmark_proto::mintmark::raft::v1::{Intent, Refusal};
use mintmark_proto::mintmark::state::v1::Authority;

use super::State;
use super::format::FORMAT_WITHDRAWALS;
use super::refusals::{CommandRefusal, Decision};

/// Selectors of a node that one intent may have.
const NODE_SELECTORS_MAX: usize = 256;

/// So long before an authority signs, it is in the trust bundle: Kubernetes takes up to a minute and a half to write a new
/// one into the files of pods.
const POD_BUNDLE_LEAD_TIME: Duration = Duration::from_secs(180);

/// What Kubernetes says about a pod and the node that it runs on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduledPod {
    /// What is true of the pod.
    pub selectors: Selectors,
    /// The ID that the node's agent has, or would have.
    pub agent_id: SpiffeId,
    /// What is true of the node.
    pub node_selectors: Selectors,
}

impl State {
    /// The entry that gives a pod its identity: of several, the one that an agent would name first.
    #[must_use]
    pub fn entry_for_pod(&self, pod: &ScheduledPod, now: Timestamp) -> Option<&RegistrationEntry> {
        let with_first = |first| {
            let entries = self.entries.with_selector(first);
            entries.filter(move |entry| entry.selectors.first() == Some(first))
        };
        let entries = pod.selectors.iter().flat_map(with_first);
        let entries = entries.filter(|entry| {
            entry.is_live(now)
                && !entry.store_svid
                && entry.matches(&pod.selectors)
                && self.is_entry_of_pod_node(&pod.agent_id, &pod.node_selectors, entry, now)
        });
        entries.min_by_key(|entry| (entry.created_at, &entry.id))
    }

    /// Whether an intent for a pod still gives what its entry says.
    #[must_use]
    pub fn is_pod_intent_current(
        &self,
        intent: &Intent,
        subject: &PodSubject,
        now: Timestamp,
    ) -> bool {
        let checked = self.check_pod_svid(now, intent, subject);
        checked.is_ok_and(|(entry, _)| entry.spiffe_id.as_str() == intent.spiffe_id)
    }

    /// The entry behind an intent for a pod, and how long its SVID may live.
    pub(super) fn check_pod_svid(
        &self,
        now: Timestamp,
        intent: &Intent,
        subject: &PodSubject,
    ) -> Decision<(&RegistrationEntry, Duration)> {
        self.check_format(FORMAT_WITHDRAWALS)?;
        let agent = self.parse_agent_id(&intent.requesting_agent)?;
        if subject.node_selectors.len() > NODE_SELECTORS_MAX {
            return Err(CommandRefusal::too_many_selectors(NODE_SELECTORS_MAX));
        }
        let selectors = subject.node_selectors.iter();
        let selectors = selectors.map(|text| text.parse::<Selector>());
        let selectors = selectors.collect::<Result<Selectors, _>>();
        let selectors = selectors.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let entry = self.entry_at_revision(&subject.entry_id, subject.entry_revision, now)?;
        if !self.is_entry_of_pod_node(&agent, &selectors, entry, now) {
            let detail = format!("entry {} is not under the node of {agent}", entry.id);
            return Err(CommandRefusal::new(Refusal::NotAuthorized, detail));
        }
        self.check_quorum_for_entry(now, &entry.id)?;
        let policy = self.require_ttl_policy()?;
        Ok((entry, policy.x509_svid_ttl_for(entry.x509_svid_ttl)))
    }

    /// From when on `next_authority` may sign in the place of the active authority, as far as the files of pods are concerned.
    pub(super) fn earliest_activation_for_pods(
        &self,
        next_authority: &Authority,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let active = self.authorities.active(next_authority.kind())?;
        // Pods may still have certificates of an earlier authority, if the active one has not signed for long.
        let mut authorities = self.authorities(next_authority.kind());
        let has_pods = active.last_pod_svid_not_after_ms != 0
            || authorities.any(|one| now.unix_millis() < one.last_pod_svid_not_after_ms);
        if active.tainted || !has_pods {
            return None;
        }
        let published = Timestamp::from_unix_millis(next_authority.published_at_ms);
        Some(published.saturating_add(POD_BUNDLE_LEAD_TIME))
    }

    fn is_entry_of_pod_node(
        &self,
        agent: &SpiffeId,
        selectors: &Selectors,
        entry: &RegistrationEntry,
        now: Timestamp,
    ) -> bool {
        let Some(attested) = self.nodes.get(agent) else {
            return self.is_entry_under_node(agent, selectors, entry, Some(now));
        };
        // An agent has attested more than the API says about its node, such as its own service account.
        let known = selectors.union(&attested.selectors).cloned().collect();
        !attested.record.banned && self.is_entry_under_node(agent, &known, entry, Some(now))
    }
}
