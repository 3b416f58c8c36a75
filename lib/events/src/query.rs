//! Audit log queries.
//!
//! A leaf must match every field that is set. An indexed search and a full scan give the same results, because both use
//! [`LeafQuery::matches`].

use std::ops::Range;

use mintmark_proto::mintmark::audit::v1::{Leaf, SearchRequest};
use mintmark_records::erased::LOST_LEAF_ACTION;
use mintmark_records::leaf::DECISION_DENIED;

use crate::action::matches_action_pattern;

/// The actions that issue an SVID.
pub const ISSUE_ACTIONS: [&str; 3] = ["x509.issue", "jwt.issue", "wit.issue"];
/// The TTL that is assumed for an SVID whose event is unavailable. Very few SVIDs have a longer one.
pub const LONGEST_EXPECTED_TTL_MS: i64 = 30 * 86_400_000;

/// A filter on audit events.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LeafQuery(SearchRequest);

impl From<SearchRequest> for LeafQuery {
    fn from(mut request: SearchRequest) -> Self {
        request.serial = trim_serial(&request.serial).to_vec();
        Self(request)
    }
}

impl LeafQuery {
    /// Returns true if the leaf matches.
    #[must_use]
    pub fn matches(&self, leaf: &Leaf) -> bool {
        let request = &self.0;
        let issuance = leaf.issuance.as_ref();
        let entry = leaf.entry.as_ref();
        let names = |id: &String| leaf.subject == *id || leaf.actor == *id;
        let is_set = |text: &String| !text.is_empty();
        let all = |text: &String, fits: &dyn Fn(&String) -> bool| !is_set(text) || fits(text);
        all(&request.spiffe_id, &|id| {
            names(id)
                || entry.is_some_and(|entry| entry.spiffe_id == *id)
                || issuance.is_some_and(|one| one.on_behalf_of == *id)
        }) && all(&request.agent, &|id| {
            names(id) || issuance.is_some_and(|one| one.agent == *id)
        }) && all(&request.entry_id, &|id| {
            leaf.subject == *id
                || issuance.is_some_and(|one| one.entry_id == *id)
                || entry.is_some_and(|entry| entry.entry_id == *id)
        }) && all(&request.actor, &|actor| leaf.actor == *actor)
            && (request.actions.is_empty()
                || request
                    .actions
                    .iter()
                    .any(|pattern| matches_action_pattern(pattern, &leaf.action)))
            && (!request.denied || leaf.decision == DECISION_DENIED)
            && (request.serial.is_empty()
                || issuance.is_some_and(|one| trim_serial(&one.serial) == request.serial))
            && leaf.time_ms >= self.since_ms()
            && leaf.time_ms < self.until_ms()
            && (request.before_index == 0 || leaf.index < request.before_index)
            && self.is_held(leaf)
    }

    /// Returns the filters that still apply to an erased leaf, or `None` if all of them do.
    #[must_use]
    pub fn for_erased_leaves(&self) -> Option<Self> {
        let request = &self.0;
        let is_about_svids = !request.serial.is_empty() || request.held_at_ms != 0;
        let names = [
            &request.spiffe_id,
            &request.agent,
            &request.entry_id,
            &request.actor,
        ];
        if !is_about_svids && names.iter().all(|name| name.is_empty()) {
            return None;
        }
        let mut actions = request.actions.clone();
        if is_about_svids && actions.is_empty() {
            actions = ISSUE_ACTIONS.map(str::to_owned).to_vec();
        }
        Some(Self(SearchRequest {
            actions,
            denied: request.denied,
            since_ms: request.since_ms,
            until_ms: self.until_ms(),
            ..SearchRequest::default()
        }))
    }

    /// Returns true if the leaf is the placeholder of an event that may have matched.
    #[must_use]
    pub fn may_have_matched(&self, leaf: &Leaf) -> bool {
        let matches_rest = || {
            self.for_erased_leaves()
                .is_some_and(|rest| rest.matches(leaf))
        };
        !leaf.erased_sha256.is_empty() && (leaf.action == LOST_LEAF_ACTION || matches_rest())
    }

    /// Returns the period in which a gap can hide a match, given the longest TTL that is known to have been issued.
    #[must_use]
    pub fn period_of_gaps(&self, ttl_max_ms: i64) -> Range<i64> {
        let ttl_ms = ttl_max_ms.max(LONGEST_EXPECTED_TTL_MS);
        let issued = self
            .svid_valid_at()
            .map_or(i64::MIN, |at| at.saturating_sub(ttl_ms));
        self.since_ms().max(issued)..self.until_ms()
    }

    /// Returns true if the leaf's SVID had not expired at the queried time, or if the query specifies no time.
    fn is_held(&self, leaf: &Leaf) -> bool {
        let Some(at) = self.svid_valid_at() else {
            return true;
        };
        let ends = leaf.issuance.as_ref().map(|one| one.not_after_ms);
        leaf.decision != DECISION_DENIED && ends.is_some_and(|end| at < end)
    }

    /// Returns the time at which matching SVIDs must be valid.
    #[must_use]
    pub fn svid_valid_at(&self) -> Option<i64> {
        Some(self.0.held_at_ms).filter(|at| *at != 0)
    }

    /// Returns the inclusive lower time bound in milliseconds.
    #[must_use]
    pub fn since_ms(&self) -> i64 {
        match self.0.since_ms {
            0 => i64::MIN,
            since => since,
        }
    }

    /// Returns the exclusive upper time bound, which also excludes SVIDs issued after `svid_valid_at`.
    #[must_use]
    pub fn until_ms(&self) -> i64 {
        let until = match self.0.until_ms {
            0 => i64::MAX,
            until => until,
        };
        self.svid_valid_at()
            .map_or(until, |at| until.min(at.saturating_add(1)))
    }

    /// Returns the request, with its serial number trimmed.
    #[must_use]
    pub fn request(&self) -> &SearchRequest {
        &self.0
    }
}

/// Strips the leading zeros from a serial number, for comparison.
#[must_use]
pub fn trim_serial(bytes: &[u8]) -> &[u8] {
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    bytes.get(zeros..).unwrap_or_default()
}
