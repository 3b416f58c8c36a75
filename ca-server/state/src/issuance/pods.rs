//! Selects the entry for a pod whose kubelet requests an SVID. The node does not need to run an agent.
//!
//! If the node has an agent, the same entries apply as for that agent. No SVIDs are issued to a node whose agent is
//! banned. `ca-server` obtains the pod and node selectors from Kubernetes.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::intent::PodSubject;
use mintmark_proto::mintmark::raft::v1::{Intent, Refusal};
use mintmark_proto::mintmark::state::v1::Authority;

use crate::State;
use crate::core::format::FORMAT_RELEASE_0_3;
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of node selectors per intent.
const NODE_SELECTORS_MAX: usize = 256;

/// How long an authority must be in the trust bundle before it starts signing. Kubernetes takes up to 90 seconds to
/// update the bundle files mounted in a pod.
const POD_BUNDLE_LEAD_TIME: Duration = Duration::from_secs(180);

/// A pod and its node, as reported by Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduledPod {
    /// The pod's selectors.
    pub selectors: Selectors,
    /// The ID of the node's agent, whether or not the agent exists.
    pub agent_id: SpiffeId,
    /// The node's selectors.
    pub node_selectors: Selectors,
}

impl State {
    /// Returns the entry for a pod's identity. If several entries match, returns the entry that an agent would list
    /// first.
    #[must_use]
    pub fn entry_for_pod(&self, pod: &ScheduledPod, now: Timestamp) -> Option<&RegistrationEntry> {
        let entries = self.entries_for_pod(pod, now);
        entries.min_by_key(|entry| (entry.created_at, &entry.id))
    }

    /// Iterates over all entries that a pod is eligible for, in no particular order.
    pub fn entries_for_pod<'a>(
        &'a self,
        pod: &ScheduledPod,
        now: Timestamp,
    ) -> impl Iterator<Item = &'a RegistrationEntry> {
        let with_first = move |first| {
            let entries = self.entries.with_selector(first);
            entries.filter(move |entry| entry.selectors.first() == Some(first))
        };
        let entries = pod.selectors.iter().flat_map(with_first);
        entries.filter(move |entry| {
            entry.is_live(now)
                && !entry.store_svid
                && entry.matches(&pod.selectors)
                && self.is_entry_of_pod_node(&pod.agent_id, &pod.node_selectors, entry, now)
                && self.assignments_allow(&pod.agent_id, entry)
        })
    }

    /// Returns true if an intent for a pod still matches its entry.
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

    /// Validates an intent for a pod, and returns its entry and the maximum TTL of its SVID.
    pub(super) fn check_pod_svid(
        &self,
        now: Timestamp,
        intent: &Intent,
        subject: &PodSubject,
    ) -> Decision<(&RegistrationEntry, Duration)> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let agent = self.parse_agent_id(&intent.requesting_agent)?;
        if subject.node_selectors.len() > NODE_SELECTORS_MAX {
            return Err(CommandRefusal::too_many_selectors(NODE_SELECTORS_MAX));
        }
        let selectors = subject.node_selectors.iter();
        let selectors = selectors.map(|text| text.parse::<Selector>());
        let selectors = selectors.collect::<Result<Selectors, _>>();
        let selectors = selectors.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let entry =
            self.entries
                .entry_at_revision(&subject.entry_id, subject.entry_revision, now)?;
        if !self.is_entry_of_pod_node(&agent, &selectors, entry, now) {
            let detail = format!("entry {} is not under the node of {agent}", entry.id);
            return Err(CommandRefusal::new(Refusal::NotAuthorized, detail));
        }
        self.kubernetes.check_assignments(&agent, entry)?;
        self.witnesses
            .check_witness_quorum_for_entry(now, &entry.id)?;
        let policy = self.require_ttl_policy()?;
        Ok((entry, policy.x509_svid_ttl_for(entry.x509_svid_ttl)))
    }

    /// Returns the earliest time at which `next_authority` can be activated, allowing time for pods' bundle files to be
    /// updated.
    #[must_use]
    pub fn earliest_activation_for_pods(
        &self,
        next_authority: &Authority,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let active = self.authorities.active(next_authority.kind())?;
        // If the active authority is new, pods may still have certificates from an earlier authority.
        let mut authorities = self.authorities(next_authority.kind());
        let has_pods = active.last_pod_svid_not_after_ms != 0
            || authorities.any(|one| now.unix_millis() < one.last_pod_svid_not_after_ms);
        if active.tainted || !has_pods {
            return None;
        }
        let published = match next_authority.published_at_ms {
            0 => now,
            at_ms => Timestamp::from_unix_millis(at_ms),
        };
        // A short-lived authority must not expire during the wait. A late successor gets half of the remaining time.
        let remaining = Timestamp::from_unix_millis(active.not_after_ms).since(published);
        let forced = self.forced_activation_time(active.kind())?;
        let latest = forced.max(published.saturating_add(remaining / 2));
        let for_files = published.saturating_add(POD_BUNDLE_LEAD_TIME).min(latest);
        let for_proxies = self.earliest_activation_for_proxies(next_authority, now);
        Some(for_files).max(for_proxies)
    }

    /// Returns the time by which all mesh proxies will trust `next`. Proxies receive roots only together with an SVID,
    /// so every SVID issued before `next` was published must expire first.
    #[must_use]
    pub fn earliest_activation_for_proxies(
        &self,
        next: &Authority,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let active = self.authorities.active(next.kind())?;
        let root = next.upstream_chain.last();
        if active.tainted || root.is_some() && root == active.upstream_chain.last() {
            return None;
        }
        let authorities = self.authorities(next.kind());
        let in_use = authorities.filter(|one| now.unix_millis() < one.last_pod_svid_not_after_ms);
        let ttls = in_use.map(|one| one.proxy_svid_ttl_seconds);
        let ttl = ttls.max().filter(|ttl| *ttl != 0)?;
        let published = match next.published_at_ms {
            0 => now,
            at_ms => Timestamp::from_unix_millis(at_ms),
        };
        let renewed = published.saturating_add(Duration::from_secs(ttl));
        Some(renewed.min(self.forced_activation_time(next.kind())?))
    }

    fn is_entry_of_pod_node(
        &self,
        agent: &SpiffeId,
        selectors: &Selectors,
        entry: &RegistrationEntry,
        now: Timestamp,
    ) -> bool {
        if self.banned_agent_of_node(agent, selectors).is_some() {
            return false;
        }
        let Some(attested) = self.nodes.get(agent) else {
            return self
                .entries
                .is_entry_under_node(agent, selectors, entry, Some(now));
        };
        // An attested agent has selectors that the API does not report for its node, such as its service account.
        let known = selectors.union(&attested.selectors).cloned().collect();
        self.entries
            .is_entry_under_node(agent, &known, entry, Some(now))
    }
}
