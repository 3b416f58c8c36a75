//! Audit log queries.
//!
//! A leaf must match every field that is set. An indexed search and a full scan give the same results, because both use
//! [`LeafQuery::matches`].

use mintmark_proto::mintmark::audit::v1::{Leaf, SearchRequest};
use mintmark_state::DECISION_DENIED;

use super::terms::{SearchTerm, action_family_term, trim_serial};
use crate::sink::view::matches_action_pattern;

/// A filter on audit events.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LeafQuery(SearchRequest);

impl From<SearchRequest> for LeafQuery {
    fn from(mut asked: SearchRequest) -> Self {
        asked.serial = trim_serial(&asked.serial).to_vec();
        Self(asked)
    }
}

impl LeafQuery {
    /// Returns true if the leaf matches.
    #[must_use]
    pub fn matches(&self, leaf: &Leaf) -> bool {
        let asked = &self.0;
        let issuance = leaf.issuance.as_ref();
        let entry = leaf.entry.as_ref();
        let names = |id: &String| leaf.subject == *id || leaf.actor == *id;
        let is_asked = |text: &String| !text.is_empty();
        let all = |text: &String, fits: &dyn Fn(&String) -> bool| !is_asked(text) || fits(text);
        all(&asked.spiffe_id, &|id| {
            names(id)
                || entry.is_some_and(|entry| entry.spiffe_id == *id)
                || issuance.is_some_and(|one| one.on_behalf_of == *id)
        }) && all(&asked.agent, &|id| {
            names(id) || issuance.is_some_and(|one| one.agent == *id)
        }) && all(&asked.entry_id, &|id| {
            leaf.subject == *id
                || issuance.is_some_and(|one| one.entry_id == *id)
                || entry.is_some_and(|entry| entry.entry_id == *id)
        }) && all(&asked.actor, &|actor| leaf.actor == *actor)
            && (asked.actions.is_empty()
                || asked
                    .actions
                    .iter()
                    .any(|pattern| matches_action_pattern(pattern, &leaf.action)))
            && (!asked.denied || leaf.decision == DECISION_DENIED)
            && (asked.serial.is_empty()
                || issuance.is_some_and(|one| trim_serial(&one.serial) == asked.serial))
            && leaf.time_ms >= self.since_ms()
            && leaf.time_ms < self.until_ms()
            && self.is_held(leaf)
    }

    /// Returns true if the leaf's SVID had not expired at the queried time, if there is one.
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

    /// Returns groups of terms, most selective first. A matching leaf has at least one term of each group.
    #[must_use]
    pub fn terms(&self) -> Vec<Vec<SearchTerm>> {
        let asked = &self.0;
        let mut terms = Vec::new();
        if !asked.serial.is_empty() {
            terms.push(vec![SearchTerm::from_serial(&asked.serial)]);
        }
        let names = [
            &asked.spiffe_id,
            &asked.entry_id,
            &asked.agent,
            &asked.actor,
        ];
        let names = names.into_iter().filter(|name| !name.is_empty());
        terms.extend(names.map(|name| vec![SearchTerm::from_subject(name)]));
        if asked.denied {
            terms.push(vec![SearchTerm::from_action(DECISION_DENIED)]);
        }
        if !asked.actions.is_empty() {
            let term = |pattern: &String| match pattern.ends_with('*') {
                true => action_family_term(pattern),
                false => SearchTerm::from_action(pattern),
            };
            terms.push(asked.actions.iter().map(term).collect());
        }
        terms
    }
}
